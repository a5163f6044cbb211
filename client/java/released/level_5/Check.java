import java.time.Duration;
import java.util.Objects;
import java.util.concurrent.Callable;

/** Assertions. */
final class Check {
    static final Duration DEADLINE = Duration.ofMinutes(2);

    private Check() {}

    static void equal(Object expected, Object actual) {
        if (!Objects.deepEquals(expected, actual)) {
            throw new AssertionError("expected " + expected + ", got " + actual);
        }
    }

    /** Asserts that the call throws exactly this class, with a message that contains the text. */
    static <E extends RuntimeException> E fails(Class<E> type, String text, Runnable call) {
        try {
            call.run();
        } catch (RuntimeException e) {
            if (e.getClass() == type && e.getMessage().contains(text)) {
                return type.cast(e);
            }
            throw new AssertionError("expected " + type.getName() + " with '" + text + "'", e);
        }
        throw new AssertionError("expected " + type.getName() + ", but the call succeeded");
    }

    static void invalid(String text, Runnable call) {
        fails(IllegalArgumentException.class, text, call);
    }

    static void eventually(String description, Callable<Boolean> condition) throws Exception {
        long start = System.nanoTime();
        while (!condition.call()) {
            if (System.nanoTime() - start > DEADLINE.toNanos()) {
                throw new AssertionError("timed out waiting until " + description);
            }
            Thread.sleep(50);
        }
    }
}
