package stela;

import java.util.ArrayList;
import java.util.Collections;
import java.util.List;
import java.util.Objects;
import java.util.Set;
import java.util.regex.Pattern;
import java.util.stream.Collectors;

/**
 * Encodes keys as URL parameters. The HTTP API has two forms, and neither can express every key. One parameter per
 * column is preferred, because the server then applies the escaping that the index uses. The fallback is the {@code
 * key} parameter with the encoded key.
 */
final class KeyQuery {
    /** The parameters of aggregate queries. A server may reject a column with one of these names as ambiguous. */
    private static final Pattern AGGREGATE_PARAMETER = Pattern.compile(
            "every|window|zone|by|where|fill|count|sum|avg|min|max|first|last|distinct|median|p[0-9._]+");

    private KeyQuery() {}

    static QueryString of(Schema schema, Schema.Index index, List<?> keys, boolean aggregates) {
        List<String> columns = index.columns().isEmpty() ? List.of("key") : index.columns();
        List<List<String>> keyStrings = keys.stream().map(key -> keyStrings(schema, columns, key)).distinct().toList();
        boolean byColumns = isIdentifiedByColumns(schema, index)
                && (keyStrings.size() == 1 || columns.size() == 1)
                && keyStrings.stream().noneMatch(key -> key.contains("null"))
                && !(aggregates && columns.stream().anyMatch(AGGREGATE_PARAMETER.asMatchPredicate()));
        QueryString query = byColumns || index.columns().isEmpty()
                ? QueryString.EMPTY
                : QueryString.EMPTY.with("index", index.name());
        for (List<String> key : keyStrings) {
            if (byColumns) {
                for (int i = 0; i < columns.size(); i++) {
                    query = query.withColumn(columns.get(i), Objects.requireNonNullElse(key.get(i), "null"));
                }
            } else if (columns.size() == 1) {
                query = query.with("key", singleColumnKey(key.get(0), schema.columns().get(columns.get(0))));
            } else {
                query = query.with("key", key.stream().map(KeyQuery::escape).collect(Collectors.joining("|")));
            }
        }
        return query;
    }

    /**
     * Returns whether column names identify this index. A server picks the first index with the same set of columns.
     */
    private static boolean isIdentifiedByColumns(Schema schema, Schema.Index index) {
        Set<String> columns = Set.copyOf(index.columns());
        return !columns.isEmpty() && schema.indexes().stream()
                .takeWhile(earlier -> !earlier.equals(index))
                .noneMatch(earlier -> Set.copyOf(earlier.columns()).equals(columns));
    }

    private static List<String> keyStrings(Schema schema, List<String> columns, Object key) {
        List<Object> values = key instanceof Key composite ? composite.values() : Collections.singletonList(key);
        if (values.size() != columns.size()) {
            throw new IllegalArgumentException(
                    "a key must have one value per column of its index: Key.of(" + String.join(", ", columns) + ")");
        }
        List<String> keyStrings = new ArrayList<>();
        for (String column : columns) {
            Object value = values.get(keyStrings.size());
            keyStrings.add(value == null ? null : keyString(value, column, schema.columns().get(column)));
        }
        return keyStrings;
    }

    private static String keyString(Object value, String column, Type type) {
        Type actual = Type.of(value.getClass(), "the key");
        Type expected = type == Type.BYTES ? Type.STRING : type;
        if (!actual.canRepresent(expected) && !(actual.isInteger() && expected.isInteger())) {
            throw new IllegalArgumentException("column %s of the key takes %s, not %s"
                    .formatted(column, expected.javaType.getSimpleName(), actual.javaType.getSimpleName()));
        }
        return actual.encode(value).asText();
    }

    private static String singleColumnKey(String keyString, Type type) {
        if (keyString == null && (type == Type.STRING || type == Type.BYTES)) {
            throw new IllegalArgumentException(
                    "this request cannot express a null key: use all().where(\"COLUMN is null\")");
        }
        return keyString == null ? "-" : keyString;
    }

    private static String escape(String keyString) {
        if (keyString == null) {
            return "-";
        }
        return keyString.equals("-") ? "\\-" : keyString.replace("\\", "\\\\").replace("|", "\\|");
    }
}
