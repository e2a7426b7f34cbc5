// Players who take turns by etcd's own concurrency.Mutex, each in a session of its own.
//
//	etcd_mutex ENDPOINTS KEY SESSIONS TTL
//
// What it is told on stdin, and answers in one line of JSON, is in programs.py.
package main

import (
	"bufio"
	"context"
	"encoding/json"
	"fmt"
	"log"
	"os"
	"strconv"
	"strings"
	"sync"
	"time"

	"go.etcd.io/etcd/clientv3"
	"go.etcd.io/etcd/clientv3/concurrency"
	"golang.org/x/sys/unix"
)

// now is in seconds, on the clock that the processes of this host share.
func now() float64 {
	var at unix.Timespec
	check(unix.ClockGettime(unix.CLOCK_BOOTTIME, &at))
	return float64(at.Nano()) / 1e9
}

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}

func number(text string) float64 {
	found, err := strconv.ParseFloat(text, 64)
	check(err)
	return found
}

func tell(answer interface{}) {
	line, err := json.Marshal(answer)
	check(err)
	fmt.Println(string(line))
}

func connect(endpoints string, key string, ttl int) *concurrency.Mutex {
	client, err := clientv3.New(clientv3.Config{Endpoints: strings.Split(endpoints, ","), DialTimeout: 10 * time.Second})
	check(err)
	session, err := concurrency.NewSession(client, concurrency.WithTTL(ttl))
	check(err)
	return concurrency.NewMutex(session, key)
}

func play(mutex *concurrency.Mutex, hold float64, until float64) [][3]float64 {
	turns := [][3]float64{}
	for asked := now(); asked < until; asked = now() {
		check(mutex.Lock(context.Background()))
		held := now()
		time.Sleep(time.Duration(hold * 1e9))
		turns = append(turns, [3]float64{held, asked, now()})
		check(mutex.Unlock(context.Background()))
	}
	return turns
}

func pairs(mutex *concurrency.Mutex, times int) []float64 {
	found := []float64{}
	for len(found) < times {
		before := now()
		check(mutex.Lock(context.Background()))
		check(mutex.Unlock(context.Background()))
		found = append(found, now()-before)
	}
	return found
}

func main() {
	mutexes := make([]*concurrency.Mutex, int(number(os.Args[3])))
	for place := range mutexes {
		mutexes[place] = connect(os.Args[1], os.Args[2], int(number(os.Args[4])))
	}
	tell("ready")
	orders := bufio.NewScanner(os.Stdin)
	for orders.Scan() {
		words := strings.Fields(orders.Text())
		if words[0] == "pairs" {
			tell(pairs(mutexes[0], int(number(words[1]))))
			continue
		}
		until := now() + number(words[2])
		all := make([][][3]float64, len(mutexes))
		var group sync.WaitGroup
		for place, mutex := range mutexes {
			group.Add(1)
			go func(place int, mutex *concurrency.Mutex) {
				defer group.Done()
				all[place] = play(mutex, number(words[1]), until)
			}(place, mutex)
		}
		group.Wait()
		tell(all)
	}
}
