package stela;

import java.math.BigDecimal;
import java.util.Objects;

/**
 * The functions and grouping of an aggregate query, for {@link Selection#aggregate}. For example, {@code new
 * Aggregates().every("1h").avg("celsius")} returns rows with the field {@code avg_celsius}. Instances are immutable:
 * each method returns a modified copy.
 */
public final class Aggregates {
    final QueryString functions;
    final QueryString grouping;

    /** Creates a query without functions. */
    public Aggregates() {
        this(QueryString.EMPTY, QueryString.EMPTY);
    }

    private Aggregates(QueryString functions, QueryString grouping) {
        this.functions = functions;
        this.grouping = grouping;
    }

    /** Counts rows, in the field {@code count}. */
    public Aggregates count() {
        return function("count", "true");
    }

    /** Counts the non-null values of a column. */
    public Aggregates count(String column) {
        return function("count", column);
    }

    /** Sums a column. The result is exact for integers. */
    public Aggregates sum(String column) {
        return function("sum", column);
    }

    /** Averages a column. */
    public Aggregates avg(String column) {
        return function("avg", column);
    }

    /** Finds the minimum of a column. */
    public Aggregates min(String column) {
        return function("min", column);
    }

    /** Finds the maximum of a column. */
    public Aggregates max(String column) {
        return function("max", column);
    }

    /** Takes the value of a column in the oldest row. */
    public Aggregates first(String column) {
        return function("first", column);
    }

    /** Takes the value of a column in the newest row. */
    public Aggregates last(String column) {
        return function("last", column);
    }

    /** Counts the distinct values of a column. Counts above 2,000 are estimates. */
    public Aggregates distinct(String column) {
        return function("distinct", column);
    }

    /** Computes the median of a column. */
    public Aggregates median(String column) {
        return function("median", column);
    }

    /** Computes a percentile of a column. For 99.9, the result is in the field {@code p99_9_COLUMN}. */
    public Aggregates percentile(double percent, String column) {
        if (!(percent >= 0 && percent <= 100)) {
            throw new IllegalArgumentException("a percentile must be between 0 and 100, not " + percent);
        }
        return function("p" + BigDecimal.valueOf(percent).stripTrailingZeros().toPlainString(), column);
    }

    /** Computes the variance of a sample. */
    public Aggregates variance(String column) {
        return function("variance", column);
    }

    /** Computes the standard deviation of a sample. */
    public Aggregates stddev(String column) {
        return function("stddev", column);
    }

    /** Subtracts the oldest value from the newest. Each group must have only one key. */
    public Aggregates delta(String column) {
        return function("delta", column);
    }

    /** Computes the growth of a counter, corrected for resets. Each group must have only one key. */
    public Aggregates increase(String column) {
        return function("increase", column);
    }

    /** Computes the increase per second. Each group must have only one key. */
    public Aggregates rate(String column) {
        return function("rate", column);
    }

    /** Computes the time-weighted average. Each group must have only one key. */
    public Aggregates twa(String column) {
        return function("twa", column);
    }

    /** Finds the most frequent value. */
    public Aggregates mode(String column) {
        return function("mode", column);
    }

    /** Finds the n greatest values, in the fields {@code top1_COLUMN} to {@code topN_COLUMN}. */
    public Aggregates top(int n, String column) {
        return function("top" + n, column);
    }

    /** Finds the n smallest values, in the fields {@code bottom1_COLUMN} to {@code bottomN_COLUMN}. */
    public Aggregates bottom(int n, String column) {
        return function("bottom" + n, column);
    }

    /** Finds the n most frequent values, in the fields {@code frequent1_COLUMN} to {@code frequentN_COLUMN}. */
    public Aggregates frequent(int n, String column) {
        return function("frequent" + n, column);
    }

    /** Takes the value of the row that is n rows older than the newest, in the field {@code lagN_COLUMN}. */
    public Aggregates lag(int n, String column) {
        return function("lag" + n, column);
    }

    /**
     * Groups rows into time buckets, such as {@code 15m} or {@code 1mo}. The field {@code time} holds the start of each
     * bucket.
     */
    public Aggregates every(String length) {
        return withGrouping("every", length);
    }

    /** Makes each result cover a sliding window of this length, which ends where its bucket ends. */
    public Aggregates window(String length) {
        return withGrouping("window", length);
    }

    /** Sets the time zone of the buckets, such as {@code Europe/Lisbon}. The default is UTC. */
    public Aggregates zone(String name) {
        return withGrouping("zone", name);
    }

    /** Includes empty buckets in the result. */
    public Aggregates fill() {
        return withGrouping("fill", "true");
    }

    /** Includes empty buckets, and replaces nulls: {@code previous}, {@code linear} or a constant such as {@code 0}. */
    public Aggregates fill(String method) {
        return withGrouping("fill", method);
    }

    /**
     * Continues each bucket from the values before it. {@code delta}, {@code increase} and {@code rate} then include
     * the step from the previous value, and {@link #fill(String)} also fills the first buckets. Previous values are
     * searched up to this length before the start of the range, such as {@code 1d}.
     */
    public Aggregates lookback(String length) {
        return withGrouping("lookback", length);
    }

    /** Like {@link #lookback(String)}, without a limit on the search. */
    public Aggregates lookback() {
        return lookback("true");
    }

    /** Keeps the bucket boundaries on the zone's wall clock across a clock change. */
    public Aggregates wallClock() {
        return withGrouping("wall_clock", "true");
    }

    /** Makes a bucket start at this time, such as {@code 2026-04-06}. It implies {@link #wallClock}. */
    public Aggregates origin(String time) {
        return withGrouping("origin", time);
    }

    /** Moves all buckets by a length such as {@code 15m} or {@code -1d}. It implies {@link #wallClock}. */
    public Aggregates offset(String length) {
        return withGrouping("offset", length);
    }

    /** Groups rows by a column. */
    public Aggregates by(String column) {
        return withGrouping("by", column);
    }

    /** Adds any aggregate function that the server supports. Its result is in the field {@code NAME_COLUMN}. */
    public Aggregates function(String name, String column) {
        Objects.requireNonNull(name, "name");
        return new Aggregates(functions.with(name, Objects.requireNonNull(column, "column")), grouping);
    }

    private Aggregates withGrouping(String name, String value) {
        return new Aggregates(functions, grouping.with(name, Objects.requireNonNull(value, name)));
    }
}
