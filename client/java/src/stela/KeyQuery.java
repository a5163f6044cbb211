package stela;

import java.util.ArrayList;
import java.util.Collections;
import java.util.List;
import java.util.Objects;
import java.util.Set;
import java.util.regex.Pattern;
import java.util.stream.Collectors;

/**
 * Writes keys into a query. HTTP has two ways, and neither can express every key. The names of the columns are
 * preferred, because the server then knows whether the index has escapes; the other way is the text of the key.
 */
final class KeyQuery {
    /** Beside aggregates, a server may refuse a column with such a name as ambiguous. */
    private static final Pattern AGGREGATE_WORD = Pattern.compile(
            "every|window|zone|by|where|fill|count|sum|avg|min|max|first|last|distinct|median|p[0-9._]+");

    private KeyQuery() {}

    static Query of(Schema schema, Schema.Index index, List<?> keys, boolean aggregates) {
        List<String> columns = index.columns().isEmpty() ? List.of("key") : index.columns();
        List<List<String>> texts = keys.stream().map(key -> texts(schema, columns, key)).distinct().toList();
        boolean byColumns = isFoundByColumns(schema, index)
                && (texts.size() == 1 || columns.size() == 1)
                && texts.stream().noneMatch(key -> key.contains("null"))
                && !(aggregates && columns.stream().anyMatch(AGGREGATE_WORD.asMatchPredicate()));
        Query query = byColumns || index.columns().isEmpty() ? Query.EMPTY : Query.EMPTY.with("index", index.name());
        for (List<String> key : texts) {
            if (byColumns) {
                for (int i = 0; i < columns.size(); i++) {
                    query = query.withColumn(columns.get(i), Objects.requireNonNullElse(key.get(i), "null"));
                }
            } else if (columns.size() == 1) {
                query = query.with("key", single(key.get(0), schema.columns().get(columns.get(0))));
            } else {
                query = query.with("key", key.stream().map(KeyQuery::escape).collect(Collectors.joining("|")));
            }
        }
        return query;
    }

    /** A server takes the first index that has the columns, in any order. */
    private static boolean isFoundByColumns(Schema schema, Schema.Index index) {
        Set<String> columns = Set.copyOf(index.columns());
        return !columns.isEmpty() && schema.indexes().stream()
                .takeWhile(earlier -> !earlier.equals(index))
                .noneMatch(earlier -> Set.copyOf(earlier.columns()).equals(columns));
    }

    private static List<String> texts(Schema schema, List<String> columns, Object key) {
        List<Object> values = key instanceof Key several ? several.values() : Collections.singletonList(key);
        if (values.size() != columns.size()) {
            throw new IllegalArgumentException(
                    "a key has one value for each column of its index: Key.of(" + String.join(", ", columns) + ")");
        }
        List<String> texts = new ArrayList<>();
        for (String column : columns) {
            Object value = values.get(texts.size());
            texts.add(value == null ? null : text(value, column, schema.columns().get(column)));
        }
        return texts;
    }

    private static String text(Object value, String column, Type type) {
        Type given = Type.of(value.getClass(), "the key");
        Type wanted = type == Type.BYTES ? Type.STRING : type;
        if (!given.fits(wanted) && !(given.isInteger() && wanted.isInteger())) {
            throw new IllegalArgumentException("column %s of the key takes %s, not %s"
                    .formatted(column, wanted.javaType.getSimpleName(), given.javaType.getSimpleName()));
        }
        return given.encode(value).asText();
    }

    private static String single(String text, Type type) {
        if (text == null && (type == Type.STRING || type == Type.BYTES)) {
            throw new IllegalArgumentException(
                    "the key null cannot be expressed in this request: use all().where(\"COLUMN is null\")");
        }
        return text == null ? "-" : text;
    }

    private static String escape(String text) {
        if (text == null) {
            return "-";
        }
        return text.equals("-") ? "\\-" : text.replace("\\", "\\\\").replace("|", "\\|");
    }
}
