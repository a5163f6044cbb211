package stela;

import java.time.Duration;

/** The failure of a single attempt, classified for the retry loop. */
final class AttemptFailure extends Exception {
    private static final long serialVersionUID = 1;

    enum Kind {
        /** There was no connection, so nothing was sent. */
        UNREACHABLE,
        /** Nothing was applied, and a retry may succeed. */
        UNAVAILABLE,
        /** Nothing was applied, and a retry may succeed after the stated delay. */
        RATE_LIMITED,
        /** Nothing was applied, and a retry would be rejected again. */
        REJECTED,
        /** The request may have been applied. */
        UNKNOWN
    }

    final Kind kind;
    final int code;
    /** The stated delay, or null unless the kind is {@link Kind#RATE_LIMITED}. */
    final Duration retryAfter;

    AttemptFailure(Kind kind, int code, String message, Throwable cause) {
        this(kind, code, message, cause, null);
    }

    AttemptFailure(Kind kind, int code, String message, Throwable cause, Duration retryAfter) {
        super(message, cause, false, false);
        this.kind = kind;
        this.code = code;
        this.retryAfter = retryAfter;
    }
}
