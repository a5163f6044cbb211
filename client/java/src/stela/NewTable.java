package stela;

import com.fasterxml.jackson.databind.node.ArrayNode;
import com.fasterxml.jackson.databind.node.JsonNodeFactory;
import com.fasterxml.jackson.databind.node.ObjectNode;
import java.time.Duration;
import java.util.List;
import java.util.Objects;
import java.util.Set;
import java.util.concurrent.TimeUnit;

/** Builds the definition for {@link Client#createTable}. */
public final class NewTable<R extends Record> {
    /** The fields of the request that define the table itself, which {@link #option} must not overwrite. */
    private static final Set<String> DEFINITION_FIELDS = Set.of("name", "columns", "indexes");

    final String name;
    final RowType<R> rows;
    final ObjectNode json = JsonNodeFactory.instance.objectNode();
    String database = "";
    private final ArrayNode columns = json.putArray("columns");
    private final ArrayNode indexes = json.putArray("indexes");

    private NewTable(String name, Class<R> rowClass) {
        this.name = Objects.requireNonNull(name, "name");
        rows = new RowType<>(rowClass);
        json.put("name", name);
    }

    /** Defines a table with one column per record component. Components of primitive types become NOT NULL. */
    public static <R extends Record> NewTable<R> of(String name, Class<R> rowClass) {
        NewTable<R> table = new NewTable<>(name, rowClass);
        for (RowType.Field field : table.rows.fields) {
            if (field.type() == Type.BYTES) {
                throw new IllegalArgumentException(
                        "column " + field.column() + " cannot be byte[]: use String, or NewTable.withoutColumns");
            }
            table.columns.addObject()
                    .put("name", field.column())
                    .put("type", field.type().columnType)
                    .put("not_null", field.required());
        }
        return table;
    }

    /**
     * Defines a key-value table. The record has {@code key} and {@code value}, as String or byte[], and optionally
     * {@code time}.
     */
    public static <R extends Record> NewTable<R> withoutColumns(String name, Class<R> rowClass) {
        NewTable<R> table = new NewTable<>(name, rowClass);
        Schema.withoutColumns(name).check(table.rows);
        return table;
    }

    /** Adds a single-column index that is named after its column. */
    public NewTable<R> index(String column, String timeColumn) {
        return index(column, List.of(column), timeColumn);
    }

    /**
     * Adds an index. If {@code timeColumn} is null, a row's time is its field {@code time}, or else the current time.
     */
    public NewTable<R> index(String indexName, List<String> keyColumns, String timeColumn) {
        ArrayNode names = indexes.addObject().put("name", indexName).put("time", timeColumn).putArray("columns");
        keyColumns.forEach(names::add);
        return this;
    }

    /**
     * Declares the unit of the {@code long} time column of the most recently added index. Instants, buckets and the TTL
     * are converted to this unit.
     */
    public NewTable<R> timeUnit(TimeUnit unit) {
        if (indexes.isEmpty()) {
            throw new IllegalArgumentException("a time unit belongs to an index: call index before timeUnit");
        }
        ((ObjectNode) indexes.get(indexes.size() - 1)).put("time_unit", switch (unit) {
            case SECONDS -> "s";
            case MILLISECONDS -> "ms";
            case MICROSECONDS -> "us";
            case NANOSECONDS -> "ns";
            default -> throw new IllegalArgumentException("a time unit must be seconds or finer, not " + unit);
        });
        return this;
    }

    /** Creates the table in this database. By default, a table does not belong to a database. */
    public NewTable<R> inDatabase(String databaseName) {
        database = Objects.requireNonNull(databaseName, "database");
        return this;
    }

    /** Expires rows at this age, which must be a whole number of minutes. */
    public NewTable<R> ttl(Duration age) {
        if (age.toMinutes() < 1 || !age.equals(Duration.ofMinutes(age.toMinutes()))) {
            throw new IllegalArgumentException("a TTL must be one or more whole minutes, not " + age);
        }
        json.put("ttl_minutes", age.toMinutes());
        return this;
    }

    /** Keeps only this many of the newest rows of each key. */
    public NewTable<R> ttlRows(long count) {
        json.put("ttl_rows", count);
        return this;
    }

    /** Sets the number of partitions. The default is 8. */
    public NewTable<R> partitions(int count) {
        json.put("partitions", count);
        return this;
    }

    /** Sets the replicas per partition. The default is 3, or the number of tablets if there are fewer. */
    public NewTable<R> replicas(int count) {
        json.put("replicas", count);
        return this;
    }

    /** Makes a row replace an earlier one that has the same time and the same key in the first index. */
    public NewTable<R> replaceByTime() {
        json.put("replace", "time");
        return this;
    }

    /** Opens an existing table instead of failing, if it has these columns and indexes. */
    public NewTable<R> existOk() {
        json.put("exist_ok", true);
        return this;
    }

    /**
     * Sets when a write is acknowledged: with {@code "all"}, the default, when every in-sync replica has it; with
     * {@code "leader"}, when the leader has it, so that a failover may lose acknowledged writes.
     */
    public NewTable<R> ack(String mode) {
        return option("ack", mode);
    }

    /**
     * Sets when replicas sync to disk: with {@code "commit"}, the default, before a write is acknowledged; with
     * {@code "interval:100"}, every 100 ms, so that a power loss may lose the writes of that interval.
     */
    public NewTable<R> sync(String mode) {
        return option("sync", mode);
    }

    /** Rejects writes while fewer than this many replicas are in sync. The cluster sets the default. */
    public NewTable<R> minInsync(int replicas) {
        return option("min_insync", replicas);
    }

    /** Acknowledges a write only once it is durable in this many zones. The default is 1. */
    public NewTable<R> minInsyncZones(int zones) {
        return option("min_insync_zones", zones);
    }

    /** Prefers leaders in this zone. */
    public NewTable<R> leaderZone(String zone) {
        return option("leader_zone", zone);
    }

    /**
     * Sets how the leader keeps reads consistent: {@code "permit"}, the default, relies on a lease; {@code "confirm"}
     * confirms leadership for each batch of reads, for machines with unreliable clocks.
     */
    public NewTable<R> read(String mode) {
        return option("read", mode);
    }

    /** Sets any table option by name. The server validates the name and the value when the table is created. */
    public NewTable<R> option(String optionName, String value) {
        json.put(checkOptionName(optionName), Objects.requireNonNull(value, optionName));
        return this;
    }

    /** Sets a numeric table option by name: see {@link #option(String, String)}. */
    public NewTable<R> option(String optionName, long value) {
        json.put(checkOptionName(optionName), value);
        return this;
    }

    private static String checkOptionName(String optionName) {
        if (DEFINITION_FIELDS.contains(Objects.requireNonNull(optionName, "optionName"))) {
            throw new IllegalArgumentException(
                    "'" + optionName + "' is not a table option: set it with NewTable.of or index");
        }
        return optionName;
    }
}
