package stela;

import com.fasterxml.jackson.databind.node.ArrayNode;
import com.fasterxml.jackson.databind.node.JsonNodeFactory;
import com.fasterxml.jackson.databind.node.ObjectNode;
import java.time.Instant;
import java.util.ArrayList;
import java.util.Collection;
import java.util.Collections;
import java.util.List;
import java.util.Optional;
import java.util.UUID;
import java.util.concurrent.CompletableFuture;
import java.util.regex.Pattern;
import java.util.stream.Collectors;

/**
 * An open table whose rows are records. All threads can share it. A key is the value of the index's column, or a
 * {@link Key}. Writes fail with {@link NotStoredException} or {@link UnknownOutcomeException}.
 */
public final class Table<R extends Record> {
    private static final Pattern ID = Pattern.compile("[!-~]([ -~]{0,998}[!-~])?");

    final Client client;
    final String path;
    final RowType<R> rowType;
    private final String database;
    private volatile Schema schema;

    Table(Client client, String database, Schema schema, RowType<R> rowType) {
        this.client = client;
        this.database = database;
        this.schema = schema;
        this.rowType = rowType;
        path = Client.tablePath(database, schema.table());
    }

    /** Stores a row. */
    public void put(R row) {
        putAll(Collections.singletonList(row));
    }

    /** Stores fewer than 100,000 rows, of at most 16 MiB as JSON. If one does not fit the table, none is stored. */
    public void putAll(Collection<R> rows) {
        putAll(rows, UUID.randomUUID().toString());
    }

    /**
     * Stores rows once, even if this or another process repeats the call with the same rows in the same order. Other
     * rows with an id that was used are acknowledged and <b>not stored</b>.
     */
    public void putAll(Collection<R> rows, String id) {
        if (!ID.matcher(id).matches()) {
            throw new IllegalArgumentException("an id is 1 to 1,000 ASCII characters, without blanks at its ends");
        }
        client.servers.call(new Request("POST", path + "/rows", encodeNew(rows), id, true));
    }

    /** Stores those rows that do not exist yet with the same key, time and content. */
    public void putAllIfAbsent(Collection<R> rows) {
        String target = path + "/rows?" + Query.EMPTY.with("if_absent", true).text();
        client.servers.call(Request.write("POST", target, encodeNew(rows), true));
    }

    /**
     * Stores a row if {@code expected} is the newest row of its key, or is null and the key has none.
     *
     * @return whether it was stored
     */
    public boolean putIfNewest(R expected, R row) {
        // The column would be compared as null, and a loop around this call would never end.
        for (String column : schema.columns().keySet()) {
            if (expected != null && !rowType.has(column)) {
                throw new IllegalArgumentException("whole rows are compared: add " + column + " to " + rowType.name);
            }
        }
        ObjectNode body = JsonNodeFactory.instance.objectNode();
        body.set("expected", expected == null ? body.nullNode() : rowType.encode(expected));
        body.set("row", encodeNew(Collections.singletonList(row)).get(0));
        return client.servers.call(Request.atMostOnce("PUT", path + "/rows", body)).path("stored").asInt() == 1;
    }

    /** The newest row of a key of the first index. */
    public Optional<R> get(Object key) {
        return key(key).first();
    }

    /** Selects the rows of a key. */
    public Selection<R> key(Object key) {
        return keys(Collections.singletonList(key));
    }

    /** Selects the rows of some keys, one key after the other. */
    public Selection<R> keys(Collection<?> keys) {
        return new Selection<>(this, new ArrayList<>(keys));
    }

    /** Selects the rows of all keys. */
    public Selection<R> all() {
        return new Selection<>(this, null);
    }

    /** {@link #put} without waiting. */
    public CompletableFuture<Void> putAsync(R row) {
        return client.background.run(() -> put(row));
    }

    /** {@link #putAll(Collection)} without waiting. The collection may be reused at once. */
    public CompletableFuture<Void> putAllAsync(Collection<R> rows) {
        return putAllAsync(rows, UUID.randomUUID().toString());
    }

    /** {@link #putAll(Collection, String)} without waiting. */
    public CompletableFuture<Void> putAllAsync(Collection<R> rows, String id) {
        List<R> copy = new ArrayList<>(rows);
        return client.background.run(() -> putAll(copy, id));
    }

    /** {@link #putAllIfAbsent} without waiting. */
    public CompletableFuture<Void> putAllIfAbsentAsync(Collection<R> rows) {
        List<R> copy = new ArrayList<>(rows);
        return client.background.run(() -> putAllIfAbsent(copy));
    }

    /** {@link #putIfNewest} without waiting. */
    public CompletableFuture<Boolean> putIfNewestAsync(R expected, R row) {
        return client.background.supply(() -> putIfNewest(expected, row));
    }

    /** {@link #get} without waiting. */
    public CompletableFuture<Optional<R>> getAsync(Object key) {
        return key(key).firstAsync();
    }

    Query keyQuery(String indexName, List<?> keys, boolean aggregates) {
        Schema known = schemaWith(indexName);
        return KeyQuery.of(known, known.index(indexName).orElseThrow(), keys, aggregates);
    }

    /** Converts a bound that is an {@link Instant} to the unit of the index. Other bounds are in that unit already. */
    Object bound(String indexName, Object time) {
        if (!(time instanceof Instant instant)) {
            return time;
        }
        Schema known = schemaWith(indexName);
        return known.bound(known.index(indexName).orElseThrow(), instant);
    }

    /** The schema, which is read again if it lacks the index. */
    private Schema schemaWith(String indexName) {
        Schema known = schema;
        if (known.index(indexName).isEmpty()) {
            known = client.schema(database, known.table());
            schema = known;
        }
        if (known.index(indexName).isEmpty()) {
            String names = known.indexes().stream().map(Schema.Index::name).collect(Collectors.joining(", "));
            throw new IllegalArgumentException("there is no index '" + indexName + "': the table has " + names);
        }
        return known;
    }

    /** Rows without a time get it here, so that it is the same in every attempt. */
    private ArrayNode encodeNew(Collection<R> rows) {
        ArrayNode all = JsonNodeFactory.instance.arrayNode(rows.size());
        boolean needsTime = schema.hasTimeField();
        long now = System.currentTimeMillis();
        for (R row : rows) {
            ObjectNode json = rowType.encode(row);
            all.add(needsTime && !json.hasNonNull(Schema.TIME) ? json.put(Schema.TIME, now) : json);
        }
        return all;
    }
}
