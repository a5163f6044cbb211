import java.time.Duration;
import java.time.Instant;
import java.time.LocalDate;
import java.util.List;
import java.util.Optional;
import java.util.concurrent.TimeUnit;
import stela.Aggregates;
import stela.Client;
import stela.Column;
import stela.Features;
import stela.Key;
import stela.NewTable;
import stela.NotStoredException;
import stela.Page;
import stela.Selection;
import stela.StelaException;
import stela.Table;
import stela.UnknownOutcomeException;

/** The behavior that the manual describes without a complete example. */
final class BehaviorTest {
    record Reading(String sensor, Instant at, Double celsius) {}

    record Sum(Instant time, @Column("sum_celsius") Double sum) {}

    private static final List<Reading> ROOF =
            List.of(reading("roof", 3, 40), reading("roof", 2, 30), reading("roof", 1, 10), reading("roof", 0, 10));
    private static final Reading HALL = reading("hall", 0, 18);

    private final Cluster cluster;
    private final Client client;
    /** A table with the rows {@link #ROOF} and {@link #HALL}, which no test changes. */
    private final Table<Reading> readings;

    BehaviorTest(Cluster cluster) {
        this.cluster = cluster;
        client = Client.connect(cluster.nameserver);
        readings = client.createTable(definition("temperatures"));
        readings.putAll(ROOF);
        readings.put(HALL);
    }

    private static Instant hour(double number) {
        return Instant.parse("2026-01-15T00:00:00Z").plusSeconds((long) (3600 * number));
    }

    private static Reading reading(String sensor, int hour, double celsius) {
        return new Reading(sensor, hour(hour), celsius);
    }

    private static NewTable<Reading> definition(String name) {
        return NewTable.of(name, Reading.class).index("sensor", "at").partitions(1);
    }

    public void databasesAndTables() {
        client.createDatabase("plant");
        Check.equal(true, client.databases().contains("plant"));
        client.createTable(definition("t").inDatabase("plant")).put(HALL);
        client.createTable(definition("t").inDatabase("plant").existOk());
        Check.equal(Optional.of(HALL), client.table("plant", "t", Reading.class).get("hall"));

        client.dropTable("plant", "t");
        client.dropDatabase("plant");
        Check.equal(false, client.databases().contains("plant"));

        client.createTable(definition("dropped"));
        client.dropTable("dropped");
        Check.equal(100, Check.fails(StelaException.class, "", () -> client.table("dropped", Reading.class)).code());
    }

    public void valuesKeepTheirTypes() {
        record Row(boolean ok, short small, @Column("room_no") int room, long big, float single, double real,
                String text, LocalDate day, Instant at, Double missing) {}
        record Part(String text, @Column("room_no") int room, long at) {}

        Row row = new Row(true, (short) -2, 7, Long.MAX_VALUE, Float.NaN, Double.NEGATIVE_INFINITY, "é",
                LocalDate.of(2026, 1, 15), hour(8), null);
        var table = client.createTable(
                NewTable.of("types", Row.class).index("place", List.of("room_no", "text"), "at"));
        table.put(row);
        Check.equal(List.of(row), table.key(Key.of(7, "é")).index("place").list());
        Check.equal(List.of(new Part("é", 7, hour(8).toEpochMilli())), client.table("types", Part.class).all().list());
    }

    public void aTableWithoutColumns() {
        record Entry(String key, byte[] value) {}

        var table = client.createTable(NewTable.withoutColumns("entries", Entry.class));
        table.put(new Entry("k", new byte[] {-1}));
        Check.equal(new byte[] {-1}, table.get("k").orElseThrow().value());
    }

    public void selections() {
        Selection<Reading> roof = readings.key("roof");
        Check.equal(Optional.empty(), readings.get("none"));
        Check.equal(Optional.of(ROOF.get(0)), roof.first());
        Check.equal(ROOF, roof.stream().toList());
        Check.equal(ROOF.subList(1, 3), roof.start(hour(1)).end(hour(3)).list());
        Check.equal(List.of(ROOF.get(1)), roof.where("celsius > ?", 20).oldestFirst().limit(1).list());
        Check.equal(0L, roof.where("sensor = ?", "x' or sensor = 'roof").count());
        Check.equal(5L, readings.keys(List.of("roof", "hall")).count());
        Check.equal(List.of(HALL), readings.all().newest().where("celsius < 35").list());

        Page<Reading> page = roof.page(3, null);
        Check.equal(ROOF.subList(0, 3), page.rows());
        Check.equal(ROOF.subList(3, 4), roof.page(3, page.next().orElseThrow()).rows());
    }

    public void idempotentAndConditionalWrites() {
        var table = client.createTable(definition("writes"));
        table.putAll(ROOF, "file 1");
        table.putAll(ROOF, "file 1");
        table.putAllIfAbsent(ROOF);
        Check.equal(ROOF, table.key("roof").list());
        Check.equal(193, Check.fails(NotStoredException.class, "", () -> table.putAll(List.of(HALL), "file 1")).code());

        Check.equal(true, table.putIfNewest(null, HALL));
        Check.equal(true, table.putIfNewest(HALL, reading("hall", 1, 19)));
        Check.equal(false, table.putIfNewest(HALL, reading("hall", 2, 20)));

        table.key("roof").start(hour(1)).end(hour(3)).delete();
        table.key("hall").deleteIncludingExpired();
        Check.equal(List.of(ROOF.get(0), ROOF.get(3)), table.keys(List.of("roof", "hall")).list());
    }

    public void retentionAndReplacement() {
        var recent = client.createTable(definition("recent").ttl(Duration.ofDays(1)).replaceByTime());
        Instant now = Instant.now();
        recent.put(new Reading("roof", now.minus(Duration.ofDays(2)), 1.0));
        recent.put(new Reading("roof", now, 2.0));
        recent.put(new Reading("roof", now, 3.0));
        Check.equal(List.of(3.0), recent.key("roof").stream().map(Reading::celsius).toList());

        var latest = client.createTable(definition("latest").ttlRows(2));
        latest.putAll(ROOF);
        Check.equal(ROOF.subList(0, 2), latest.key("roof").list());
    }

    public void timeUnits() {
        record Tick(String sensor, long at) {}

        var table = client.createTable(
                NewTable.of("ticks", Tick.class).index("sensor", "at").timeUnit(TimeUnit.SECONDS));
        Tick tick = new Tick("roof", hour(1).getEpochSecond());
        table.put(tick);
        Check.equal(List.of(tick), table.key("roof").start(hour(1)).end(hour(2)).list());
        Check.equal(List.of(tick), table.key("roof").start(tick.at()).end(tick.at() + 1).list());
    }

    public void tableOptions() throws Exception {
        client.createTable(definition("durable").replicas(3).ack("leader").sync("interval:100").minInsync(2)
                .read("confirm").leaderZone("west"));
        client.createTable(definition("named").option("sync", "interval:250").option("min_insync", 2));

        String durable = cluster.stela("", "table show durable --nameservers " + cluster.nameserver);
        Check.equal(true, List.of("interval:100", "confirm", "west").stream().allMatch(durable::contains));
        String named = cluster.stela("", "table show named --nameservers " + cluster.nameserver);
        Check.equal(true, named.contains("interval:250"));
        Check.fails(NotStoredException.class, "", () -> client.createTable(definition("invalid").minInsyncZones(9)));
    }

    public void aggregateFunctions() {
        record Basic(long count, long count_celsius, double sum_celsius, double avg_celsius, double min_celsius,
                double max_celsius, double first_celsius, double last_celsius, long distinct_celsius) {}
        record Spread(double median_celsius, double p75_celsius, double variance_celsius, double stddev_celsius,
                double var_pop_celsius) {}
        record Series(double delta_celsius, double increase_celsius, double rate_celsius, double twa_celsius) {}
        record Ranked(double mode_celsius, double top2_celsius, double bottom3_celsius, double frequent1_celsius,
                double lag1_celsius) {}

        String c = "celsius";
        var roof = readings.key("roof");
        var basic = new Aggregates().count().count(c).sum(c).avg(c).min(c).max(c).first(c).last(c).distinct(c);
        Check.equal(List.of(new Basic(4, 4, 90, 22.5, 10, 40, 10, 40, 3)), roof.aggregate(basic, Basic.class));

        var spread = new Aggregates().median(c).percentile(75, c).variance(c).stddev(c).function("var_pop", c);
        Check.equal(List.of(new Spread(35, 37.5, 50, Math.sqrt(50), 25)),
                roof.start(hour(2)).aggregate(spread, Spread.class));

        var series = new Aggregates().delta(c).increase(c).rate(c).twa(c);
        Check.equal(List.of(new Series(10, 10, 10.0 / 3600, 35)), roof.start(hour(2)).aggregate(series, Series.class));

        var ranked = new Aggregates().mode(c).top(2, c).bottom(3, c).frequent(1, c).lag(1, c);
        Check.equal(List.of(new Ranked(10, 30, 30, 10, 30)), roof.aggregate(ranked, Ranked.class));
    }

    public void bucketsAndGroups() {
        record Group(String sensor, long count) {}

        Check.equal(List.of(new Group("hall", 1), new Group("roof", 4)),
                readings.all().aggregate(new Aggregates().by("sensor").count(), Group.class));

        var roof = readings.key("roof");
        var sum = new Aggregates().sum("celsius");
        var days = sum.every("1d");
        String origin = hour(2).toString();
        for (var shifted : List.of(days.zone("-02:00").wallClock(), days.offset("2h"), days.origin(origin))) {
            Check.equal(List.of(new Sum(hour(-22), 20.0), new Sum(hour(2), 70.0)), roof.aggregate(shifted, Sum.class));
        }
        Check.equal(List.of(new Sum(hour(0), 20.0), new Sum(hour(2), 90.0)),
                roof.start(hour(0)).end(hour(4)).aggregate(sum.every("2h").window("4h"), Sum.class));

        var gap = roof.start(hour(2.5)).end(hour(3));
        Check.equal(List.of(new Sum(hour(2.5), null)), gap.aggregate(sum.every("30m").fill(), Sum.class));
        var previous = sum.every("30m").fill("previous");
        for (var continued : List.of(previous.lookback("1d"), previous.lookback())) {
            Check.equal(List.of(new Sum(hour(2.5), 30.0)), gap.aggregate(continued, Sum.class));
        }
    }

    public void featureWindows() {
        record Hour(@Column("hour_count") long count) {}

        client.createTable(definition("windows").ttlRows(3)).putAll(ROOF);
        String json = """
                {"table": "windows", "windows": [{"name": "hour", "range": "1h", "aggregates": ["count(*)"]}]}""";
        Features<Reading, Hour> features = client.features("", json, Reading.class, Hour.class);
        Check.equal(new Hour(2), features.get(ROOF.get(0)));
        Check.equal(new Hour(2), features.getAsync(ROOF.get(0)).join());
        Check.equal(List.of(new Hour(0), new Hour(2)), features.getAll(List.of(HALL, ROOF.get(0))));
        Check.equal(true, features.warnings().get(0).contains("setttl"));
    }

    public void asynchronousCalls() {
        var table = client.createTable(definition("futures"));
        table.putAsync(ROOF.get(3)).join();
        table.putAllAsync(ROOF.subList(2, 3)).join();
        table.putAllAsync(ROOF.subList(1, 2), "file 1").join();
        table.putAllIfAbsentAsync(ROOF.subList(1, 4)).join();
        Check.equal(true, table.putIfNewestAsync(ROOF.get(1), ROOF.get(0)).join());

        var roof = table.key("roof");
        Check.equal(ROOF, roof.listAsync().join());
        Check.equal(ROOF.subList(0, 2), roof.pageAsync(2, null).join().rows());
        Check.equal(Optional.of(ROOF.get(0)), table.getAsync("roof").join());
        Check.equal(Optional.of(ROOF.get(0)), roof.firstAsync().join());
        Check.equal(List.of(new Sum(hour(0), 90.0)),
                roof.aggregateAsync(new Aggregates().every("1d").sum("celsius"), Sum.class).join());

        roof.deleteAsync().join();
        Check.equal(0L, roof.countAsync().join());
    }

    public void errorsStateTheOutcomeOfAWrite() throws Exception {
        record Mismatch(String sensor, Instant at, LocalDate celsius) {}

        client.createTable(definition("errors"));
        Check.invalid("", () -> client.table("errors", Mismatch.class));

        try (Relay relay = new Relay(cluster);
                Client relayed = Client.builder(relay.address).timeout(Check.DEADLINE)
                        .attemptTimeout(Check.DEADLINE).connect()) {
            var table = relayed.table("errors", Reading.class);
            relay.retryAfterSeconds = 3600;
            relay.plan(Relay.Fault.QUOTA_EXCEEDED, Relay.Fault.RATE_LIMITED);
            StelaException full = Check.fails(NotStoredException.class, "", () -> table.put(HALL));
            Check.equal(StelaException.QUOTA_EXCEEDED, full.code());
            var limited = Check.fails(NotStoredException.class, "", () -> table.put(HALL));
            Check.equal(StelaException.RATE_LIMITED, limited.code());
            Check.equal(Optional.of(Duration.ofHours(1)), limited.retryAfter());

            relay.plan(Relay.Fault.LOSE_RESPONSE, Relay.Fault.DISK_FULL);
            var unknown = Check.fails(UnknownOutcomeException.class, "", () -> table.putAll(ROOF));
            table.putAll(ROOF, unknown.id().get());
            Check.equal(ROOF, table.all().list());
        }
    }
}
