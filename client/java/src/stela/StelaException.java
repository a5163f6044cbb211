package stela;

/** A request failed. Writes fail with one of the two subclasses, which say what is known of them. */
public sealed class StelaException extends RuntimeException permits NotStoredException, UnknownOutcomeException {
    private static final long serialVersionUID = 1;

    static final int TABLE_NOT_FOUND = 100;
    static final int UNKNOWN_OUTCOME = 172;
    static final int BUSY = 174;
    static final int TOO_LARGE = 177;
    static final int MALFORMED = 180;
    static final int NO_ANSWER = 1004;

    private final int code;

    StelaException(int code, String message, Throwable cause) {
        super(message, cause);
        this.code = code;
    }

    /** The return code, such as 100 if there is no such table, or 1004 if no server answers. */
    public int code() {
        return code;
    }
}
