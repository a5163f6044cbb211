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

/** Rows of a table to be read, counted, aggregated or deleted. Methods that narrow it return a changed copy. */
public final class Selection<R extends Record> {
    private static final int PAGE = 1000;
    private static final int MAX_PAGE = 10_000;
    private static final long UNLIMITED = Long.MAX_VALUE;

    private final Table<R> table;
    /** Null stands for all keys. */
    private final List<?> keys;
    private String index;
    /** Each bound is null, an {@link Instant} or a {@link Long}. */
    private Object start;
    private Object end;
    private Query conditions = Query.EMPTY;
    private boolean oldestFirst;
    private boolean newest;
    private long limit = UNLIMITED;

    Selection(Table<R> table, List<?> keys) {
        this.table = table;
        this.keys = keys;
    }

    /** The index that has the keys and times; the default is the first. */
    public Selection<R> index(String name) {
        return changed(copy -> copy.index = Objects.requireNonNull(name, "index"));
    }

    /** Only rows from this time on. */
    public Selection<R> start(Instant time) {
        return changed(copy -> copy.start = inRange(time));
    }

    /** The same in ms since 1970, or in the unit of a time column of type {@code bigint}. */
    public Selection<R> start(long time) {
        return changed(copy -> copy.start = time);
    }

    /** Only rows that are older than this time. */
    public Selection<R> end(Instant time) {
        return changed(copy -> copy.end = inRange(time));
    }

    /** The same in ms since 1970, or in the unit of a time column of type {@code bigint}. */
    public Selection<R> end(long time) {
        return changed(copy -> copy.end = time);
    }

    /** Only rows that also meet this condition: {@code where("celsius > ? and room = ?", 20, room)}. */
    public Selection<R> where(String condition, Object... values) {
        return changed(copy -> copy.conditions = conditions.with("where", Condition.bind(condition, values)));
    }

    /** Reverses the order, which is otherwise newest first. */
    public Selection<R> oldestFirst() {
        return changed(copy -> copy.oldestFirst = true);
    }

    /** Only the newest row of each key. */
    public Selection<R> newest() {
        return changed(copy -> copy.newest = true);
    }

    /** At most this many rows in all. */
    public Selection<R> limit(long rows) {
        require(rows >= 0, "a limit may not be negative");
        return changed(copy -> copy.limit = rows);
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
        return StreamSupport.stream(new Rows(), false);
    }

    /** Reads up to {@code size} rows. The token is null at first, and then {@link Page#next} of the page before. */
    public Page<R> page(int size, String token) {
        require(size >= 1 && size <= MAX_PAGE, "a page has 1 to 10,000 rows");
        require(limit == UNLIMITED, "pages have a size of their own: leave out limit");
        return fetch(size, token);
    }

    /** Counts the rows at the servers. */
    public long count() {
        requireWholeRange("count");
        if (hasOneKey()) {
            return read("/count", query(false)).path("count").asLong();
        }
        record Count(long count) {}
        return aggregate(new Aggregates().count(), Count.class).stream().mapToLong(Count::count).sum();
    }

    /** Computes aggregates at the servers. The record has the wanted fields of the answer. */
    public <A extends Record> List<A> aggregate(Aggregates aggregates, Class<A> answerClass) {
        requireWholeRange("aggregate");
        require(!aggregates.functions.equals(Query.EMPTY), "name a function, such as count() or avg(column)");
        RowType<A> answers = new RowType<>(answerClass);
        if (hasNoKey()) {
            return List.of();
        }
        Query query = query(true).and(aggregates.functions).and(aggregates.grouping);
        return answers.decodeAll(read("/rows", query).path("rows"));
    }

    /** Deletes the rows of one key, or a range of them, from all indexes. */
    public void delete() {
        requireWholeRange("delete");
        require(hasOneKey(), "delete needs exactly one key");
        require(conditions.equals(Query.EMPTY), "delete takes no condition: select rows with start and end");
        table.client.servers.call(Request.atMostOnce("DELETE", table.path + "/rows?" + query(false).text(), null));
    }

    /** {@link #first} without waiting. */
    public CompletableFuture<Optional<R>> firstAsync() {
        return table.client.background.supply(this::first);
    }

    /** {@link #list} without waiting. */
    public CompletableFuture<List<R>> listAsync() {
        return table.client.background.supply(this::list);
    }

    /** {@link #page} without waiting. */
    public CompletableFuture<Page<R>> pageAsync(int size, String token) {
        return table.client.background.supply(() -> page(size, token));
    }

    /** {@link #count} without waiting. */
    public CompletableFuture<Long> countAsync() {
        return table.client.background.supply(this::count);
    }

    /** {@link #aggregate} without waiting. */
    public <A extends Record> CompletableFuture<List<A>> aggregateAsync(Aggregates aggregates, Class<A> answerClass) {
        return table.client.background.supply(() -> aggregate(aggregates, answerClass));
    }

    /** {@link #delete} without waiting. */
    public CompletableFuture<Void> deleteAsync() {
        return table.client.background.run(this::delete);
    }

    private Page<R> fetch(long size, String token) {
        if (hasNoKey()) {
            return new Page<>(List.of(), Optional.empty());
        }
        Query query = query(false).with("limit", size).with("page", token)
                .with("oldest_first", oldestFirst ? "true" : null)
                .with("newest", newest ? "true" : null);
        JsonNode answer = read("/rows", query);
        List<R> rows = table.rowType.decodeAll(answer.path("rows"));
        return new Page<>(rows, Optional.ofNullable(answer.path("next").textValue()));
    }

    private JsonNode read(String call, Query query) {
        return table.client.servers.call(Request.read(table.path + call + "?" + query.text()));
    }

    private Query query(boolean aggregates) {
        Query query = keys == null ? Query.EMPTY.with("index", index) : table.keyQuery(index, keys, aggregates);
        return query.with("start", table.bound(index, start)).with("end", table.bound(index, end)).and(conditions);
    }

    /** Such a selection is never sent: to a server, a request without keys means the whole table. */
    private boolean hasNoKey() {
        return keys != null && keys.isEmpty();
    }

    private boolean hasOneKey() {
        return keys != null && keys.size() == 1;
    }

    private void requireWholeRange(String call) {
        require(limit == UNLIMITED && !newest, call + " is about all rows of a range: leave out limit and newest");
    }

    private static Instant inRange(Instant time) {
        Type.millis(time); // throws if the time does not fit
        return time;
    }

    private static void require(boolean holds, String otherwise) {
        if (!holds) {
            throw new IllegalArgumentException(otherwise);
        }
    }

    private Selection<R> changed(Consumer<Selection<R>> change) {
        Selection<R> copy = new Selection<>(table, keys);
        copy.index = index;
        copy.start = start;
        copy.end = end;
        copy.conditions = conditions;
        copy.oldestFirst = oldestFirst;
        copy.newest = newest;
        copy.limit = limit;
        change.accept(copy);
        return copy;
    }

    private final class Rows extends Spliterators.AbstractSpliterator<R> {
        private Iterator<R> rows = Collections.emptyIterator();
        private String token;
        private long left = limit;

        Rows() {
            super(Long.MAX_VALUE, ORDERED | NONNULL);
        }

        @Override
        public boolean tryAdvance(Consumer<? super R> action) {
            while (!rows.hasNext()) {
                if (left <= 0) {
                    return false;
                }
                Page<R> page = fetch(Math.min(left, PAGE), token);
                rows = page.rows().iterator();
                token = page.next().orElse(null);
                left = token == null ? 0 : left - page.rows().size();
            }
            action.accept(rows.next());
            return true;
        }
    }
}
