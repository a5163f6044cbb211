package stela;

import com.fasterxml.jackson.databind.JsonNode;
import java.math.BigDecimal;
import java.math.RoundingMode;
import java.time.Instant;
import java.util.ArrayList;
import java.util.LinkedHashMap;
import java.util.List;
import java.util.Map;
import java.util.Optional;
import java.util.TreeMap;

/** The columns and indexes of a table. */
record Schema(String table, Map<String, Type> columns, List<Index> indexes) {
    static final String TIME = "time";

    /** An index. {@code columns} is empty in a key-value table. The time column and its unit may be null. */
    record Index(String name, List<String> columns, String timeColumn, String timeUnit) {
        boolean hasTimeColumn() {
            return timeColumn != null;
        }
    }

    static Schema withoutColumns(String table) {
        Map<String, Type> fields = new TreeMap<>(Map.of("key", Type.BYTES, "value", Type.BYTES));
        return new Schema(table, fields, List.of(new Index("key", List.of(), null, null)));
    }

    static Schema parse(JsonNode table) {
        Map<String, Type> columns = new LinkedHashMap<>();
        for (String list : List.of("column_desc", "added_column_desc")) {
            for (JsonNode column : table.path(list)) {
                columns.put(column.path("name").asText(), Type.fromServerName(column.path("data_type").asText()));
            }
        }
        if (columns.isEmpty()) {
            return withoutColumns(table.path("name").asText());
        }
        List<Index> indexes = new ArrayList<>();
        for (JsonNode index : table.path("column_key")) {
            List<String> names = new ArrayList<>();
            index.path("col_name").forEach(name -> names.add(name.asText()));
            indexes.add(new Index(index.path("index_name").asText(), names,
                    index.path("ts_name").textValue(), index.path("time_unit").textValue()));
        }
        return new Schema(table.path("name").asText(), columns, indexes);
    }

    /** Returns whether rows have the field {@code time} in addition to their columns. */
    boolean hasTimeField() {
        return !columns.containsKey(TIME) && !indexes.stream().allMatch(Index::hasTimeColumn);
    }

    /** Finds an index by name. Null selects the first index. */
    Optional<Index> index(String name) {
        return indexes.stream().filter(index -> name == null || index.name.equals(name)).findFirst();
    }

    /** Formats an instant as an inclusive start or an exclusive end in the unit of an index. */
    String bound(Index index, Instant time) {
        long millis = Type.millis(time);
        if (index.timeUnit == null) {
            // The suffix makes the server check that the stored times can be in ms.
            boolean isBigint = index.hasTimeColumn() && columns.get(index.timeColumn) == Type.BIGINT;
            return millis + (isBigint ? "ms" : "");
        }
        if (index.timeUnit.equals("ms")) {
            return Long.toString(millis);
        }
        BigDecimal seconds = BigDecimal.valueOf(time.getEpochSecond()).add(BigDecimal.valueOf(time.getNano(), 9));
        BigDecimal count = seconds.movePointRight(Map.of("s", 0, "us", 6, "ns", 9).get(index.timeUnit));
        return count.setScale(0, RoundingMode.CEILING).min(BigDecimal.valueOf(Long.MAX_VALUE)).toPlainString();
    }

    /** Checks that every component of a record matches a column of this table. */
    void check(RowType<?> rows) {
        for (RowType.Field field : rows.fields) {
            String name = field.column();
            Type type = name.equals(TIME) && hasTimeField() ? Type.TIMESTAMP : columns.get(name);
            if (type == null) {
                throw new IllegalArgumentException(
                        "table %s has no column '%s': it has %s; name one of them with @Column"
                        .formatted(table, name, String.join(", ", columns.keySet())));
            }
            if (!field.type().canRepresent(type)) {
                throw new IllegalArgumentException("column %s of table %s has the type %s: declare it as %s in %s"
                        .formatted(name, table, type.columnType, type.javaType.getSimpleName(), rows.name));
            }
        }
    }
}
