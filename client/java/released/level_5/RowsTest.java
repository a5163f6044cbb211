import java.time.Duration;
import java.time.Instant;
import java.time.LocalDate;
import java.util.Arrays;
import java.util.Collections;
import java.util.List;
import java.util.Optional;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CompletionException;
import stela.Aggregates;
import stela.Client;
import stela.Column;
import stela.Key;
import stela.NewTable;
import stela.NotStoredException;
import stela.StelaException;
import stela.Table;

/** Values, keys and tables. */
final class RowsTest {
    private static final Instant AT = Reading.minute(0);

    private final Cluster cluster;
    private final Client client;

    RowsTest(Cluster cluster) {
        this.cluster = cluster;
        client = cluster.client();
    }

    private <R extends Record> Table<R> create(NewTable<R> table) {
        return client.createTable(table.partitions(1).replicas(1));
    }

    public void valuesOfEveryTypeRoundTrip() {
        record All(int id, Boolean b, Short s, Integer i, Long l, Float f, Double d, String t,
                LocalDate day, Instant at) {}
        var table = create(NewTable.of("types", All.class).index("id", null));
        List<All> rows = List.of(
                new All(1, null, null, null, null, null, null, null, null, null),
                new All(2, true, Short.MAX_VALUE, Integer.MAX_VALUE, Long.MAX_VALUE, Float.MAX_VALUE, Double.MAX_VALUE,
                        "são \"😀\"\n\0", LocalDate.of(9999, 12, 31), AT.plusMillis(1)),
                new All(3, false, Short.MIN_VALUE, Integer.MIN_VALUE, Long.MIN_VALUE, Float.MIN_VALUE, Double.MIN_VALUE,
                        "", LocalDate.of(1900, 1, 1), Instant.ofEpochMilli(-1)),
                new All(4, null, null, null, (1L << 53) + 1, Float.NaN, Double.NaN, "NaN", null, Instant.EPOCH),
                new All(5, null, null, null, 0L, Float.NEGATIVE_INFINITY, Double.POSITIVE_INFINITY, "null", null, null),
                new All(6, null, null, null, null, -0f, -0d, null, null, null),
                new All(7, null, null, null, null, 7.038531e-26f, 0.1 + 0.2, null, null, null));
        table.putAll(rows);
        for (All row : rows) {
            Check.equal(Optional.of(row), table.get(row.id));
            Check.equal(true, table.putIfNewest(row, row));
        }
        All two = rows.get(1);
        Check.equal(Optional.of(two), table.all().where("b = ? and l = ? and f = ? and t = ? and day = ? and at = ?",
                two.b, two.l, two.f, two.t, two.day, two.at).first());
        record Primitive(long l) {}
        Check.invalid("declare it as Long", () -> client.table("types", Primitive.class).get(1));
    }

    public void similarKeysDoNotCollide() {
        record Pair(String a, String b, Instant at) {}
        var table = create(NewTable.of("pairs", Pair.class)
                .index("ab", List.of("a", "b"), "at").index("ba", List.of("b", "a"), "at").index("a", "at"));
        List<String> strings = Arrays.asList(null, "null", "-", "", "|", "\\", "é &=+%#?/");
        List<Pair> rows = strings.stream().flatMap(a -> strings.stream().map(b -> new Pair(a, b, AT))).toList();
        table.putAll(rows);
        for (Pair row : rows) {
            Check.equal(List.of(row), table.key(Key.of(row.a, row.b)).list());
        }
        Check.equal(rows, table.keys(rows.stream().map(row -> Key.of(row.b, row.a)).toList()).index("ba").list());
        for (String a : strings) {
            Check.equal(Collections.nCopies(strings.size(), a), table.key(a).index("a").stream().map(Pair::a).toList());
        }
        Check.invalid("Key.of(a, b)", () -> table.get("x|y"));
        Check.invalid("takes String, not Integer", () -> table.get(Key.of("x", 7)));
        Check.invalid("surrogate", () -> table.get(Key.of("x", "\ud800")));
        Check.invalid("has ab, ba, a", () -> table.key("x").index("b").list());
        Check.invalid("is null", () -> table.keys(strings).index("a").list());
    }

    public void compositeKeysMixColumnTypes() {
        record Mixed(boolean b, long l, LocalDate day, Instant at) {}
        var table = create(NewTable.of("mixed", Mixed.class).index("all", List.of("b", "l", "day", "at"), null));
        Mixed row = new Mixed(true, -7, LocalDate.of(2026, 2, 3), AT);
        table.put(row);
        Key key = Key.of(true, -7, row.day, AT);
        Check.equal(Optional.of(row), table.get(key));
        Check.equal(List.of(row), table.keys(List.of(key, Key.of(false, 1, null, null))).list());
    }

    public void columnsMayBeNamedLikeParameters() {
        record Visit(String zone, String key, Instant start, int limit, int page, @Column("if_absent") int count) {}
        var table = create(NewTable.of("odd?&é", Visit.class).index("zone", "start").index("key", "start"));
        List<Visit> rows = List.of(new Visit("UTC", "k", AT, 1, 2, 3),
                new Visit("UTC", "k", AT.plusMillis(1), 4, 5, 6));
        table.putAllIfAbsent(rows);
        table.putAllIfAbsentAsync(rows).join();
        var visits = table.key("k").index("key").start(AT).oldestFirst();
        Check.equal(rows.subList(1, 2), visits.page(5, visits.page(1, null).next().orElseThrow()).rows());
        record Sum(long sum_page) {}
        Check.equal(List.of(new Sum(7)),
                table.key("UTC").aggregate(new Aggregates().every("1d").sum("page"), Sum.class));
    }

    public void aTableWithoutColumnsHasBytes() {
        record Blob(String key, byte[] value, Instant time) {}
        var table = create(NewTable.withoutColumns("blobs", Blob.class));
        byte[] binary = {-1, 0, 1};
        table.putAll(List.of(new Blob("a|b", binary, AT), new Blob("text", new byte[] {'x'}, null)));
        Check.equal(binary, table.get("a|b").orElseThrow().value);
        Check.equal(AT, table.get("a|b").orElseThrow().time);
        Check.equal(new byte[] {'x'}, table.get("text").orElseThrow().value);
        record Text(String value) {}
        Check.invalid("byte[]", () -> client.table("blobs", Text.class).get("a|b"));
        Check.fails(NotStoredException.class, "in parts", () -> table.put(new Blob("a", new byte[13 << 20], AT)));
    }

    public void tablesAreCreatedAndDropped() {
        client.createDatabase("shop");
        Check.equal(List.of("shop"), client.databases());
        var definition = Reading.table("t").inDatabase("shop").replaceByTime().ttlRows(2).ttl(Duration.ofDays(10_000));
        var table = create(definition);
        table.putAll(Reading.range("a", 0, 3));
        table.put(new Reading("a", Reading.minute(2), 9));
        Check.equal(101, Check.fails(NotStoredException.class, "exists", () -> create(definition)).code());
        Check.equal(List.of(9L, 1L), create(definition.existOk()).key("a").stream().map(Reading::n).toList());
        Check.equal(100, Check.fails(StelaException.class, "'t'", () -> client.table("t", Reading.class)).code());
        client.dropTable("shop", "t");
        Check.equal(100, Check.fails(NotStoredException.class, "", () -> table.put(Reading.of("a", 1))).code());
        client.dropDatabase("shop");
        Check.equal(List.of(), client.databases());
    }

    public void errorsDescribeInvalidArguments() {
        var table = create(Reading.table("mistakes"));
        List<Reading> rows = List.of(Reading.of("a", 1), new Reading("a", null, 2));
        Check.fails(NotStoredException.class, "row 2", () -> table.putAll(rows));
        Check.fails(CompletionException.class, "NotStoredException: row 2", () -> table.putAllAsync(rows).join());
        Check.equal(Optional.empty(), table.get("a"));
        record Misspelled(String censor) {}
        Check.invalid("it has sensor, at, n", () -> client.table("mistakes", Misspelled.class));
        record Narrow(int n) {}
        Check.invalid("declare it as Long", () -> client.table("mistakes", Narrow.class));
        record Nested(List<String> tags) {}
        Check.invalid("Nested.tags is a java.util.List", () -> NewTable.of("t", Nested.class));
        record Part(String sensor, long at) {}
        Part part = new Part("a", 1);
        Check.invalid("add n to Part", () -> client.table("mistakes", Part.class).putIfNewest(part, part));
        Check.invalid("whole minutes", () -> Reading.table("t").ttl(Duration.ofSeconds(30)));
        Check.invalid("an id is", () -> table.putAll(rows, ""));
        Check.invalid("in parts", () -> table.get("k".repeat(70_000)));
        for (String list : List.of("", cluster.host, cluster.nameserver + "/x", "http://" + cluster.nameserver)) {
            Check.invalid("host:port", () -> Client.connect(list));
        }
    }

    public void onlyOneConcurrentCompareAndSetSucceeds() {
        var table = create(Reading.table("race"));
        Reading first = Reading.of("a", 0);
        Check.equal(true, table.putIfNewest(null, first));
        Check.equal(false, table.putIfNewest(null, first));
        var racers = Reading.range("a", 1, 9).stream().map(row -> table.putIfNewestAsync(first, row)).toList();
        Check.equal(1L, racers.stream().filter(CompletableFuture::join).count());
        Check.equal(2L, table.key("a").count());
    }

    public void closeWaitsForAsynchronousCalls() {
        var table = create(Reading.table("async"));
        Table<Reading> own;
        try (Client other = cluster.client()) {
            own = other.table("async", Reading.class);
            Reading.range("a", 0, 200).forEach(own::putAsync);
        }
        Check.equal(Reading.range("a", 0, 200), table.key("a").oldestFirst().listAsync().join());
        Check.fails(IllegalStateException.class, "closed", () -> own.get("a"));
        Check.fails(CompletionException.class, "closed", () -> own.getAsync("a").join());
    }
}
