package stela;

import com.fasterxml.jackson.databind.JsonNode;
import java.util.ArrayList;
import java.util.LinkedHashMap;
import java.util.List;
import java.util.Map;
import java.util.Optional;
import java.util.TreeMap;

/** The columns and indexes of a table. */
record Schema(String table, Map<String, Type> columns, List<Index> indexes) {
    static final String TIME = "time";

    /** The index of a table without columns has none, either. */
    record Index(String name, List<String> columns, boolean hasTimeColumn) {}

    static Schema withoutColumns(String table) {
        Map<String, Type> fields = new TreeMap<>(Map.of("key", Type.BYTES, "value", Type.BYTES));
        return new Schema(table, fields, List.of(new Index("key", List.of(), false)));
    }

    static Schema parse(JsonNode table) {
        Map<String, Type> columns = new LinkedHashMap<>();
        for (String list : List.of("column_desc", "added_column_desc")) {
            for (JsonNode column : table.path(list)) {
                columns.put(column.path("name").asText(), Type.described(column.path("data_type").asText()));
            }
        }
        if (columns.isEmpty()) {
            return withoutColumns(table.path("name").asText());
        }
        List<Index> indexes = new ArrayList<>();
        for (JsonNode index : table.path("column_key")) {
            List<String> names = new ArrayList<>();
            index.path("col_name").forEach(name -> names.add(name.asText()));
            indexes.add(new Index(index.path("index_name").asText(), names, index.has("ts_name")));
        }
        return new Schema(table.path("name").asText(), columns, indexes);
    }

    /** Whether rows have the field {@code time} beside their columns. */
    boolean hasTimeField() {
        return !columns.containsKey(TIME) && !indexes.stream().allMatch(Index::hasTimeColumn);
    }

    /** The index with a name; null stands for the first one. */
    Optional<Index> index(String name) {
        return indexes.stream().filter(index -> name == null || index.name.equals(name)).findFirst();
    }

    /** Refuses records that are not rows of this table. */
    void check(RowType<?> rows) {
        for (RowType.Field field : rows.fields) {
            String name = field.column();
            Type type = name.equals(TIME) && hasTimeField() ? Type.TIMESTAMP : columns.get(name);
            if (type == null) {
                throw new IllegalArgumentException(
                        "table %s has no column '%s': it has %s; name one of them with @Column"
                        .formatted(table, name, String.join(", ", columns.keySet())));
            }
            if (!field.type().fits(type)) {
                throw new IllegalArgumentException("column %s of table %s has the type %s: declare it as %s in %s"
                        .formatted(name, table, type.columnType, type.javaType.getSimpleName(), rows.name));
            }
        }
    }
}
