import java.sql.Connection;
import java.sql.Date;
import java.sql.DriverManager;
import java.sql.SQLException;
import java.sql.Timestamp;
import java.time.Instant;

/** Queries stela-sql with pgJDBC, and prints what test_clients.py checks. Takes a URL, a user and a password. */
public class JdbcClient {
    public static void main(String[] args) throws SQLException {
        try (var connection = DriverManager.getConnection(args[0], args[1], args[2])) {
            lookUp(connection);
            fetchInSteps(connection);
            printError(connection, "delete from readings", 0);
            printError(connection, "select max(value % 7) from range(1, 1000000000000)", 1);
            System.out.println("valid " + connection.isValid(60));
        }
    }

    /** After five executions, the driver switches to a named statement and binary values. */
    static void lookUp(Connection connection) throws SQLException {
        var sql = "select at, celsius from readings where sensor = ? and at >= ? order by at limit ?";
        try (var statement = connection.prepareStatement(sql)) {
            for (int second = 0; second < 9; second++) {
                // The microsecond excludes the row of this second, although the column has only milliseconds.
                var start = Instant.parse("2026-01-15T00:00:00.000001Z").plusSeconds(second);
                statement.setString(1, "roof");
                statement.setTimestamp(2, Timestamp.from(start));
                statement.setInt(3, 1);

                var rows = statement.executeQuery();
                while (rows.next()) {
                    System.out.println(rows.getTimestamp("at").toInstant() + " " + rows.getObject("celsius"));
                }
            }
        }
    }

    /** Within a transaction, a fetch size makes the driver suspend its portal. */
    static void fetchInSteps(Connection connection) throws SQLException {
        connection.setAutoCommit(false);
        try (var statement = connection.prepareStatement("select * from readings where at >= ?")) {
            statement.setDate(1, Date.valueOf("2026-01-15"));
            statement.setFetchSize(3);

            var rows = statement.executeQuery();
            int count = 0;
            while (rows.next()) {
                count++;
            }
            System.out.println("fetched " + count);
        }
        connection.setAutoCommit(true);
    }

    static void printError(Connection connection, String sql, int timeoutSeconds) {
        try (var statement = connection.createStatement()) {
            statement.setQueryTimeout(timeoutSeconds);
            statement.execute(sql);
        } catch (SQLException error) {
            System.out.println("error " + error.getSQLState());
        }
    }
}
