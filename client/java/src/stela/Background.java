package stela;

import java.time.Duration;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.LinkedBlockingQueue;
import java.util.concurrent.RejectedExecutionException;
import java.util.concurrent.ThreadPoolExecutor;
import java.util.concurrent.TimeUnit;
import java.util.function.Supplier;

/** Runs asynchronous calls. Each needs a connection of its own, so their number is bounded. */
final class Background {
    private static final int RUNNING = 64;
    private static final int WAITING = 65_536;

    private static final class Worker extends Thread {
        Worker(Runnable work) {
            super(work, "stela");
            setDaemon(true);
        }
    }

    private final ThreadPoolExecutor pool = new ThreadPoolExecutor(
            RUNNING, RUNNING, 1, TimeUnit.MINUTES, new LinkedBlockingQueue<>(WAITING), Worker::new);
    private final long timeout;

    Background(Duration timeout) {
        this.timeout = timeout.toNanos();
        pool.allowCoreThreadTimeOut(true);
    }

    <T> CompletableFuture<T> supply(Supplier<T> call) {
        long queued = System.nanoTime();
        try {
            return CompletableFuture.supplyAsync(() -> {
                if (System.nanoTime() - queued > timeout) {
                    throw busy();
                }
                return call.get();
            }, pool);
        } catch (RejectedExecutionException e) {
            return CompletableFuture.failedFuture(
                    pool.isShutdown() ? new IllegalStateException("the client is closed") : busy());
        }
    }

    CompletableFuture<Void> run(Runnable call) {
        return supply(() -> {
            call.run();
            return null;
        });
    }

    /** Waits for the calls that were accepted, except in a callback, which would wait for itself. */
    void close() {
        pool.shutdown();
        try {
            if (!(Thread.currentThread() instanceof Worker)) {
                pool.awaitTermination(Long.MAX_VALUE, TimeUnit.NANOSECONDS);
            }
        } catch (InterruptedException e) {
            Thread.currentThread().interrupt();
        }
    }

    private static NotStoredException busy() {
        return new NotStoredException(
                StelaException.BUSY, "too many calls are waiting: start fewer at a time, or use putAll", null);
    }
}
