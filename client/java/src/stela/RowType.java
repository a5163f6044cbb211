package stela;

import com.fasterxml.jackson.databind.JsonNode;
import com.fasterxml.jackson.databind.node.JsonNodeFactory;
import com.fasterxml.jackson.databind.node.ObjectNode;
import java.lang.reflect.Constructor;
import java.lang.reflect.Method;
import java.lang.reflect.RecordComponent;
import java.util.ArrayList;
import java.util.Arrays;
import java.util.Collections;
import java.util.List;
import java.util.Objects;

/** Converts records of one class to and from JSON. */
final class RowType<R extends Record> {
    record Field(String column, Type type, boolean required, Method accessor) {}

    final List<Field> fields = new ArrayList<>();
    final String name;
    private final Constructor<R> constructor;

    RowType(Class<R> rowClass) {
        name = rowClass.getSimpleName();
        RecordComponent[] components = rowClass.getRecordComponents();
        for (RecordComponent component : components) {
            Column renamed = component.getAnnotation(Column.class);
            String column = renamed == null ? component.getName() : renamed.value();
            if (has(column)) {
                throw new IllegalArgumentException(name + " has two components for the column " + column);
            }
            Type type = Type.of(component.getType(), name + "." + component.getName());
            Method accessor = component.getAccessor();
            accessor.setAccessible(true);
            fields.add(new Field(column, type, component.getType().isPrimitive(), accessor));
        }
        try {
            constructor = rowClass.getDeclaredConstructor(
                    Arrays.stream(components).map(RecordComponent::getType).toArray(Class<?>[]::new));
        } catch (NoSuchMethodException e) {
            throw unwrap(e);
        }
        constructor.setAccessible(true);
    }

    boolean has(String column) {
        return fields.stream().anyMatch(field -> field.column.equals(column));
    }

    ObjectNode encode(R row) {
        Objects.requireNonNull(row, "a row must not be null");
        ObjectNode json = JsonNodeFactory.instance.objectNode();
        try {
            for (Field field : fields) {
                json.set(field.column, field.type.encode(field.accessor.invoke(row)));
            }
        } catch (ReflectiveOperationException e) {
            throw unwrap(e);
        }
        return json;
    }

    List<R> decodeAll(JsonNode rows) {
        List<R> decoded = new ArrayList<>(rows.size());
        try {
            for (JsonNode row : rows) {
                decoded.add(constructor.newInstance(fields.stream().map(field -> value(field, row)).toArray()));
            }
        } catch (ReflectiveOperationException e) {
            throw unwrap(e);
        }
        return Collections.unmodifiableList(decoded);
    }

    private Object value(Field field, JsonNode row) {
        JsonNode value = row.get(field.column);
        if (value == null) {
            List<String> names = new ArrayList<>();
            row.fieldNames().forEachRemaining(names::add);
            throw mismatch(field, "is not in the answer, which has " + String.join(", ", names));
        }
        if (value.isNull()) {
            if (field.required) {
                throw mismatch(field, "is null: declare it as " + field.type.javaType.getSimpleName());
            }
            return null;
        }
        if (!field.type.canDecode(value)) {
            throw mismatch(field, value.isObject()
                    ? "is not text: declare it as byte[]"
                    : "has a value that does not fit " + field.type.javaType.getSimpleName() + ": change its type");
        }
        return field.type.decode(value);
    }

    private IllegalArgumentException mismatch(Field field, String reason) {
        return new IllegalArgumentException(name + "." + field.accessor.getName() + " " + reason);
    }

    /** Unwraps a reflection error, so that exceptions from the record's own code reach the caller unchanged. */
    private RuntimeException unwrap(ReflectiveOperationException e) {
        return e.getCause() instanceof RuntimeException thrown
                ? thrown
                : new IllegalArgumentException(name + " cannot be used as a row", e);
    }
}
