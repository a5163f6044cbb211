package stela;

import com.fasterxml.jackson.databind.JsonNode;
import java.util.UUID;

/**
 * An HTTP request. The body may be null. Every write has an ID, which is sent as {@code Idempotency-Key}.
 *
 * @param idempotent whether it is safe to retry after an attempt that may have been applied
 */
record Request(String method, String target, JsonNode body, String id, boolean idempotent) {
    static Request read(String target) {
        return new Request("GET", target, null, null, true);
    }

    /** Creates a read that has a body. */
    static Request query(String target, JsonNode body) {
        return new Request("POST", target, body, null, true);
    }

    static Request write(String method, String target, JsonNode body, boolean idempotent) {
        return new Request(method, target, body, UUID.randomUUID().toString(), idempotent);
    }

    /**
     * Creates a write that the client does not retry after an unknown outcome, because servers before format level 4
     * ignore its ID. The ID still protects the write from retries by a proxy.
     */
    static Request atMostOnce(String method, String target, JsonNode body) {
        return write(method, target, body, false);
    }

    boolean isWrite() {
        return id != null;
    }
}
