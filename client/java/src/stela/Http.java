package stela;

import com.fasterxml.jackson.databind.JsonNode;
import com.fasterxml.jackson.databind.ObjectMapper;
import com.fasterxml.jackson.databind.node.MissingNode;
import java.io.IOException;
import java.net.ConnectException;
import java.net.URI;
import java.net.http.HttpClient;
import java.net.http.HttpConnectTimeoutException;
import java.net.http.HttpRequest;
import java.net.http.HttpResponse;
import java.time.Duration;
import java.util.Set;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.ExecutorService;
import java.util.concurrent.Executors;
import java.util.concurrent.Future;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.TimeoutException;
import javax.net.ssl.SSLContext;
import javax.net.ssl.SSLHandshakeException;

/** Sends one attempt to one server, and says what its answer means. */
final class Http {
    private static final ObjectMapper JSON = new ObjectMapper();
    private static final Duration CONNECT_TIMEOUT = Duration.ofSeconds(5);
    private static final int MAX_BODY = 16 << 20;
    private static final int MAX_TARGET = 65_000;
    /** The codes that mean "try again" in the calls of OpenMLDB, whose status is always 200. */
    private static final Set<Integer> TRANSIENT = Set.of(174, 178, 300, 304, 1004);

    private final HttpClient client;
    private final String authorization;
    private final ExecutorService workers = Executors.newCachedThreadPool(work -> {
        Thread thread = new Thread(work, "stela-http");
        thread.setDaemon(true);
        return thread;
    });
    private volatile Thread selector;

    /** Both may be null. */
    Http(SSLContext tls, String authorization) {
        var builder = HttpClient.newBuilder().version(HttpClient.Version.HTTP_1_1).connectTimeout(CONNECT_TIMEOUT);
        builder.executor(this::execute);
        client = (tls == null ? builder : builder.sslContext(tls)).build();
        this.authorization = authorization;
    }

    /** Notes the JDK's selector thread when it hands over a task, because Java 17 has no other way to reach it. */
    private void execute(Runnable task) {
        if (selector == null && Thread.currentThread().getName().endsWith("-SelectorManager")) {
            selector = Thread.currentThread();
        }
        workers.execute(task);
    }

    /** Ends the threads and closes the connections. The selector thread does so when it is interrupted. */
    void close() {
        if (selector != null) {
            selector.interrupt();
        }
        workers.shutdown();
    }

    /** Encodes the body. Sizes are checked here, since a server may hang up on too much before it is heard. */
    static byte[] body(Request request) {
        if (request.target().length() > MAX_TARGET) {
            throw new IllegalArgumentException("keys and conditions exceed 65,000 bytes in a URL: ask in parts");
        }
        try {
            byte[] body = request.body() == null ? new byte[0] : JSON.writeValueAsBytes(request.body());
            if (body.length > MAX_BODY) {
                throw new NotStoredException(
                        StelaException.TOO_LARGE, "the rows exceed 16 MiB as JSON: send them in parts", null);
            }
            return body;
        } catch (IOException e) {
            throw new IllegalArgumentException("the request cannot be written as JSON", e);
        }
    }

    /**
     * Waits for the response for {@code timeoutNanos}. A read waits longer, until the {@link System#nanoTime} in
     * {@code deadline}, for as long as its server shows that it is ready.
     */
    JsonNode send(URI server, Request request, byte[] bytes, long timeoutNanos, long deadline) throws Failure {
        Body body = new Body(bytes);
        var builder = HttpRequest.newBuilder(URI.create(server + request.target()))
                .method(request.method(), body)
                .header("Content-Type", "application/json");
        if (authorization != null) {
            builder.header("Authorization", authorization);
        }
        if (request.id() != null) {
            builder.header("Idempotency-Key", request.id());
        }
        var response = client.sendAsync(builder.build(), HttpResponse.BodyHandlers.ofByteArray());
        try {
            // The timeout of HttpRequest would end with the headers of the answer.
            return answer(server, request.writes()
                    ? response.get(timeoutNanos, TimeUnit.NANOSECONDS)
                    : awaitWhileReady(server, response, timeoutNanos, deadline));
        } catch (ExecutionException e) {
            throw broken(server, body, e.getCause());
        } catch (TimeoutException e) {
            throw unanswered(body, server + " has not answered in time", e);
        } catch (InterruptedException e) {
            Thread.currentThread().interrupt();
            throw unanswered(body, "interrupted while waiting for " + server, e);
        } finally {
            if (!response.isDone()) {
                response.cancel(true);
            }
        }
    }

    /** Probes the server halfway through each period. A slow query is not restarted while the probes succeed. */
    private <T> T awaitWhileReady(URI server, Future<T> response, long periodNanos, long deadline)
            throws ExecutionException, InterruptedException, TimeoutException {
        while (deadline - System.nanoTime() > periodNanos) {
            if (isDoneWithin(response, periodNanos / 2)) {
                return response.get();
            }
            var probe = client.sendAsync(
                    HttpRequest.newBuilder(server.resolve("/readyz")).build(), HttpResponse.BodyHandlers.discarding());
            try {
                if (isDoneWithin(response, periodNanos / 2)) {
                    return response.get();
                }
                if (!probe.isDone() || probe.isCompletedExceptionally() || probe.join().statusCode() != 200) {
                    throw new TimeoutException();
                }
            } finally {
                if (!probe.isDone()) {
                    probe.cancel(true);
                }
            }
        }
        return response.get(deadline - System.nanoTime(), TimeUnit.NANOSECONDS);
    }

    private static boolean isDoneWithin(Future<?> future, long nanos) throws ExecutionException, InterruptedException {
        try {
            future.get(nanos, TimeUnit.NANOSECONDS);
            return true;
        } catch (TimeoutException e) {
            return false;
        }
    }

    private static Failure broken(URI server, Body body, Throwable cause) {
        String text;
        if (cause instanceof SSLHandshakeException) {
            text = "TLS with " + server + " failed (" + cause.getMessage() + "): check tlsCa and the certificates";
        } else if (cause instanceof ConnectException || cause instanceof HttpConnectTimeoutException) {
            text = "cannot connect to " + server + ": start it, or correct the list of servers";
        } else {
            return unanswered(body, "the connection to " + server + " failed: " + cause, cause);
        }
        // A server that is slow to accept may only be busy.
        var kind = cause instanceof HttpConnectTimeoutException ? Failure.Kind.UNAVAILABLE : Failure.Kind.UNREACHABLE;
        return new Failure(kind, StelaException.NO_ANSWER, text, cause);
    }

    private static Failure unanswered(Body body, String text, Throwable cause) {
        Failure.Kind kind = body.withdraw() ? Failure.Kind.UNAVAILABLE : Failure.Kind.UNKNOWN;
        return new Failure(kind, StelaException.NO_ANSWER, text, cause);
    }

    private static JsonNode answer(URI server, HttpResponse<byte[]> response) throws Failure {
        int status = response.statusCode();
        JsonNode answer = parse(response.body());
        if (!answer.path("code").isInt() || !answer.has("msg")) {
            // A proxy that reports an error of the server may have passed the request on.
            Failure.Kind kind = status >= 300 && status < 500 ? Failure.Kind.REFUSED : Failure.Kind.UNKNOWN;
            String text = server + " answers with status " + status + ", and not as Stela does: check the address";
            throw new Failure(kind, StelaException.NO_ANSWER, text, null);
        }
        int code = answer.path(answer.has("reason") ? "reason" : "code").asInt();
        if (code == 0) {
            return answer;
        }
        throw new Failure(kind(status, code, answer.path("stored")), code, answer.get("msg").asText(), null);
    }

    private static Failure.Kind kind(int status, int code, JsonNode stored) {
        if (stored.isNull() || stored.isMissingNode() && (status == 504 || code == StelaException.NO_ANSWER)) {
            return Failure.Kind.UNKNOWN;
        }
        return status == 503 || TRANSIENT.contains(code) ? Failure.Kind.UNAVAILABLE : Failure.Kind.REFUSED;
    }

    private static JsonNode parse(byte[] body) {
        try {
            return JSON.readTree(body);
        } catch (IOException e) {
            return MissingNode.getInstance();
        }
    }
}
