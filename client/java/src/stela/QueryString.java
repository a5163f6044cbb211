package stela;

import java.net.URLEncoder;
import java.nio.charset.StandardCharsets;

/** The immutable query string of a URL. */
record QueryString(String text) {
    static final QueryString EMPTY = new QueryString("");

    /** Adds a parameter unless its value is null. A leading slash distinguishes it from a column of the same name. */
    QueryString with(String parameter, Object value) {
        return value == null ? this : withColumn("/" + parameter, value.toString());
    }

    QueryString withColumn(String name, String value) {
        return and(new QueryString(encode(name) + "=" + encode(value)));
    }

    QueryString and(QueryString other) {
        return new QueryString(text.isEmpty() || other.text.isEmpty() ? text + other.text : text + "&" + other.text);
    }

    /** Percent-encodes a path segment, or a name or value of the query string. */
    static String encode(String part) {
        // URLEncoder would replace an unpaired surrogate with a question mark, and so select a different key.
        if (!StandardCharsets.UTF_8.newEncoder().canEncode(part)) {
            throw new IllegalArgumentException("a string has an unpaired surrogate: pass valid Unicode");
        }
        return URLEncoder.encode(part, StandardCharsets.UTF_8).replace("+", "%20");
    }
}
