import java.lang.reflect.InvocationTargetException;
import java.lang.reflect.Method;
import java.lang.reflect.Modifier;
import java.util.Arrays;
import java.util.Comparator;
import java.util.List;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.TimeUnit;
import java.util.function.Function;

/** Runs test classes against a new cluster. */
final class Runner {
    private Runner() {}

    /** Runs the public methods of the suites whose names contain the filter, and exits with the result. */
    static void run(String filter, Function<Cluster, List<Object>> suites) throws Exception {
        Runtime.getRuntime().addShutdownHook(new Thread(Cluster::killAll));
        CompletableFuture.delayedExecutor(15, TimeUnit.MINUTES).execute(() -> {
            System.out.println("FAILED: a test timed out");
            System.exit(1);
        });
        Cluster cluster = Cluster.open();
        int passed = 0;
        int failed = 0;
        for (Object suite : suites.apply(cluster)) {
            Method[] tests = suite.getClass().getDeclaredMethods();
            Arrays.sort(tests, Comparator.comparing(Method::getName));
            for (Method test : tests) {
                String name = suite.getClass().getName() + "." + test.getName();
                if (!Modifier.isPublic(test.getModifiers()) || !name.contains(filter)) {
                    continue;
                }
                long start = System.nanoTime();
                try {
                    test.invoke(suite);
                    System.out.printf("ok %s (%.1f s)%n", name, (System.nanoTime() - start) / 1e9);
                    passed++;
                } catch (InvocationTargetException e) {
                    System.out.println("FAILED " + name);
                    e.getCause().printStackTrace(System.out);
                    failed++;
                }
            }
        }
        System.out.println(passed + " passed, " + failed + " failed");
        System.exit(failed == 0 && passed > 0 ? 0 : 1);
    }
}
