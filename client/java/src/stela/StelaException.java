package stela;

/** A request failed. Writes throw one of the two subclasses, which indicate whether the write may be applied. */
public sealed class StelaException extends RuntimeException permits NotStoredException, UnknownOutcomeException {
    private static final long serialVersionUID = 1;

    /** The code of a write to a database that has reached its storage quota. The client does not retry it. */
    public static final int QUOTA_EXCEEDED = 189;
    /** The code of a write that exceeds a write rate quota for longer than the client's timeout allows it to wait. */
    public static final int RATE_LIMITED = 190;

    static final int TABLE_NOT_FOUND = 100;
    static final int UNKNOWN_OUTCOME = 172;
    static final int BUSY = 174;
    static final int TOO_LARGE = 177;
    static final int MALFORMED = 180;
    static final int NO_RESPONSE = 1004;

    private final int code;

    StelaException(int code, String message, Throwable cause) {
        super(message, cause);
        this.code = code;
    }

    /** Returns the error code, such as 100 if the table does not exist, or 1004 if no server responds. */
    public int code() {
        return code;
    }
}
