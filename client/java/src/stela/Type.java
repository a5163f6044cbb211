package stela;

import com.fasterxml.jackson.databind.JsonNode;
import com.fasterxml.jackson.databind.node.JsonNodeFactory;
import java.nio.charset.StandardCharsets;
import java.time.Instant;
import java.time.LocalDate;
import java.util.Base64;
import java.util.Set;

/** The types of columns, with their values in Java and in JSON. */
enum Type {
    BOOL("bool", "kBool", Boolean.class, boolean.class),
    SMALLINT("smallint", "kSmallInt", Short.class, short.class),
    INT("int", "kInt", Integer.class, int.class),
    BIGINT("bigint", "kBigInt", Long.class, long.class),
    FLOAT("float", "kFloat", Float.class, float.class),
    DOUBLE("double", "kDouble", Double.class, double.class),
    STRING("string", "kVarchar", String.class, null),
    DATE("date", "kDate", LocalDate.class, null),
    TIMESTAMP("timestamp", "kTimestamp", Instant.class, null),
    /** The key and the value of a table without columns. */
    BYTES("bytes", null, byte[].class, null);

    private static final JsonNodeFactory JSON = JsonNodeFactory.instance;
    private static final Set<String> NOT_FINITE = Set.of("NaN", "Infinity", "-Infinity");

    final String columnType;
    final Class<?> javaType;
    private final String describedAs;
    private final Class<?> primitive;

    Type(String columnType, String describedAs, Class<?> javaType, Class<?> primitive) {
        this.columnType = columnType;
        this.describedAs = describedAs;
        this.javaType = javaType;
        this.primitive = primitive;
    }

    /** The type for a class. The subject names its use in the error. */
    static Type of(Class<?> given, String subject) {
        for (Type type : values()) {
            if (given == type.javaType || given == type.primitive) {
                return type;
            }
        }
        throw new IllegalArgumentException(subject + " is a " + given.getTypeName()
                + ": use boolean, short, int, long, float, double, String, LocalDate or Instant");
    }

    /** The type with this name in a server's description of a table. */
    static Type described(String name) {
        for (Type type : values()) {
            if (name.equals(type.describedAs)) {
                return type;
            }
        }
        throw new StelaException(StelaException.MALFORMED, "unknown type " + name + ": upgrade this client", null);
    }

    /** Whether a component of this type can stand for a column. */
    boolean fits(Type column) {
        return this == column || this == BIGINT && column == TIMESTAMP || this == STRING && column == BYTES;
    }

    boolean isInteger() {
        return this == SMALLINT || this == INT || this == BIGINT;
    }

    static long millis(Instant time) {
        try {
            return time.toEpochMilli();
        } catch (ArithmeticException e) {
            throw new IllegalArgumentException(time + " does not fit into 64 bits as ms since 1970", e);
        }
    }

    JsonNode encode(Object value) {
        if (value == null) {
            return JSON.nullNode();
        }
        return switch (this) {
            case BOOL -> JSON.booleanNode((Boolean) value);
            case SMALLINT, INT, BIGINT -> JSON.numberNode(((Number) value).longValue());
            case FLOAT, DOUBLE -> {
                double number = ((Number) value).doubleValue();
                yield Double.isFinite(number) ? JSON.numberNode(number) : JSON.textNode(value.toString());
            }
            case STRING, DATE -> JSON.textNode(value.toString());
            case TIMESTAMP -> JSON.numberNode(millis((Instant) value));
            case BYTES -> JSON.objectNode().put("base64", Base64.getEncoder().encodeToString((byte[]) value));
        };
    }

    /** Whether {@link #decode} takes this value, which is not null. */
    boolean holds(JsonNode value) {
        return switch (this) {
            case BOOL -> value.isBoolean();
            case SMALLINT -> value.isInt() && value.intValue() == value.shortValue();
            case INT -> value.isIntegralNumber() && value.canConvertToInt();
            case BIGINT, TIMESTAMP -> value.isIntegralNumber() && value.canConvertToLong();
            case FLOAT, DOUBLE -> value.isNumber() || NOT_FINITE.contains(value.asText());
            case STRING, DATE -> value.isTextual();
            case BYTES -> value.isTextual() || value.has("base64");
        };
    }

    Object decode(JsonNode value) {
        return switch (this) {
            case BOOL -> value.booleanValue();
            case SMALLINT -> value.shortValue();
            case INT -> value.intValue();
            case BIGINT -> value.longValue();
            // A cast from double would round a second time.
            case FLOAT -> Float.parseFloat(value.asText());
            case DOUBLE -> value.isNumber() ? value.doubleValue() : Double.parseDouble(value.asText());
            case STRING -> value.asText();
            case DATE -> LocalDate.parse(value.asText());
            case TIMESTAMP -> Instant.ofEpochMilli(value.longValue());
            case BYTES -> value.isTextual()
                    ? value.asText().getBytes(StandardCharsets.UTF_8)
                    : Base64.getDecoder().decode(value.get("base64").asText());
        };
    }
}
