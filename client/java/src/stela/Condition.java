package stela;

import java.time.Instant;
import java.util.Arrays;
import java.util.Iterator;
import java.util.regex.Matcher;
import java.util.regex.Pattern;

/** Binds values to the {@code ?} placeholders of a filter. */
final class Condition {
    private static final Pattern QUOTED_OR_PLACEHOLDER = Pattern.compile("'[^']*'|\"[^\"]*\"|\\?");

    private Condition() {}

    static String bind(String condition, Object... values) {
        long placeholders = QUOTED_OR_PLACEHOLDER.matcher(condition).results()
                .filter(match -> match.group().equals("?")).count();
        if (placeholders != values.length) {
            throw new IllegalArgumentException("pass one value for each ? in: " + condition);
        }
        Iterator<Object> remaining = Arrays.asList(values).iterator();
        return QUOTED_OR_PLACEHOLDER.matcher(condition).replaceAll(match ->
                Matcher.quoteReplacement(match.group().equals("?") ? literal(remaining.next()) : match.group()));
    }

    /** Quotes a value. The server converts a quoted literal to the type of its column. */
    private static String literal(Object value) {
        if (value == null) {
            throw new IllegalArgumentException("cannot compare with null: write 'COLUMN is null'");
        }
        String text = switch (Type.of(value.getClass(), "a filter value")) {
            case BYTES -> throw new IllegalArgumentException("a filter value must not be byte[]: pass a String");
            case TIMESTAMP -> Instant.ofEpochMilli(Type.millis((Instant) value)).toString();
            default -> value.toString();
        };
        return "'" + text.replace("'", "''") + "'";
    }
}
