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
