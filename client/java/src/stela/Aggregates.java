package stela;

import java.math.BigDecimal;
import java.util.Objects;

/**
 * What {@link Selection#aggregate} computes: {@code new Aggregates().every("1h").avg("celsius")}. The answer has fields
 * such as {@code avg_celsius}. Each method returns a changed copy.
 */
public final class Aggregates {
    final Query functions;
    final Query grouping;

    /** No function yet. */
    public Aggregates() {
        this(Query.EMPTY, Query.EMPTY);
    }

    private Aggregates(Query functions, Query grouping) {
        this.functions = functions;
        this.grouping = grouping;
    }

    /** The number of rows, in the field {@code count}. */
    public Aggregates count() {
        return function("count", "true");
    }

    /** The number of values that are not null. */
    public Aggregates count(String column) {
        return function("count", column);
    }

    /** The sum, which is exact for integers. */
    public Aggregates sum(String column) {
        return function("sum", column);
    }

    /** The average. */
    public Aggregates avg(String column) {
        return function("avg", column);
    }

    /** The least value. */
    public Aggregates min(String column) {
        return function("min", column);
    }

    /** The greatest value. */
    public Aggregates max(String column) {
        return function("max", column);
    }

    /** The value of the oldest row. */
    public Aggregates first(String column) {
        return function("first", column);
    }

    /** The value of the newest row. */
    public Aggregates last(String column) {
        return function("last", column);
    }

    /** The number of different values; an estimate above 2,000. */
    public Aggregates distinct(String column) {
        return function("distinct", column);
    }

    /** The median. */
    public Aggregates median(String column) {
        return function("median", column);
    }

    /** A percentile. That for 99.9 is in the field {@code p99_9_COLUMN}. */
    public Aggregates percentile(double percent, String column) {
        if (!(percent >= 0 && percent <= 100)) {
            throw new IllegalArgumentException("a percentile is between 0 and 100, not " + percent);
        }
        return function("p" + BigDecimal.valueOf(percent).stripTrailingZeros().toPlainString(), column);
    }

    /** The length of a bucket, such as {@code 15m} or {@code 1mo}. The field {@code time} has its beginning. */
    public Aggregates every(String length) {
        return grouped("every", length);
    }

    /** Each answer is about this much time before the end of its bucket. */
    public Aggregates window(String length) {
        return grouped("window", length);
    }

    /** The calendar of the buckets, such as {@code Europe/Lisbon}; the default is UTC. */
    public Aggregates zone(String name) {
        return grouped("zone", name);
    }

    /** Buckets without rows have an answer, too. */
    public Aggregates fill() {
        return grouped("fill", "true");
    }

    /** Each value of this column has answers of its own. */
    public Aggregates by(String column) {
        return grouped("by", column);
    }

    /** Adds any aggregate function that the server supports. Its result is in the field {@code NAME_COLUMN}. */
    public Aggregates function(String name, String column) {
        Objects.requireNonNull(name, "name");
        return new Aggregates(functions.with(name, Objects.requireNonNull(column, "column")), grouping);
    }

    private Aggregates grouped(String name, String value) {
        return new Aggregates(functions, grouping.with(name, Objects.requireNonNull(value, name)));
    }
}
