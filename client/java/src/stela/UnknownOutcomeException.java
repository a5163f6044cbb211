package stela;

import java.util.Optional;

/** A write failed, but all or part of it may have been applied, or may still be applied later. */
public final class UnknownOutcomeException extends StelaException {
    private static final long serialVersionUID = 1;

    private final String id;

    UnknownOutcomeException(String message, String id, Throwable cause) {
        super(UNKNOWN_OUTCOME, "the outcome is not known: " + message, cause);
        this.id = id;
    }

    /**
     * Returns the idempotency key of a failed {@code put} or {@code putAll}. Retrying the same rows with {@code
     * putAll(rows, id)} stores none of them twice.
     */
    public Optional<String> id() {
        return Optional.ofNullable(id);
    }
}
