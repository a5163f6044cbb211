import java.sql.Connection;
import java.sql.DatabaseMetaData;
import java.sql.DriverManager;
import java.sql.ResultSet;
import java.sql.SQLException;
import java.util.StringJoiner;

/** Prints what pgJDBC reports about the database at a URL, for test_catalog.py. */
public class Metadata {
    public static void main(String[] arguments) throws SQLException {
        try (Connection connection = DriverManager.getConnection(arguments[0])) {
            DatabaseMetaData metadata = connection.getMetaData();
            print("schemas", metadata.getSchemas(), "TABLE_SCHEM");
            print("tables", metadata.getTables(null, "public", "%", new String[] {"TABLE"}), "TABLE_NAME");
            print("columns", metadata.getColumns(null, "public", "orders", "%"), "COLUMN_NAME", "TYPE_NAME");
            print("indexes", metadata.getIndexInfo(null, "public", "orders", false, true),
                    "ORDINAL_POSITION", "COLUMN_NAME", "ASC_OR_DESC");
            print("primary keys", metadata.getPrimaryKeys(null, "public", "orders"), "PK_NAME");
            print("foreign keys", metadata.getImportedKeys(null, "public", "orders"), "FK_NAME");
            print("functions", metadata.getFunctions(null, "public", "%"), "FUNCTION_NAME");
            print("types", metadata.getTypeInfo(), "TYPE_NAME");
            System.out.println("keywords=" + metadata.getSQLKeywords());
        }
    }

    private static void print(String label, ResultSet result, String... columns) throws SQLException {
        StringJoiner rows = new StringJoiner(" ");
        while (result.next()) {
            StringJoiner values = new StringJoiner(":");
            for (String column : columns) {
                values.add(result.getString(column));
            }
            rows.merge(values);
        }
        System.out.println(label + "=" + rows);
    }
}
