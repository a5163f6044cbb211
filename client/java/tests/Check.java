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

    /** The call must throw exactly this class, with the text in its message. */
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

    static void eventually(String what, Callable<Boolean> holds) throws Exception {
        long began = System.nanoTime();
        while (!holds.call()) {
            if (System.nanoTime() - began > DEADLINE.toNanos()) {
                throw new AssertionError("timed out waiting until " + what);
            }
            Thread.sleep(50);
        }
    }
}
