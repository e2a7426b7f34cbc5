// Benchmark helper: contenders compete for Curator's InterProcessMutex, each in its own session.
//
//     CuratorMutex HOSTS PATH SESSIONS TTL
//
// programs.py describes the commands on standard input and the JSON replies.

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
    /** Returns the time in seconds. The clock is per process; all contenders run in this one. */
    static double now() {
        return System.nanoTime() / 1e9;
    }

    /** Takes the lock repeatedly until the deadline. Returns [granted, requested, released] times. */
    static List<List<Double>> contend(InterProcessMutex mutex, double hold, double pause, double deadline)
            throws Exception {
        List<List<Double>> grants = new ArrayList<>();
        for (double requested = now(); requested < deadline; requested = now()) {
            mutex.acquire();
            double granted = now();
            TimeUnit.NANOSECONDS.sleep((long) (hold * 1e9));
            grants.add(List.of(granted, requested, now()));
            mutex.release();
            TimeUnit.NANOSECONDS.sleep((long) (pause * (0.5 + Math.random()) * 1e9));
        }
        return grants;
    }

    /** Returns the seconds that each acquire and release took. */
    static List<Double> timePairs(InterProcessMutex mutex, int times) throws Exception {
        List<Double> durations = new ArrayList<>();
        while (durations.size() < times) {
            double start = now();
            mutex.acquire();
            mutex.release();
            durations.add(now() - start);
        }
        return durations;
    }

    public static void main(String[] arguments) throws Exception {
        List<InterProcessMutex> mutexes = new ArrayList<>();
        int ttl = (int) (1000 * Double.parseDouble(arguments[3]));
        for (int index = 0; index < Integer.parseInt(arguments[2]); index++) {
            CuratorFramework client =
                CuratorFrameworkFactory.newClient(arguments[0], ttl, 10_000, new RetryOneTime(100));
            client.start();
            client.blockUntilConnected();
            mutexes.add(new InterProcessMutex(client, arguments[1]));
        }
        System.out.println("\"ready\"");
        ExecutorService executor = Executors.newFixedThreadPool(mutexes.size());
        BufferedReader commands = new BufferedReader(new InputStreamReader(System.in));
        for (String line = commands.readLine(); line != null; line = commands.readLine()) {
            String[] fields = line.split(" ");
            if (fields[0].equals("pairs")) {
                System.out.println(timePairs(mutexes.get(0), Integer.parseInt(fields[1])));
                continue;
            }
            double deadline = now() + Double.parseDouble(fields[2]);
            double pause = fields.length > 3 ? Double.parseDouble(fields[3]) : 0;
            List<Callable<List<List<Double>>>> tasks = new ArrayList<>();
            for (InterProcessMutex mutex : mutexes) {
                tasks.add(() -> contend(mutex, Double.parseDouble(fields[1]), pause, deadline));
            }
            List<List<List<Double>>> results = new ArrayList<>();
            for (Future<List<List<Double>>> future : executor.invokeAll(tasks)) {
                results.add(future.get());
            }
            System.out.println(results);
        }
        System.exit(0);
    }
}
