import java.io.IOException;
import java.lang.ref.Reference;
import java.time.Duration;
import java.util.ArrayList;
import java.util.List;
import java.util.Set;
import stela.Client;
import stela.NotStoredException;
import stela.StelaException;
import stela.Table;
import stela.UnknownOutcomeException;

/** Retries after lost responses, and the outcomes that errors report. */
final class RetriesTest {
    private final Cluster cluster;
    private final Table<Reading> direct;

    RetriesTest(Cluster cluster) {
        this.cluster = cluster;
        direct = cluster.client().createTable(Reading.table("retries"));
    }

    private static Table<Reading> openTable(String servers, Duration timeout) {
        return Client.builder(servers).timeout(timeout).attemptTimeout(Duration.ofMillis(500)).connect()
                .table("retries", Reading.class);
    }

    public void aPutIsStoredOnceDespiteLostResponses() throws IOException {
        try (Relay one = new Relay(cluster); Relay other = new Relay(cluster)) {
            one.plan(Relay.Fault.LOSE_RESPONSE, Relay.Fault.BAD_GATEWAY);
            other.plan(Relay.Fault.STALL_IN_RESPONSE, Relay.Fault.BUSY);
            openTable(one.address + "," + other.address, Check.DEADLINE).put(Reading.of("once", 1));
            Check.equal(1L, direct.key("once").count());
        }
    }

    public void aRejectionAfterALostResponseLeavesTheOutcomeUnknown() throws IOException {
        try (Relay relay = new Relay(cluster)) {
            var table = openTable(relay.address, Check.DEADLINE);
            List<Reading> rows = Reading.range("unknown", 0, 3);
            relay.plan(Relay.Fault.BUSY, Relay.Fault.DISK_FULL);
            Check.equal(175, Check.fails(NotStoredException.class, "full", () -> table.putAll(rows)).code());
            relay.plan(Relay.Fault.LOSE_RESPONSE, Relay.Fault.DISK_FULL);
            var unknown = Check.fails(UnknownOutcomeException.class, "full", () -> table.putAll(rows));
            openTable(cluster.tablets.get(0), Check.DEADLINE).putAll(rows, unknown.id().orElseThrow());
            Check.equal(3L, direct.key("unknown").count());
        }
    }

    public void aRateLimitedPutWaitsIfItsTimeoutAllows() throws IOException {
        try (Relay relay = new Relay(cluster)) {
            var table = openTable(relay.address, Check.DEADLINE);
            relay.plan(Relay.Fault.RATE_LIMITED);
            long start = System.nanoTime();
            table.put(Reading.of("limited", 1));
            Check.equal(true, System.nanoTime() - start >= Duration.ofMillis(990).toNanos());

            relay.retryAfterSeconds = 3600;
            relay.plan(Relay.Fault.RATE_LIMITED, Relay.Fault.QUOTA_EXCEEDED);
            var limited = Check.fails(NotStoredException.class, "rate", () -> table.put(Reading.of("limited", 2)));
            Check.equal(StelaException.RATE_LIMITED, limited.code());
            Check.equal(Duration.ofHours(1), limited.retryAfter().orElseThrow());
            var full = Check.fails(NotStoredException.class, "storage", () -> table.put(Reading.of("limited", 3)));
            Check.equal(StelaException.QUOTA_EXCEEDED, full.code());
            Check.equal(1L, direct.key("limited").count());
        }
    }

    public void conditionalWritesAreRetriedOnlyAfterARejection() throws IOException {
        try (Relay relay = new Relay(cluster)) {
            var table = openTable(relay.address, Check.DEADLINE);
            relay.plan(Relay.Fault.BUSY, Relay.Fault.LOSE_RESPONSE);
            Check.fails(UnknownOutcomeException.class, "", () -> table.putIfNewest(null, Reading.of("swap", 1)));
            Check.equal(1L, direct.key("swap").count());
            relay.plan(Relay.Fault.BAD_GATEWAY);
            Check.fails(UnknownOutcomeException.class, "502", () -> table.key("swap").delete());
        }
    }

    public void aProxyMayRetryEveryWrite() throws IOException {
        try (Relay relay = new Relay(cluster); Client client = Client.connect(relay.address)) {
            relay.plan(Relay.Fault.SEND_TWICE, Relay.Fault.SEND_TWICE, Relay.Fault.SEND_TWICE);
            var table = client.createTable(Reading.table("proxied"));
            Check.equal(true, table.putIfNewest(null, Reading.of("swap", 1)));
            Check.equal(1L, table.key("swap").count());
            client.dropTable("proxied");
        }
    }

    public void aSlowQueryIsNotRestartedAtAnotherServer() throws IOException {
        try (Relay one = new Relay(cluster); Relay other = new Relay(cluster);
                Client client = Client.builder(one.address + "," + other.address).timeout(Check.DEADLINE).connect()) {
            // The second probe follows the end of the first attempt timeout.
            one.probesBeforeRead = 2;
            other.probesBeforeRead = 2;
            Check.equal(0L, client.table("retries", Reading.class).key("slow").count());
            Check.equal(1, one.reads.get() + other.reads.get());
        }
    }

    public void closingAClientEndsItsThreads() throws Exception {
        Set<Thread> before = Thread.getAllStackTraces().keySet();
        List<Client> clients = new ArrayList<>();
        for (int i = 0; i < 5; i++) {
            Client client = Client.connect(cluster.nameserver);
            client.table("retries", Reading.class).getAsync("none").join();
            client.close();
            clients.add(client);
        }
        Check.eventually("the threads have ended", () -> Thread.getAllStackTraces().keySet().stream()
                .filter(thread -> !before.contains(thread))
                .noneMatch(thread -> thread.getName().matches("stela.*|.*SelectorManager")));
        // Garbage collection would end the threads of clients that are unreachable.
        Reference.reachabilityFence(clients);
    }

    public void withoutAServerNothingIsStored() throws Exception {
        Relay relay = new Relay(cluster);
        Table<Reading> table = withShortTimeout(relay.address);
        relay.close();
        Check.equal(1004, Check.fails(NotStoredException.class, "", () -> table.put(Reading.of("none", 1))).code());
        Check.fails(StelaException.class, "correct the list", () -> Client.connect(relay.address));
        Check.equal(0L, openTable(relay.address + "," + cluster.nameserver, Check.DEADLINE).key("none").count());
    }

    /** Opens the table with the shortest timeout that suffices on this machine. */
    private static Table<Reading> withShortTimeout(String server) {
        for (Duration timeout = Duration.ofMillis(400); ; timeout = timeout.multipliedBy(2)) {
            try {
                return openTable(server, timeout);
            } catch (StelaException e) {
                if (timeout.compareTo(Check.DEADLINE) > 0) {
                    throw e;
                }
            }
        }
    }
}
