package stela;

/** Why one attempt failed. */
final class Failure extends Exception {
    private static final long serialVersionUID = 1;

    enum Kind {
        /** There was no connection, so nothing was sent. */
        UNREACHABLE,
        /** Nothing was applied, and another attempt may succeed. */
        UNAVAILABLE,
        /** Nothing was applied, and another attempt would get the same answer. */
        REFUSED,
        /** The request may have been applied. */
        UNKNOWN
    }

    final Kind kind;
    final int code;

    Failure(Kind kind, int code, String message, Throwable cause) {
        super(message, cause, false, false);
        this.kind = kind;
        this.code = code;
    }
}
