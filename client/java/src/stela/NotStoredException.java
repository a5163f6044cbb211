package stela;

/** The call has changed nothing, and will not do so later. */
public final class NotStoredException extends StelaException {
    private static final long serialVersionUID = 1;

    NotStoredException(int code, String message, Throwable cause) {
        super(code, message, cause);
    }
}
