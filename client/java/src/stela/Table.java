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
 * An open table whose rows are records. It is thread-safe. A key is the value of the index's key column, or a {@link
 * Key} if the index has several. Writes fail with {@link NotStoredException} or {@link UnknownOutcomeException}.
 */
public final class Table<R extends Record> {
    private static final Pattern VALID_ID = Pattern.compile("[!-~]([ -~]{0,998}[!-~])?");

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

    /** Stores fewer than 100,000 rows, of at most 16 MiB as JSON. If any row is invalid, none is stored. */
    public void putAll(Collection<R> rows) {
        putAll(rows, UUID.randomUUID().toString());
    }

    /**
     * Stores rows with {@code id} as the idempotency key: if any process retries the call with the same rows in the
     * same order, no row is stored twice. Different rows with a used ID are rejected.
     */
    public void putAll(Collection<R> rows, String id) {
        if (!VALID_ID.matcher(id).matches()) {
            throw new IllegalArgumentException("an id is 1 to 1,000 ASCII characters, with no space at either end");
        }
        client.servers.call(new Request("POST", path + "/rows", encodeNew(rows), id, true));
    }

    /** Stores those rows that do not exist yet with the same key, time and content. */
    public void putAllIfAbsent(Collection<R> rows) {
        String target = path + "/rows?" + QueryString.EMPTY.with("if_absent", true).text();
        client.servers.call(Request.write("POST", target, encodeNew(rows), true));
    }

    /**
     * Compare and set: stores a row only if {@code expected} is still the newest row of its key. Pass null as {@code
     * expected} for a key without rows.
     *
     * @return whether the row was stored
     */
    public boolean putIfNewest(R expected, R row) {
        // A missing column would be compared as null, so a compare-and-set loop would never succeed.
        for (String column : schema.columns().keySet()) {
            if (expected != null && !rowType.has(column)) {
                throw new IllegalArgumentException("all columns are compared: add " + column + " to " + rowType.name);
            }
        }
        ObjectNode body = JsonNodeFactory.instance.objectNode();
        body.set("expected", expected == null ? body.nullNode() : rowType.encode(expected));
        body.set("row", encodeNew(Collections.singletonList(row)).get(0));
        return client.servers.call(Request.atMostOnce("PUT", path + "/rows", body)).path("stored").asInt() == 1;
    }

    /** Reads the newest row of a key in the first index. */
    public Optional<R> get(Object key) {
        return key(key).first();
    }

    /** Selects the rows of a key. */
    public Selection<R> key(Object key) {
        return keys(Collections.singletonList(key));
    }

    /** Selects the rows of several keys, which are returned key by key. */
    public Selection<R> keys(Collection<?> keys) {
        return new Selection<>(this, new ArrayList<>(keys));
    }

    /** Selects the rows of all keys. */
    public Selection<R> all() {
        return new Selection<>(this, null);
    }

    /** Runs {@link #put} asynchronously. */
    public CompletableFuture<Void> putAsync(R row) {
        return client.asyncExecutor.run(() -> put(row));
    }

    /** Runs {@link #putAll(Collection)} asynchronously. The collection may be reused immediately. */
    public CompletableFuture<Void> putAllAsync(Collection<R> rows) {
        return putAllAsync(rows, UUID.randomUUID().toString());
    }

    /** Runs {@link #putAll(Collection, String)} asynchronously. */
    public CompletableFuture<Void> putAllAsync(Collection<R> rows, String id) {
        List<R> copy = new ArrayList<>(rows);
        return client.asyncExecutor.run(() -> putAll(copy, id));
    }

    /** Runs {@link #putAllIfAbsent} asynchronously. */
    public CompletableFuture<Void> putAllIfAbsentAsync(Collection<R> rows) {
        List<R> copy = new ArrayList<>(rows);
        return client.asyncExecutor.run(() -> putAllIfAbsent(copy));
    }

    /** Runs {@link #putIfNewest} asynchronously. */
    public CompletableFuture<Boolean> putIfNewestAsync(R expected, R row) {
        return client.asyncExecutor.supply(() -> putIfNewest(expected, row));
    }

    /** Runs {@link #get} asynchronously. */
    public CompletableFuture<Optional<R>> getAsync(Object key) {
        return key(key).firstAsync();
    }

    QueryString keyQuery(String indexName, List<?> keys, boolean aggregates) {
        Schema current = schemaWith(indexName);
        return KeyQuery.of(current, current.index(indexName).orElseThrow(), keys, aggregates);
    }

    /** Converts a bound that is an {@link Instant} to the unit of the index. Other bounds are in that unit already. */
    Object bound(String indexName, Object time) {
        if (!(time instanceof Instant instant)) {
            return time;
        }
        Schema current = schemaWith(indexName);
        return current.bound(current.index(indexName).orElseThrow(), instant);
    }

    /** Returns a schema that has the index, and refreshes the cached schema if necessary. */
    private Schema schemaWith(String indexName) {
        Schema current = schema;
        if (current.index(indexName).isEmpty()) {
            current = client.schema(database, current.table());
            schema = current;
        }
        if (current.index(indexName).isEmpty()) {
            String names = current.indexes().stream().map(Schema.Index::name).collect(Collectors.joining(", "));
            throw new IllegalArgumentException("unknown index '" + indexName + "': the table has " + names);
        }
        return current;
    }

    /** Encodes rows for a write. Missing times are assigned here, so that every retry sends the same rows. */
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
