// Benchmark helper: contenders compete for etcd's concurrency.Mutex, each in its own session.
//
//	etcd_mutex ENDPOINTS KEY SESSIONS TTL
//
// programs.py describes the commands on standard input and the JSON replies.
package main

import (
	"bufio"
	"context"
	"encoding/json"
	"fmt"
	"log"
	"math/rand"
	"os"
	"strconv"
	"strings"
	"sync"
	"time"

	"go.etcd.io/etcd/clientv3"
	"go.etcd.io/etcd/clientv3/concurrency"
	"golang.org/x/sys/unix"
)

// now returns the time in seconds, on a clock that all processes of this host share.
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

func parseFloat(text string) float64 {
	value, err := strconv.ParseFloat(text, 64)
	check(err)
	return value
}

func reply(value interface{}) {
	line, err := json.Marshal(value)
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

// contend takes the lock repeatedly until the deadline. It returns [granted, requested, released] times.
func contend(mutex *concurrency.Mutex, hold float64, pause float64, deadline float64) [][3]float64 {
	grants := [][3]float64{}
	for requested := now(); requested < deadline; requested = now() {
		check(mutex.Lock(context.Background()))
		granted := now()
		time.Sleep(time.Duration(hold * 1e9))
		grants = append(grants, [3]float64{granted, requested, now()})
		check(mutex.Unlock(context.Background()))
		time.Sleep(time.Duration(pause * (0.5 + rand.Float64()) * 1e9))
	}
	return grants
}

// timePairs returns the seconds that each lock and unlock took.
func timePairs(mutex *concurrency.Mutex, times int) []float64 {
	durations := []float64{}
	for len(durations) < times {
		start := now()
		check(mutex.Lock(context.Background()))
		check(mutex.Unlock(context.Background()))
		durations = append(durations, now()-start)
	}
	return durations
}

func main() {
	rand.Seed(time.Now().UnixNano())
	mutexes := make([]*concurrency.Mutex, int(parseFloat(os.Args[3])))
	for index := range mutexes {
		mutexes[index] = connect(os.Args[1], os.Args[2], int(parseFloat(os.Args[4])))
	}
	reply("ready")
	commands := bufio.NewScanner(os.Stdin)
	for commands.Scan() {
		fields := strings.Fields(commands.Text())
		if fields[0] == "pairs" {
			reply(timePairs(mutexes[0], int(parseFloat(fields[1]))))
			continue
		}
		deadline := now() + parseFloat(fields[2])
		pause := 0.0
		if len(fields) > 3 {
			pause = parseFloat(fields[3])
		}
		results := make([][][3]float64, len(mutexes))
		var group sync.WaitGroup
		for index, mutex := range mutexes {
			group.Add(1)
			go func(index int, mutex *concurrency.Mutex) {
				defer group.Done()
				results[index] = contend(mutex, parseFloat(fields[1]), pause, deadline)
			}(index, mutex)
		}
		group.Wait()
		reply(results)
	}
}
