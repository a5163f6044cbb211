package stela;

import java.time.Duration;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.LinkedBlockingQueue;
import java.util.concurrent.RejectedExecutionException;
import java.util.concurrent.ThreadPoolExecutor;
import java.util.concurrent.TimeUnit;
import java.util.function.Supplier;

/** Runs asynchronous calls. Each call occupies a connection, so concurrency is bounded. */
final class AsyncExecutor {
    private static final int MAX_RUNNING = 64;
    private static final int MAX_QUEUED = 65_536;

    private static final class Worker extends Thread {
        Worker(Runnable work) {
            super(work, "stela");
            setDaemon(true);
        }
    }

    private final ThreadPoolExecutor pool = new ThreadPoolExecutor(
            MAX_RUNNING, MAX_RUNNING, 1, TimeUnit.MINUTES, new LinkedBlockingQueue<>(MAX_QUEUED), Worker::new);
    private final long timeoutNanos;

    AsyncExecutor(Duration timeout) {
        timeoutNanos = timeout.toNanos();
        pool.allowCoreThreadTimeOut(true);
    }

    <T> CompletableFuture<T> supply(Supplier<T> call) {
        long queuedAt = System.nanoTime();
        try {
            return CompletableFuture.supplyAsync(() -> {
                if (System.nanoTime() - queuedAt > timeoutNanos) {
                    throw busyError();
                }
                return call.get();
            }, pool);
        } catch (RejectedExecutionException e) {
            return CompletableFuture.failedFuture(
                    pool.isShutdown() ? new IllegalStateException("the client is closed") : busyError());
        }
    }

    CompletableFuture<Void> run(Runnable call) {
        return supply(() -> {
            call.run();
            return null;
        });
    }

    /** Waits for the accepted calls. A callback does not wait, because it would deadlock on its own thread. */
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

    private static NotStoredException busyError() {
        return new NotStoredException(
                StelaException.BUSY, "too many queued calls: start fewer at a time, or use putAll", null);
    }
}
