package stela;

import java.net.URLEncoder;
import java.nio.charset.StandardCharsets;

/** The query of a URL. It is immutable. */
record Query(String text) {
    static final Query EMPTY = new Query("");

    /** Adds a parameter unless its value is null. The slash tells it from a column with the same name. */
    Query with(String parameter, Object value) {
        return value == null ? this : withColumn("/" + parameter, value.toString());
    }

    Query withColumn(String name, String value) {
        return and(new Query(encode(name) + "=" + encode(value)));
    }

    Query and(Query other) {
        return new Query(text.isEmpty() || other.text.isEmpty() ? text + other.text : text + "&" + other.text);
    }

    /** Encodes a part of a path or of a query. */
    static String encode(String part) {
        // URLEncoder would write a question mark, which is another key.
        if (!StandardCharsets.UTF_8.newEncoder().canEncode(part)) {
            throw new IllegalArgumentException("a text has half of a surrogate pair: give valid Unicode");
        }
        return URLEncoder.encode(part, StandardCharsets.UTF_8).replace("+", "%20");
    }
}
