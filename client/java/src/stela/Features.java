package stela;

import com.fasterxml.jackson.core.JsonProcessingException;
import com.fasterxml.jackson.databind.JsonNode;
import com.fasterxml.jackson.databind.ObjectMapper;
import com.fasterxml.jackson.databind.node.ArrayNode;
import com.fasterxml.jackson.databind.node.ObjectNode;
import java.util.ArrayList;
import java.util.Collection;
import java.util.Collections;
import java.util.List;
import java.util.concurrent.CompletableFuture;

/**
 * Computes feature windows and lookups: see {@link Client#features}.
 *
 * @param <E> an entity, with its keys, and optionally its time and the other columns of the current event
 * @param <F> the result, whose components select the fields
 */
public final class Features<E extends Record, F extends Record> {
    private static final ObjectMapper JSON = new ObjectMapper();
    private static final System.Logger LOG = System.getLogger(Features.class.getName());

    private final Client client;
    private final String path;
    private final JsonNode definition;
    private final RowType<E> entityType;
    private final RowType<F> resultType;
    private volatile List<String> warnings = List.of();

    Features(Client client, String path, String definition, Class<E> entityClass, Class<F> resultClass) {
        this.client = client;
        this.path = path;
        try {
            this.definition = JSON.readTree(definition.replaceFirst("^\uFEFF", ""));
        } catch (JsonProcessingException e) {
            throw new IllegalArgumentException("the feature definition is not JSON: " + e.getOriginalMessage(), e);
        }
        entityType = new RowType<>(entityClass);
        resultType = new RowType<>(resultClass);
    }

    /** Computes the features of an entity, as of its time or else for now. */
    public F get(E entity) {
        return getAll(Collections.singletonList(entity)).get(0);
    }

    /** Computes the features of up to 10,000 entities in one call. The results are in the same order. */
    public List<F> getAll(Collection<E> entities) {
        ObjectNode body = JSON.createObjectNode().set("definition", definition);
        ArrayNode encoded = body.putArray("entities");
        entities.forEach(entity -> encoded.add(entityType.encode(entity)));

        JsonNode response = client.servers.call(Request.query(path, body));
        updateWarnings(response.path("warnings"));
        return resultType.decodeAll(response.path("rows"));
    }

    /**
     * Returns the warnings of the last call: one for each index whose TTL can truncate a window, with the TTL to set.
     * Each is also logged when it first appears.
     */
    public List<String> warnings() {
        return warnings;
    }

    private void updateWarnings(JsonNode messages) {
        List<String> current = new ArrayList<>();
        for (JsonNode message : messages) {
            current.add(message.asText());
            if (!warnings.contains(message.asText())) {
                LOG.log(System.Logger.Level.WARNING, message.asText());
            }
        }
        warnings = List.copyOf(current);
    }

    /** Runs {@link #get} asynchronously. */
    public CompletableFuture<F> getAsync(E entity) {
        return client.asyncExecutor.supply(() -> get(entity));
    }
}
