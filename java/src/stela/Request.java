package stela;

import com.fasterxml.jackson.databind.JsonNode;

/**
 * A call over HTTP. The body and the id may be null.
 *
 * @param repeatable whether it may be sent again although an earlier attempt may have been applied
 */
record Request(String method, String target, JsonNode body, String id, boolean repeatable) {
    static Request read(String target) {
        return new Request("GET", target, null, null, true);
    }

    /** A write that could have another effect or answer the second time. */
    static Request atMostOnce(String method, String target, JsonNode body) {
        return new Request(method, target, body, null, false);
    }

    boolean writes() {
        return !method.equals("GET");
    }
}
