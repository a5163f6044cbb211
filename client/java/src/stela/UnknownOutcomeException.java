package stela;

import java.util.Optional;

/** A write may have been applied, wholly or in part, or may still be. */
public final class UnknownOutcomeException extends StelaException {
    private static final long serialVersionUID = 1;

    private final String id;

    UnknownOutcomeException(String message, String id, Throwable cause) {
        super(UNKNOWN_OUTCOME, "the outcome is not known: " + message, cause);
        this.id = id;
    }

    /** The id of {@code put} or {@code putAll}: with the same rows, {@code putAll(rows, id)} stores none twice. */
    public Optional<String> id() {
        return Optional.ofNullable(id);
    }
}
