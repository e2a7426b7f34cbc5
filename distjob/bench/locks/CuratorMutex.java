// Players who take turns by Curator's InterProcessMutex, each in a session of its own.
//
//     CuratorMutex HOSTS PATH SESSIONS TTL
//
// What it is told on stdin, and answers in one line of JSON, is in programs.py.

import java.io.BufferedReader;
import java.io.InputStreamReader;
import java.util.ArrayList;
import java.util.List;
import java.util.concurrent.Callable;
import java.util.concurrent.ExecutorService;
import java.util.concurrent.Executors;
import java.util.concurrent.Future;
import java.util.concurrent.TimeUnit;
import org.apache.curator.framework.CuratorFramework;
import org.apache.curator.framework.CuratorFrameworkFactory;
import org.apache.curator.framework.recipes.locks.InterProcessMutex;
import org.apache.curator.retry.RetryOneTime;

class CuratorMutex {
    /** Seconds, on a clock of this process: all players are in it. */
    static double now() {
        return System.nanoTime() / 1e9;
    }

    static List<List<Double>> play(InterProcessMutex mutex, double hold, double until) throws Exception {
        List<List<Double>> turns = new ArrayList<>();
        for (double asked = now(); asked < until; asked = now()) {
            mutex.acquire();
            double held = now();
            TimeUnit.NANOSECONDS.sleep((long) (hold * 1e9));
            turns.add(List.of(held, asked, now()));
            mutex.release();
        }
        return turns;
    }

    static List<Double> pairs(InterProcessMutex mutex, int times) throws Exception {
        List<Double> found = new ArrayList<>();
        while (found.size() < times) {
            double before = now();
            mutex.acquire();
            mutex.release();
            found.add(now() - before);
        }
        return found;
    }

    public static void main(String[] arguments) throws Exception {
        List<InterProcessMutex> mutexes = new ArrayList<>();
        int ttl = (int) (1000 * Double.parseDouble(arguments[3]));
        for (int place = 0; place < Integer.parseInt(arguments[2]); place++) {
            CuratorFramework client =
                CuratorFrameworkFactory.newClient(arguments[0], ttl, 10_000, new RetryOneTime(100));
            client.start();
            client.blockUntilConnected();
            mutexes.add(new InterProcessMutex(client, arguments[1]));
        }
        System.out.println("\"ready\"");
        ExecutorService players = Executors.newFixedThreadPool(mutexes.size());
        BufferedReader orders = new BufferedReader(new InputStreamReader(System.in));
        for (String line = orders.readLine(); line != null; line = orders.readLine()) {
            String[] words = line.split(" ");
            if (words[0].equals("pairs")) {
                System.out.println(pairs(mutexes.get(0), Integer.parseInt(words[1])));
                continue;
            }
            double until = now() + Double.parseDouble(words[2]);
            List<Callable<List<List<Double>>>> parts = new ArrayList<>();
            for (InterProcessMutex mutex : mutexes) {
                parts.add(() -> play(mutex, Double.parseDouble(words[1]), until));
            }
            List<List<List<Double>>> all = new ArrayList<>();
            for (Future<List<List<Double>>> part : players.invokeAll(parts)) {
                all.add(part.get());
            }
            System.out.println(all);
        }
        System.exit(0);
    }
}
