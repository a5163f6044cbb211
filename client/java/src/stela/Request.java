package stela;

import com.fasterxml.jackson.databind.JsonNode;
import java.util.UUID;

/**
 * A call over HTTP. The body may be null. Every write has an id, which is sent as {@code Idempotency-Key}.
 *
 * @param repeatable whether it may be sent again although an earlier attempt may have been applied
 */
record Request(String method, String target, JsonNode body, String id, boolean repeatable) {
    static Request read(String target) {
        return new Request("GET", target, null, null, true);
    }

    static Request write(String method, String target, JsonNode body, boolean repeatable) {
        return new Request(method, target, body, UUID.randomUUID().toString(), repeatable);
    }

    /**
     * A write that the client does not retry after an unknown outcome, because servers before format level 4 ignore its
     * id. The id protects it from the retries of a proxy.
     */
    static Request atMostOnce(String method, String target, JsonNode body) {
        return write(method, target, body, false);
    }

    boolean writes() {
        return !method.equals("GET");
    }
}
