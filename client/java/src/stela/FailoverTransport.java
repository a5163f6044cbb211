package stela;

import com.fasterxml.jackson.databind.JsonNode;
import java.net.URI;
import java.time.Duration;
import java.util.Collection;
import java.util.LinkedHashMap;
import java.util.List;
import java.util.Map;
import java.util.concurrent.ThreadLocalRandom;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.TimeoutException;
import java.util.concurrent.atomic.AtomicInteger;
import java.util.stream.Collectors;

/**
 * Retries a request on one server after another until it succeeds, is rejected or times out.
 *
 * <p>Once an attempt may have been applied, a later rejection is reported as an unknown outcome, not as "not stored".
 */
final class FailoverTransport {
    private static final long MIN_BACKOFF_NANOS = TimeUnit.MILLISECONDS.toNanos(20);
    private static final long MAX_BACKOFF_NANOS = TimeUnit.MILLISECONDS.toNanos(500);
    /** The time that must remain for a rate-limited retry, whose timeout would make the outcome unknown. */
    private static final long RETRY_MARGIN_NANOS = TimeUnit.SECONDS.toNanos(1);

    private final List<URI> addresses;
    private final Http http;
    private final long timeout;
    private final long attemptTimeout;
    /** The index of the server that requests try first. */
    private final AtomicInteger preferred = new AtomicInteger();
    private volatile boolean hasResponded;
    private boolean closed;
    private int activeCalls;

    FailoverTransport(List<URI> addresses, Http http, Duration timeout, Duration attemptTimeout) {
        this.addresses = addresses;
        this.http = http;
        this.timeout = timeout.toNanos();
        this.attemptTimeout = attemptTimeout.toNanos();
    }

    JsonNode call(Request request) {
        synchronized (this) {
            if (closed) {
                throw new IllegalStateException("the client is closed");
            }
            activeCalls++;
        }
        try {
            return callWithRetries(request);
        } finally {
            synchronized (this) {
                if (--activeCalls == 0 && closed) {
                    http.close();
                }
            }
        }
    }

    private JsonNode callWithRetries(Request request) {
        byte[] body = Http.encodeBody(request);
        long deadline = System.nanoTime() + timeout;
        long attemptLimit = request.idempotent() && addresses.size() > 1 ? attemptTimeout : timeout;
        Map<URI, AttemptFailure> failures = new LinkedHashMap<>();
        boolean mayBeApplied = false;
        int current = preferred.get();
        for (int attempt = 1; ; attempt++) {
            URI server = addresses.get(current);
            try {
                long attemptNanos = Math.min(attemptLimit, deadline - System.nanoTime());
                boolean mayEndEarly = attempt == 1 && request.idempotent() && addresses.size() > 1;
                URI standby = mayEndEarly ? addresses.get((current + 1) % addresses.size()) : null;
                JsonNode response = http.send(server, standby, request, body, attemptNanos, deadline);
                hasResponded = true;
                return response;
            } catch (AttemptFailure failure) {
                boolean isLimited = failure.kind == AttemptFailure.Kind.RATE_LIMITED;
                // The quota applies to the whole cluster, so the retry stays at this server.
                if (isLimited && sleep(failure.retryAfter.toNanos(), deadline - RETRY_MARGIN_NANOS)) {
                    continue;
                }
                if (isLimited || failure.kind == AttemptFailure.Kind.REJECTED) {
                    throw error(request, mayBeApplied, failure, List.of(failure));
                }
                failures.put(server, failure);
                mayBeApplied |= failure.kind == AttemptFailure.Kind.UNKNOWN;
                int next = (current + 1) % addresses.size();
                preferred.compareAndSet(current, next);
                current = next;
                if (mayBeApplied && !request.idempotent() || seemsMisconfigured(failures)
                        || !backOff(attempt, deadline)) {
                    throw error(request, mayBeApplied, failure, failures.values());
                }
                // The request itself may be slow, so the next attempt gets more time.
                if (failure.getCause() instanceof TimeoutException) {
                    attemptLimit = Math.min(2 * attemptLimit, timeout);
                }
            }
        }
    }

    /** Rejects new calls. The connections are closed when the active calls have ended. */
    synchronized void close() {
        closed = true;
        if (activeCalls == 0) {
            http.close();
        }
    }

    /**
     * Returns whether to fail fast: no server is reachable and none has ever responded, which suggests wrong addresses
     * or a wrong CA. A cluster that has responded before is retried until the timeout.
     */
    private boolean seemsMisconfigured(Map<URI, AttemptFailure> failures) {
        return !hasResponded
                && failures.size() == addresses.size()
                && failures.values().stream().allMatch(failure -> failure.kind == AttemptFailure.Kind.UNREACHABLE);
    }

    /** Backs off after each round through all servers. Returns whether another attempt may follow. */
    private boolean backOff(int attempts, long deadline) {
        long delay = 0;
        if (attempts % addresses.size() == 0) {
            int doublings = Math.min(attempts / addresses.size() - 1, 10);
            long maxDelay = Math.min(MIN_BACKOFF_NANOS << doublings, MAX_BACKOFF_NANOS);
            delay = ThreadLocalRandom.current().nextLong(maxDelay / 2, maxDelay);
        }
        return sleep(delay, deadline);
    }

    /** Sleeps unless the delay would reach the deadline. Returns whether another attempt may follow. */
    private static boolean sleep(long delay, long deadline) {
        if (deadline - System.nanoTime() <= delay) {
            return false;
        }
        try {
            TimeUnit.NANOSECONDS.sleep(delay);
        } catch (InterruptedException e) {
            Thread.currentThread().interrupt();
        }
        return !Thread.currentThread().isInterrupted();
    }

    private static StelaException error(
            Request request, boolean mayBeApplied, AttemptFailure last, Collection<AttemptFailure> all) {
        String text = all.stream().map(AttemptFailure::getMessage).distinct().collect(Collectors.joining("; "));
        if (!request.isWrite()) {
            return new StelaException(last.code, text, last.getCause());
        }
        // Only putAll accepts an ID for a retry, so other writes do not report theirs.
        String id = request.method().equals("POST") && request.target().endsWith("/rows") ? request.id() : null;
        return mayBeApplied
                ? new UnknownOutcomeException(text, id, last.getCause())
                : new NotStoredException(last.code, text, last.getCause(), last.retryAfter);
    }
}
