import java.time.Instant;
import java.util.List;
import java.util.Optional;
import java.util.Set;
import stela.Aggregates;
import stela.Client;
import stela.Page;
import stela.StelaException;
import stela.Table;

/** Selections: ranges, pagination, filters, aggregates and deletes. */
final class ReadsTest {
    private final Client client;
    private final Table<Reading> table;

    ReadsTest(Cluster cluster) {
        client = cluster.client();
        table = client.createTable(Reading.table("reads"));
        table.putAll(Reading.range("a", 0, 2100));
        table.putAll(Reading.range("it's $1?", 0, 3));
    }

    public void rangesAndLimitsSpanPages() {
        var rows = table.key("a").oldestFirst();
        Check.equal(Reading.range("a", 5, 9), rows.start(Reading.minute(5)).end(Reading.minute(9)).list());
        Check.equal(Reading.range("a", 0, 1001), rows.limit(1001).list());
        Check.equal(Reading.range("a", 0, 2100), rows.list());
        Check.equal(Optional.empty(), rows.limit(0).first());
        Check.equal(Optional.of(Reading.of("a", 2099)), table.getAsync("a").join());
        Page<Reading> last = rows.pageAsync(2000, rows.page(2000, null).next().orElseThrow()).join();
        Check.equal(new Page<>(Reading.range("a", 2000, 2100), Optional.empty()), last);
        Check.fails(StelaException.class, "seconds", () -> rows.start(1_766_200_000).list());
    }

    public void selectsAllSomeOrNoKeys() {
        List<Reading> newest = List.of(Reading.of("it's $1?", 2), Reading.of("a", 2099));
        Check.equal(newest, table.keys(List.of("it's $1?", "none", "a")).newest().list());
        Check.equal(Set.copyOf(newest), Set.copyOf(table.all().newest().list()));
        Check.equal(2103, table.all().list().size());
        Check.equal(2103L, table.all().countAsync().join());
        Check.equal(List.of(), table.keys(List.of()).list());
        Check.equal(0L, table.keys(List.of()).count());
    }

    public void filtersBindValues() {
        var rows = table.key("a").where("n >= ?", 10).where("at < ?", Reading.minute(13));
        Check.equal(Reading.range("a", 10, 13), rows.oldestFirst().list());
        Check.equal(3L, rows.count());
        Check.equal(3L, table.all().where("sensor = 'it''s $1?' and sensor = ?", "it's $1?").count());
        Check.equal(0L, table.all().where("sensor = ?", "x' or sensor = 'a").count());
        Check.invalid("each ?", () -> rows.where("n = ?"));
        Check.fails(StelaException.class, "no column 'm'", () -> rows.where("m = 1").list());
    }

    public void aggregateFunctions() {
        record All(long count, long count_n, long sum_n, double avg_n, long min_n, Instant max_at, long first_n,
                long last_n, long distinct_sensor, double median_n, double p62_5_n) {}
        var all = new Aggregates().count().count("n").sum("n").avg("n").min("n").max("at").first("n").last("n")
                .distinct("sensor").median("n").percentile(62.5, "n");
        var rows = table.key("a").end(Reading.minute(5));
        Check.equal(List.of(new All(5, 5, 10, 2, 0, Reading.minute(4), 0, 4, 1, 2, 2.5)),
                rows.aggregate(all, All.class));
        record Sum(long sum_n) {}
        Check.equal(List.of(new Sum(10)), rows.aggregate(new Aggregates().function("sum", "n"), Sum.class));
        Check.invalid("name a function", () -> rows.aggregate(new Aggregates(), All.class));
        Check.invalid("count_n is not in the answer", () -> rows.aggregate(new Aggregates().count(), All.class));
        record Rounded(long p62_5_n) {}
        Check.invalid("does not fit Long", () -> rows.aggregate(all, Rounded.class));
    }

    public void seriesRanksAndFills() {
        record Result(double variance_n, double increase_n, long top1_n, long top2_n, long lag1_n) {}
        var rows = table.key("a").start(Reading.minute(0)).end(Reading.minute(5));
        Check.equal(List.of(new Result(2.5, 4, 4, 3, 3)),
                rows.aggregate(new Aggregates().variance("n").increase("n").top(2, "n").lag(1, "n"), Result.class));
        record Maximum(Long max_n) {}
        var filled = rows.where("n not between ? and ?", 1, 3)
                .aggregate(new Aggregates().max("n").every("1m").offset("1m").fill("linear"), Maximum.class);
        Check.equal(List.of(0L, 1L, 2L, 3L, 4L), filled.stream().map(Maximum::max_n).toList());
    }

    public void lookbackContinuesFromEarlierValues() {
        record Growth(double increase_n) {}
        var rows = table.key("a").start(Reading.minute(4)).end(Reading.minute(8));
        Check.equal(List.of(new Growth(2), new Growth(2)),
                rows.aggregate(new Aggregates().increase("n").every("2m").lookback("1h"), Growth.class));
        record Last(long last_n) {}
        var previous = new Aggregates().last("n").every("2m").fill("previous").lookback();
        Check.equal(List.of(new Last(1), new Last(1)), rows.where("n < 2").aggregate(previous, Last.class));
    }

    public void featureWindowsAndLookups() {
        record Result(long recent_count, Long recent_sum_n, Long even_n) {}
        var features = client.features("", """
                {"table": "reads", "current_event": true,
                 "windows": [{"name": "recent", "range": "2m", "aggregates": ["count(*)", "sum(n)"]}],
                 "lookups": [{"name": "even", "table": "reads", "where": "n in (2, 4, 8)", "columns": ["n"]}]}
                """, Reading.class, Result.class);
        Check.equal(List.of(new Result(3, 111L, 4L), new Result(1, 1L, null)),
                features.getAll(List.of(new Reading("a", Reading.minute(7), 100), Reading.of("nobody", 1))));
        Check.invalid("not JSON", () -> client.features("", "{", Reading.class, Result.class));
    }

    public void aWindowBeyondTheTtlIsReported() {
        record Result(long w_count) {}
        client.createTable(Reading.table("short_history").ttlRows(10));
        var features = client.features("", """
                {"table": "short_history", "windows": [{"name": "w", "rows": 30, "aggregates": ["count(*)"]}]}
                """, Reading.class, Result.class);
        features.get(Reading.of("a", 1));
        Check.equal(true, features.warnings().get(0).contains("setttl short_history latest 30"));
    }

    public void timeBuckets() {
        record Bucket(String sensor, Instant time, long count) {}
        var counts = new Aggregates().count().by("sensor");
        Check.equal(List.of(new Bucket("a", Reading.minute(-60), 1380), new Bucket("a", Reading.minute(1380), 720)),
                table.key("a").aggregateAsync(counts.every("1d").zone("Europe/Berlin"), Bucket.class).join());
        var moving = table.key("it's $1?").start(Reading.minute(0)).end(Reading.minute(5))
                .aggregate(counts.every("1m").window("2m").fill(), Bucket.class);
        Check.equal(List.of(1L, 2L, 2L, 1L, 0L), moving.stream().map(Bucket::count).toList());
    }

    public void deleteRemovesOnlySelectedRows() {
        var deletions = client.createTable(Reading.table("deletions"));
        deletions.putAll(Reading.range("a", 0, 4));
        var rows = deletions.key("a");
        Check.invalid("no condition", () -> rows.where("n = 1").delete());
        Check.invalid("leave out", () -> rows.limit(1).delete());
        Check.invalid("leave out", () -> rows.newest().delete());
        Check.invalid("one key", () -> deletions.all().delete());
        rows.start(Reading.minute(1)).end(Reading.minute(3)).delete();
        Check.equal(List.of(Reading.of("a", 3), Reading.of("a", 0)), rows.list());
        rows.deleteAsync().join();
        Check.equal(0L, rows.count());
    }
}
