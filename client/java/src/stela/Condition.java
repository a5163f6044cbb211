package stela;

import java.time.Instant;
import java.util.Arrays;
import java.util.Iterator;
import java.util.regex.Matcher;
import java.util.regex.Pattern;

/** Puts values in the place of the question marks of a condition. */
final class Condition {
    private static final Pattern QUOTED_OR_MARK = Pattern.compile("'[^']*'|\"[^\"]*\"|\\?");

    private Condition() {}

    static String bind(String condition, Object... values) {
        long marks = QUOTED_OR_MARK.matcher(condition).results().filter(found -> found.group().equals("?")).count();
        if (marks != values.length) {
            throw new IllegalArgumentException("give one value for each ? in: " + condition);
        }
        Iterator<Object> rest = Arrays.asList(values).iterator();
        return QUOTED_OR_MARK.matcher(condition).replaceAll(
                found -> Matcher.quoteReplacement(found.group().equals("?") ? literal(rest.next()) : found.group()));
    }

    /** In quotes, a value of any type is read as its column requires. */
    private static String literal(Object value) {
        if (value == null) {
            throw new IllegalArgumentException("nothing compares with null: write 'COLUMN is null'");
        }
        String text = switch (Type.of(value.getClass(), "a value of the condition")) {
            case BYTES -> throw new IllegalArgumentException("a condition takes no bytes: give a String");
            case TIMESTAMP -> Instant.ofEpochMilli(Type.millis((Instant) value)).toString();
            default -> value.toString();
        };
        return "'" + text.replace("'", "''") + "'";
    }
}
