import com.sun.net.httpserver.HttpExchange;
import com.sun.net.httpserver.HttpServer;
import java.io.IOException;
import java.net.InetSocketAddress;
import java.net.URI;
import java.net.http.HttpClient;
import java.net.http.HttpRequest;
import java.net.http.HttpResponse;
import java.nio.charset.StandardCharsets;
import java.util.List;
import java.util.Queue;
import java.util.concurrent.ConcurrentLinkedQueue;
import java.util.concurrent.ExecutorService;
import java.util.concurrent.Executors;
import java.util.concurrent.atomic.AtomicInteger;

/** An HTTP proxy in front of the nameserver that injects planned faults. */
final class Relay implements AutoCloseable {
    /** The faults to inject. The request is applied in all cases except the {@link #REJECTIONS}. */
    enum Fault {
        LOSE_RESPONSE, STALL_IN_RESPONSE, BAD_GATEWAY, BUSY, DISK_FULL, QUOTA_EXCEEDED, RATE_LIMITED, SEND_TWICE, NONE
    }

    private static final List<Fault> REJECTIONS =
            List.of(Fault.BUSY, Fault.DISK_FULL, Fault.QUOTA_EXCEEDED, Fault.RATE_LIMITED);

    final String address;
    private final Queue<Fault> faults = new ConcurrentLinkedQueue<>();
    private final HttpClient http = HttpClient.newBuilder().version(HttpClient.Version.HTTP_1_1).build();
    private final HttpServer server;
    private final ExecutorService threads = Executors.newCachedThreadPool();
    final AtomicInteger reads = new AtomicInteger();
    final AtomicInteger probes = new AtomicInteger();
    /** Count requests are delayed until this many readiness probes have arrived. */
    volatile int probesBeforeRead;
    /** The delay that {@link Fault#RATE_LIMITED} states. */
    volatile int retryAfterSeconds = 1;
    private final String target;

    Relay(Cluster cluster) throws IOException {
        target = "http://" + cluster.nameserver;
        server = HttpServer.create(new InetSocketAddress(cluster.host, 0), 0);
        server.createContext("/", this::handle);
        server.setExecutor(threads);
        server.start();
        address = cluster.host + ":" + server.getAddress().getPort();
    }

    /** Queues one fault for each of the next writes. */
    void plan(Fault... next) {
        faults.addAll(List.of(next));
    }

    private void handle(HttpExchange exchange) throws IOException {
        byte[] body = exchange.getRequestBody().readAllBytes();
        String path = exchange.getRequestURI().getPath();
        if (path.equals("/readyz")) {
            probes.incrementAndGet();
        } else if (path.endsWith("/count")) {
            reads.incrementAndGet();
            try {
                Check.eventually("the client has probed", () -> probes.get() >= probesBeforeRead);
            } catch (Exception e) {
                throw new IOException(e);
            }
        }
        Fault fault = exchange.getRequestMethod().equals("GET") || faults.isEmpty() ? Fault.NONE : faults.remove();
        HttpResponse<String> real = REJECTIONS.contains(fault) ? null : forward(exchange, body);
        // No connection outlives the relay.
        exchange.getResponseHeaders().set("Connection", "close");
        switch (fault) {
            case LOSE_RESPONSE -> exchange.close();
            case STALL_IN_RESPONSE -> {
                exchange.sendResponseHeaders(200, 100);
                exchange.getResponseBody().flush();
            }
            case BAD_GATEWAY -> respond(exchange, 502, "<h1>Bad Gateway</h1>");
            case BUSY -> respond(exchange, 503, "{\"code\":174,\"msg\":\"busy\",\"stored\":0}");
            case DISK_FULL -> respond(exchange, 507, "{\"code\":175,\"msg\":\"disk is full\",\"stored\":0}");
            case QUOTA_EXCEEDED -> respond(exchange, 507, "{\"code\":189,\"msg\":\"storage quota\",\"stored\":0}");
            case RATE_LIMITED -> {
                exchange.getResponseHeaders().set("Retry-After", Integer.toString(retryAfterSeconds));
                respond(exchange, 429, "{\"code\":190,\"msg\":\"rate quota\",\"stored\":0}");
            }
            case SEND_TWICE -> {
                HttpResponse<String> second = forward(exchange, body);
                respond(exchange, second.statusCode(), second.body());
            }
            case NONE -> respond(exchange, real.statusCode(), real.body());
        }
    }

    private HttpResponse<String> forward(HttpExchange exchange, byte[] body) {
        var request = HttpRequest.newBuilder(URI.create(target + exchange.getRequestURI()))
                .method(exchange.getRequestMethod(), HttpRequest.BodyPublishers.ofByteArray(body));
        String id = exchange.getRequestHeaders().getFirst("Idempotency-Key");
        if (id != null) {
            request.header("Idempotency-Key", id);
        }
        return http.sendAsync(request.build(), HttpResponse.BodyHandlers.ofString()).join();
    }

    private static void respond(HttpExchange exchange, int status, String text) throws IOException {
        byte[] bytes = text.getBytes(StandardCharsets.UTF_8);
        exchange.sendResponseHeaders(status, bytes.length);
        exchange.getResponseBody().write(bytes);
        exchange.close();
    }

    @Override
    public void close() {
        server.stop(0);
        threads.shutdownNow();
    }
}
