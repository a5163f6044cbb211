package stela;

import com.fasterxml.jackson.databind.JsonNode;
import com.fasterxml.jackson.databind.node.JsonNodeFactory;
import java.nio.charset.StandardCharsets;
import java.time.Instant;
import java.time.LocalDate;
import java.util.Base64;
import java.util.Set;

/** The column types, with their representations in Java and JSON. */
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
    private final String serverName;
    private final Class<?> primitive;

    Type(String columnType, String serverName, Class<?> javaType, Class<?> primitive) {
        this.columnType = columnType;
        this.serverName = serverName;
        this.javaType = javaType;
        this.primitive = primitive;
    }

    /** Returns the type for a Java class. {@code subject} describes the value in the error message. */
    static Type of(Class<?> javaClass, String subject) {
        for (Type type : values()) {
            if (javaClass == type.javaType || javaClass == type.primitive) {
                return type;
            }
        }
        throw new IllegalArgumentException(subject + " is a " + javaClass.getTypeName()
                + ": use boolean, short, int, long, float, double, String, LocalDate or Instant");
    }

    /** Returns the type that has this name in a server's table description. */
    static Type fromServerName(String name) {
        for (Type type : values()) {
            if (name.equals(type.serverName)) {
                return type;
            }
        }
        throw new StelaException(StelaException.MALFORMED, "unknown type " + name + ": upgrade this client", null);
    }

    /** Returns whether a record component of this type can represent a column of that type. */
    boolean canRepresent(Type column) {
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

    /** Returns whether {@link #decode} accepts this non-null value. */
    boolean canDecode(JsonNode value) {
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
