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
 * Repeats a request at one server after the other until it is answered or its time is up.
 *
 * <p>Once an attempt may have been applied, no later refusal is reported as "not stored".
 */
final class Servers {
    private static final long FIRST_PAUSE = TimeUnit.MILLISECONDS.toNanos(20);
    private static final long LONGEST_PAUSE = TimeUnit.MILLISECONDS.toNanos(500);

    private final List<URI> addresses;
    private final Http http;
    private final long timeout;
    private final long attemptTimeout;
    /** The server at which requests begin. */
    private final AtomicInteger preferred = new AtomicInteger();
    private volatile boolean hasAnswered;
    private boolean closed;
    private int activeCalls;

    Servers(List<URI> addresses, Http http, Duration timeout, Duration attemptTimeout) {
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
        byte[] body = Http.body(request);
        long deadline = System.nanoTime() + timeout;
        long patience = request.repeatable() && addresses.size() > 1 ? attemptTimeout : timeout;
        Map<URI, Failure> failures = new LinkedHashMap<>();
        boolean mayBeApplied = false;
        int at = preferred.get();
        for (int attempt = 1; ; attempt++) {
            URI server = addresses.get(at);
            try {
                long attemptNanos = Math.min(patience, deadline - System.nanoTime());
                JsonNode answer = http.send(server, request, body, attemptNanos, deadline);
                hasAnswered = true;
                return answer;
            } catch (Failure failure) {
                if (failure.kind == Failure.Kind.REFUSED) {
                    throw error(request, mayBeApplied, failure, List.of(failure));
                }
                failures.put(server, failure);
                mayBeApplied |= failure.kind == Failure.Kind.UNKNOWN;
                int next = (at + 1) % addresses.size();
                preferred.compareAndSet(at, next);
                at = next;
                if (mayBeApplied && !request.repeatable() || seemsMisconfigured(failures)
                        || !pause(attempt, deadline)) {
                    throw error(request, mayBeApplied, failure, failures.values());
                }
                // The request itself may be a slow one.
                if (failure.getCause() instanceof TimeoutException) {
                    patience = Math.min(2 * patience, timeout);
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

    /** A wrong list or authority is reported at once, but a cluster that has answered before is waited for. */
    private boolean seemsMisconfigured(Map<URI, Failure> failures) {
        return !hasAnswered
                && failures.size() == addresses.size()
                && failures.values().stream().allMatch(failure -> failure.kind == Failure.Kind.UNREACHABLE);
    }

    /** Waits if all servers have been tried. Returns whether another attempt may follow. */
    private boolean pause(int attempts, long deadline) {
        long pause = 0;
        if (attempts % addresses.size() == 0) {
            long longest = Math.min(FIRST_PAUSE << Math.min(attempts / addresses.size() - 1, 10), LONGEST_PAUSE);
            pause = ThreadLocalRandom.current().nextLong(longest / 2, longest);
        }
        if (deadline - System.nanoTime() <= pause) {
            return false;
        }
        try {
            TimeUnit.NANOSECONDS.sleep(pause);
        } catch (InterruptedException e) {
            Thread.currentThread().interrupt();
        }
        return !Thread.currentThread().isInterrupted();
    }

    private static StelaException error(Request request, boolean mayBeApplied, Failure last, Collection<Failure> all) {
        String text = all.stream().map(Failure::getMessage).distinct().collect(Collectors.joining("; "));
        if (!request.writes()) {
            return new StelaException(last.code, text, last.getCause());
        }
        // The id is of use only to a caller that can pass it to putAll.
        String id = request.method().equals("POST") && request.target().endsWith("/rows") ? request.id() : null;
        return mayBeApplied
                ? new UnknownOutcomeException(text, id, last.getCause())
                : new NotStoredException(last.code, text, last.getCause());
    }
}
