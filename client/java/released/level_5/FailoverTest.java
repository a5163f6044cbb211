import java.time.Duration;
import java.util.HashSet;
import java.util.List;
import java.util.Set;
import java.util.concurrent.Executors;
import java.util.concurrent.Future;
import java.util.concurrent.atomic.AtomicBoolean;
import java.util.concurrent.atomic.AtomicInteger;
import java.util.regex.Matcher;
import java.util.regex.Pattern;
import java.util.stream.IntStream;
import stela.Client;
import stela.NotStoredException;
import stela.Table;

/** Injects failures and splits under load. Every put must succeed, and every row must be stored exactly once. */
final class FailoverTest {
    private static final int WRITERS = 8;
    private static final int BATCH_ROWS = 5;
    private static final int MAX_ROWS_PER_WRITER = 30_000;
    private static final int PUTS_PER_PHASE = 100;

    private interface Fault {
        void inject() throws Exception;
    }

    private final Cluster cluster;

    FailoverTest(Cluster cluster) {
        this.cluster = cluster;
    }

    public void survivesKillingTheLeader() throws Exception {
        String leader = createAndFindLeader("leader");
        underLoad("leader", cluster.nameserver, () -> cluster.kill(leader));
    }

    public void survivesKillingTheConnectedServer() throws Exception {
        String server = otherThan(createAndFindLeader("server"));
        underLoad("server", server, () -> cluster.kill(server));
    }

    public void survivesKillingTheConnectedLeader() throws Exception {
        String leader = createAndFindLeader("both");
        underLoad("both", leader, () -> cluster.kill(leader));
    }

    public void survivesPausingTheConnectedServer() throws Exception {
        String server = otherThan(createAndFindLeader("pause"));
        underLoad("pause", server, () -> cluster.signal(server, "STOP"), () -> cluster.signal(server, "CONT"));
    }

    public void survivesASplit() throws Exception {
        String leader = createAndFindLeader("growing");
        String split = "table split growing --partitions 8 --wait --nameservers " + cluster.nameserver;

        // A split is refused while a replica is out of sync.
        underLoad("growing", leader,
                () -> Check.eventually("the table has split", () -> cluster.tryStela("", split).status() == 0));
    }

    public void leavesAPausedServerBeforeTheAttemptTimeout() throws Exception {
        String leader = createAndFindLeader("early");
        String server = otherThan(leader);
        var builder = Client.builder(server + "," + leader).timeout(Check.DEADLINE).attemptTimeout(Check.DEADLINE);
        try (Client client = builder.connect()) {
            var table = client.table("early", Reading.class);
            cluster.signal(server, "STOP");
            try {
                table.putAll(Reading.range("key", 0, BATCH_ROWS));
            } finally {
                cluster.signal(server, "CONT");
            }
            Check.equal(BATCH_ROWS, table.all().list().size());
        }
    }

    private String otherThan(String leader) {
        return cluster.tablets.stream().filter(tablet -> !tablet.equals(leader)).findFirst().orElseThrow();
    }

    private String createAndFindLeader(String name) throws Exception {
        cluster.startTablets();
        Client client = cluster.client();
        Check.eventually("the table is created on three tablets", () -> {
            try {
                client.createTable(Reading.table(name).partitions(1).replicas(3).existOk());
                return true;
            } catch (NotStoredException tooFewTablets) {
                return false;
            }
        });
        Matcher leader = Pattern.compile("(\\S+)\\s+leader\\s+yes").matcher("");
        Check.eventually("there is a leader", () -> leader.reset(cluster.command("showtable " + name)).find());
        return leader.group(1);
    }

    private void underLoad(String name, String firstServer, Fault... faults) throws Exception {
        String servers = firstServer + "," + String.join(",", cluster.tablets);
        AtomicBoolean stop = new AtomicBoolean();
        AtomicInteger puts = new AtomicInteger();
        var threads = Executors.newFixedThreadPool(WRITERS);
        var builder = Client.builder(servers).timeout(Check.DEADLINE).attemptTimeout(Duration.ofSeconds(1));
        try (Client client = builder.connect()) {
            var table = client.table(name, Reading.class);
            List<Future<List<Reading>>> writers = IntStream.range(0, WRITERS)
                    .mapToObj(writer -> threads.submit(() -> write(table, "writer" + writer, puts, stop))).toList();
            awaitPuts(puts, writers);
            for (Fault fault : faults) {
                fault.inject();
                awaitPuts(puts, writers);
            }
            stop.set(true);
            Set<Reading> acknowledged = new HashSet<>();
            for (var writer : writers) {
                acknowledged.addAll(writer.get());
            }
            List<Reading> stored = table.all().list();
            Set<Reading> distinct = new HashSet<>(stored);
            long lost = acknowledged.stream().filter(row -> !distinct.contains(row)).count();
            String summary = stored.size() + " rows, " + lost + " lost, "
                    + (stored.size() - distinct.size()) + " duplicated";
            System.out.println("   " + summary);
            Check.equal(acknowledged.size() + " rows, 0 lost, 0 duplicated", summary);
        } finally {
            stop.set(true);
            threads.shutdown();
        }
    }

    private static List<Reading> write(Table<Reading> table, String key, AtomicInteger puts, AtomicBoolean stop) {
        int rows = 0;
        for (; rows < MAX_ROWS_PER_WRITER && !stop.get(); rows += BATCH_ROWS) {
            table.putAll(Reading.range(key, rows, rows + BATCH_ROWS));
            puts.incrementAndGet();
        }
        return Reading.range(key, 0, rows);
    }

    private void awaitPuts(AtomicInteger puts, List<Future<List<Reading>>> writers) throws Exception {
        int goal = puts.get() + PUTS_PER_PHASE;
        long start = System.nanoTime();
        Check.eventually("more puts are acknowledged", () -> {
            // On an overloaded machine, the killed tablet may have been the only in-sync replica.
            if (System.nanoTime() - start > Check.DEADLINE.toNanos() / 4) {
                cluster.startTablets();
            }
            for (var writer : writers) {
                if (writer.isDone()) {
                    writer.get(); // Rethrows the exception that ended the writer.
                }
            }
            return puts.get() >= goal;
        });
    }
}
