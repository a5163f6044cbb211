package stela;

import com.fasterxml.jackson.databind.JsonNode;
import java.time.Instant;
import java.util.Collections;
import java.util.Iterator;
import java.util.List;
import java.util.Objects;
import java.util.Optional;
import java.util.Spliterators;
import java.util.concurrent.CompletableFuture;
import java.util.function.Consumer;
import java.util.stream.Stream;
import java.util.stream.StreamSupport;

/** A selection of rows to read, count, aggregate or delete. Methods that narrow it return a modified copy. */
public final class Selection<R extends Record> {
    private static final int STREAM_PAGE_ROWS = 1000;
    private static final int MAX_PAGE_ROWS = 10_000;
    private static final long UNLIMITED = Long.MAX_VALUE;

    private final Table<R> table;
    /** The selected keys, or null for all keys. */
    private final List<?> keys;
    private String index;
    /** Each bound is null, an {@link Instant} or a {@link Long}. */
    private Object start;
    private Object end;
    private QueryString filters = QueryString.EMPTY;
    private boolean oldestFirst;
    private boolean newest;
    private long limit = UNLIMITED;

    Selection(Table<R> table, List<?> keys) {
        this.table = table;
        this.keys = keys;
    }

    /** Selects the index that the keys and times refer to. The default is the first index. */
    public Selection<R> index(String name) {
        return copyWith(copy -> copy.index = Objects.requireNonNull(name, "index"));
    }

    /** Sets the inclusive start of the time range. */
    public Selection<R> start(Instant time) {
        return copyWith(copy -> copy.start = checkRange(time));
    }

    /** Sets the inclusive start in ms since 1970, or in the unit of a {@code bigint} time column. */
    public Selection<R> start(long time) {
        return copyWith(copy -> copy.start = time);
    }

    /** Sets the exclusive end of the time range. */
    public Selection<R> end(Instant time) {
        return copyWith(copy -> copy.end = checkRange(time));
    }

    /** Sets the exclusive end in ms since 1970, or in the unit of a {@code bigint} time column. */
    public Selection<R> end(long time) {
        return copyWith(copy -> copy.end = time);
    }

    /** Adds a filter that rows must match: {@code where("celsius > ? and room = ?", 20, room)}. */
    public Selection<R> where(String condition, Object... values) {
        return copyWith(copy -> copy.filters = filters.with("where", Condition.bind(condition, values)));
    }

    /** Returns the oldest rows first. The default is newest first. */
    public Selection<R> oldestFirst() {
        return copyWith(copy -> copy.oldestFirst = true);
    }

    /** Selects only the newest row of each key. */
    public Selection<R> newest() {
        return copyWith(copy -> copy.newest = true);
    }

    /** Limits the total number of rows across all keys. */
    public Selection<R> limit(long rows) {
        require(rows >= 0, "a limit must not be negative, but is " + rows);
        return copyWith(copy -> copy.limit = rows);
    }

    /** Reads the first row. */
    public Optional<R> first() {
        return limit(Math.min(limit, 1)).stream().findFirst();
    }

    /** Reads all rows into memory. */
    public List<R> list() {
        return stream().toList();
    }

    /** Reads the rows page by page, as they are consumed. */
    public Stream<R> stream() {
        return StreamSupport.stream(new PagedRows(), false);
    }

    /** Reads up to {@code size} rows. Pass null for the first page, and then the previous page's {@link Page#next}. */
    public Page<R> page(int size, String token) {
        require(size >= 1 && size <= MAX_PAGE_ROWS, "the page size must be between 1 and 10,000, not " + size);
        require(limit == UNLIMITED, "page cannot be combined with limit: leave out limit");
        return fetch(size, token);
    }

    /** Counts the rows on the servers, without fetching them. */
    public long count() {
        requireNoRowLimit("count");
        if (hasOneKey()) {
            return read("/count", query(false)).path("count").asLong();
        }
        record Count(long count) {}
        return aggregate(new Aggregates().count(), Count.class).stream().mapToLong(Count::count).sum();
    }

    /** Runs an aggregate query on the servers. The record's components select the fields of the result. */
    public <A extends Record> List<A> aggregate(Aggregates aggregates, Class<A> resultClass) {
        requireNoRowLimit("aggregate");
        require(!aggregates.functions.equals(QueryString.EMPTY), "name a function, such as count() or avg(column)");
        RowType<A> resultType = new RowType<>(resultClass);
        if (hasNoKey()) {
            return List.of();
        }
        QueryString query = query(true).and(aggregates.functions).and(aggregates.grouping);
        return resultType.decodeAll(read("/rows", query).path("rows"));
    }

    /**
     * Deletes the rows of one key, or a range of them, from all indexes. Logs a warning if rows that have expired in the
     * key's index may remain in another: see {@link #deleteIncludingExpired}.
     */
    public void delete() {
        JsonNode indexes = sendDelete("").path("may_remain_in");
        if (!indexes.isMissingNode()) {
            System.getLogger("stela").log(System.Logger.Level.WARNING,
                    "rows that have expired in the key's index may remain in " + indexes + ": use deleteIncludingExpired");
        }
    }

    /** Like {@link #delete}, but also finds the rows that only other indexes keep, by reading those entirely. */
    public void deleteIncludingExpired() {
        sendDelete("&%2Fexpired=true");
    }

    private JsonNode sendDelete(String parameters) {
        requireNoRowLimit("delete");
        require(hasOneKey(), "delete needs exactly one key");
        require(filters.equals(QueryString.EMPTY), "delete takes no condition: select rows with start and end");
        String path = table.path + "/rows?" + query(false).text() + parameters;
        return table.client.servers.call(Request.atMostOnce("DELETE", path, null));
    }

    /** Runs {@link #first} asynchronously. */
    public CompletableFuture<Optional<R>> firstAsync() {
        return table.client.asyncExecutor.supply(this::first);
    }

    /** Runs {@link #list} asynchronously. */
    public CompletableFuture<List<R>> listAsync() {
        return table.client.asyncExecutor.supply(this::list);
    }

    /** Runs {@link #page} asynchronously. */
    public CompletableFuture<Page<R>> pageAsync(int size, String token) {
        return table.client.asyncExecutor.supply(() -> page(size, token));
    }

    /** Runs {@link #count} asynchronously. */
    public CompletableFuture<Long> countAsync() {
        return table.client.asyncExecutor.supply(this::count);
    }

    /** Runs {@link #aggregate} asynchronously. */
    public <A extends Record> CompletableFuture<List<A>> aggregateAsync(Aggregates aggregates, Class<A> resultClass) {
        return table.client.asyncExecutor.supply(() -> aggregate(aggregates, resultClass));
    }

    /** Runs {@link #delete} asynchronously. */
    public CompletableFuture<Void> deleteAsync() {
        return table.client.asyncExecutor.run(this::delete);
    }

    private Page<R> fetch(long size, String token) {
        if (hasNoKey()) {
            return new Page<>(List.of(), Optional.empty());
        }
        QueryString query = query(false).with("limit", size).with("page", token)
                .with("oldest_first", oldestFirst ? "true" : null)
                .with("newest", newest ? "true" : null);
        JsonNode response = read("/rows", query);
        List<R> rows = table.rowType.decodeAll(response.path("rows"));
        return new Page<>(rows, Optional.ofNullable(response.path("next").textValue()));
    }

    private JsonNode read(String call, QueryString query) {
        return table.client.servers.call(Request.read(table.path + call + "?" + query.text()));
    }

    private QueryString query(boolean aggregates) {
        QueryString query = keys == null
                ? QueryString.EMPTY.with("index", index)
                : table.keyQuery(index, keys, aggregates);
        return query.with("start", table.bound(index, start)).with("end", table.bound(index, end)).and(filters);
    }

    /** Returns whether the key list is empty. Such a request is never sent, because it would select the whole table. */
    private boolean hasNoKey() {
        return keys != null && keys.isEmpty();
    }

    private boolean hasOneKey() {
        return keys != null && keys.size() == 1;
    }

    private void requireNoRowLimit(String call) {
        require(limit == UNLIMITED && !newest, call + " applies to all rows in the range: leave out limit and newest");
    }

    private static Instant checkRange(Instant time) {
        Type.millis(time); // throws if the time does not fit
        return time;
    }

    private static void require(boolean condition, String message) {
        if (!condition) {
            throw new IllegalArgumentException(message);
        }
    }

    private Selection<R> copyWith(Consumer<Selection<R>> change) {
        Selection<R> copy = new Selection<>(table, keys);
        copy.index = index;
        copy.start = start;
        copy.end = end;
        copy.filters = filters;
        copy.oldestFirst = oldestFirst;
        copy.newest = newest;
        copy.limit = limit;
        change.accept(copy);
        return copy;
    }

    private final class PagedRows extends Spliterators.AbstractSpliterator<R> {
        private Iterator<R> rows = Collections.emptyIterator();
        private String token;
        private long remaining = limit;

        PagedRows() {
            super(Long.MAX_VALUE, ORDERED | NONNULL);
        }

        @Override
        public boolean tryAdvance(Consumer<? super R> action) {
            while (!rows.hasNext()) {
                if (remaining <= 0) {
                    return false;
                }
                Page<R> page = fetch(Math.min(remaining, STREAM_PAGE_ROWS), token);
                rows = page.rows().iterator();
                token = page.next().orElse(null);
                remaining = token == null ? 0 : remaining - page.rows().size();
            }
            action.accept(rows.next());
            return true;
        }
    }
}
