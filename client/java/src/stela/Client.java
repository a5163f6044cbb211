package stela;

import com.fasterxml.jackson.databind.JsonNode;
import com.fasterxml.jackson.databind.node.JsonNodeFactory;
import java.util.ArrayList;
import java.util.List;

/** A connection to a cluster. It is thread-safe, so one client can serve a whole application. */
public final class Client implements AutoCloseable {
    final FailoverTransport servers;
    final AsyncExecutor asyncExecutor;

    Client(FailoverTransport servers, AsyncExecutor asyncExecutor) {
        this.servers = servers;
        this.asyncExecutor = asyncExecutor;
    }

    /** Connects to nameservers or tablets: {@code host:port,host:port}. One reachable server is enough. */
    public static Client connect(String servers) {
        return builder(servers).connect();
    }

    /** Returns a builder for a client with credentials, TLS or custom timeouts. See {@link #connect}. */
    public static ClientBuilder builder(String servers) {
        return new ClientBuilder(servers);
    }

    /** Lists the databases that this user may read. */
    public List<String> databases() {
        List<String> names = new ArrayList<>();
        servers.call(Request.read("/dbs")).path("dbs").forEach(name -> names.add(name.asText()));
        return names;
    }

    /** Creates a database. */
    public void createDatabase(String name) {
        servers.call(Request.atMostOnce("POST", "/dbs", JsonNodeFactory.instance.objectNode().put("name", name)));
    }

    /** Drops a database that has no tables. */
    public void dropDatabase(String name) {
        servers.call(Request.atMostOnce("DELETE", "/dbs/" + pathSegment(name), null));
    }

    /** Creates a table and opens it. */
    public <R extends Record> Table<R> createTable(NewTable<R> table) {
        servers.call(Request.write("POST", tablesPath(table.database), table.json, table.json.has("exist_ok")));
        return open(table.database, table.name, table.rows);
    }

    /** Opens a table that does not belong to a database. */
    public <R extends Record> Table<R> table(String name, Class<R> rowClass) {
        return table("", name, rowClass);
    }

    /** Opens a table, and checks that it has a column of the right type for each component of the record. */
    public <R extends Record> Table<R> table(String database, String name, Class<R> rowClass) {
        return open(database, name, new RowType<>(rowClass));
    }

    /**
     * Checks a feature definition, which is JSON, against the tables of a database. Pass an empty string for tables that
     * do not belong to a database.
     */
    public <E extends Record, F extends Record> Features<E, F> features(
            String database, String definition, Class<E> entityClass, Class<F> resultClass) {
        String path = database.isEmpty() ? "/features" : "/dbs/" + pathSegment(database) + "/features";
        Features<E, F> features = new Features<>(this, path, definition, entityClass, resultClass);
        features.getAll(List.of());
        return features;
    }

    /** Drops a table that does not belong to a database. */
    public void dropTable(String name) {
        dropTable("", name);
    }

    /** Drops a table with all its rows. */
    public void dropTable(String database, String name) {
        servers.call(Request.atMostOnce("DELETE", tablePath(database, name), null));
    }

    /** Waits for pending asynchronous calls, then closes the client and its tables. */
    @Override
    public void close() {
        asyncExecutor.close();
        servers.close();
    }

    private <R extends Record> Table<R> open(String database, String name, RowType<R> rows) {
        Schema schema = schema(database, name);
        schema.check(rows);
        return new Table<>(this, database, schema, rows);
    }

    /** Fetches a schema from the table list, because the single-table route may be stale by up to a second. */
    Schema schema(String database, String name) {
        for (JsonNode table : servers.call(Request.read(tablesPath(database))).path("tables")) {
            if (table.path("name").asText().equals(name) && table.path("db").asText().equals(database)) {
                return Schema.parse(table);
            }
        }
        String scope = database.isEmpty() ? "outside of databases" : "in database " + database;
        throw new StelaException(StelaException.TABLE_NOT_FOUND, "table '" + name + "' not found " + scope, null);
    }

    static String tablePath(String database, String name) {
        return tablesPath(database) + "/" + pathSegment(name);
    }

    private static String tablesPath(String database) {
        return database.isEmpty() ? "/tables" : "/dbs/" + pathSegment(database) + "/tables";
    }

    private static String pathSegment(String name) {
        if (name.isEmpty()) {
            throw new IllegalArgumentException("a database or table name must not be empty");
        }
        return QueryString.encode(name);
    }
}
