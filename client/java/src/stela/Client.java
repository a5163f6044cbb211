package stela;

import com.fasterxml.jackson.databind.JsonNode;
import com.fasterxml.jackson.databind.node.JsonNodeFactory;
import java.util.ArrayList;
import java.util.List;

/** A connection to a cluster. All threads of a program can share one. */
public final class Client implements AutoCloseable {
    final Servers servers;
    final Background background;

    Client(Servers servers, Background background) {
        this.servers = servers;
        this.background = background;
    }

    /** Connects to nameservers or tablets: {@code host:port,host:port}. One that answers is enough. */
    public static Client connect(String servers) {
        return builder(servers).connect();
    }

    /** The same as {@link #connect}, with a login, TLS or other timeouts. */
    public static ClientBuilder builder(String servers) {
        return new ClientBuilder(servers);
    }

    /** The databases that this user may read. */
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
        servers.call(Request.atMostOnce("DELETE", "/dbs/" + segment(name), null));
    }

    /** Creates a table and opens it. */
    public <R extends Record> Table<R> createTable(NewTable<R> table) {
        servers.call(Request.write("POST", tablesPath(table.database), table.json, table.json.has("exist_ok")));
        return open(table.database, table.name, table.rows);
    }

    /** Opens a table that is in no database. */
    public <R extends Record> Table<R> table(String name, Class<R> rowClass) {
        return table("", name, rowClass);
    }

    /** Opens a table, and checks that it has a column of the right type for each component of the record. */
    public <R extends Record> Table<R> table(String database, String name, Class<R> rowClass) {
        return open(database, name, new RowType<>(rowClass));
    }

    /** Drops a table that is in no database. */
    public void dropTable(String name) {
        dropTable("", name);
    }

    /** Drops a table with all its rows. */
    public void dropTable(String database, String name) {
        servers.call(Request.atMostOnce("DELETE", tablePath(database, name), null));
    }

    /** Waits for the asynchronous calls that were started, and ends the use of the client and its tables. */
    @Override
    public void close() {
        background.close();
        servers.close();
    }

    private <R extends Record> Table<R> open(String database, String name, RowType<R> rows) {
        Schema schema = schema(database, name);
        schema.check(rows);
        return new Table<>(this, database, schema, rows);
    }

    /** Asks for the list of tables, since a server describes a single one from a cache that may be a second old. */
    Schema schema(String database, String name) {
        for (JsonNode table : servers.call(Request.read(tablesPath(database))).path("tables")) {
            if (table.path("name").asText().equals(name) && table.path("db").asText().equals(database)) {
                return Schema.parse(table);
            }
        }
        String place = database.isEmpty() ? "outside of databases" : "in database " + database;
        throw new StelaException(StelaException.TABLE_NOT_FOUND, "there is no table '" + name + "' " + place, null);
    }

    static String tablePath(String database, String name) {
        return tablesPath(database) + "/" + segment(name);
    }

    private static String tablesPath(String database) {
        return database.isEmpty() ? "/tables" : "/dbs/" + segment(database) + "/tables";
    }

    private static String segment(String name) {
        if (name.isEmpty()) {
            throw new IllegalArgumentException("a name may not be empty");
        }
        return Query.encode(name);
    }
}
