package stela;

/** A write failed without any effect, and will not take effect later. */
public final class NotStoredException extends StelaException {
    private static final long serialVersionUID = 1;

    NotStoredException(int code, String message, Throwable cause) {
        super(code, message, cause);
    }
}
