package stela;

import java.time.Duration;
import java.util.Optional;

/** A write failed without any effect, and will not take effect later. */
public final class NotStoredException extends StelaException {
    private static final long serialVersionUID = 1;

    private final Duration retryAfter;

    NotStoredException(int code, String message, Throwable cause) {
        this(code, message, cause, null);
    }

    NotStoredException(int code, String message, Throwable cause, Duration retryAfter) {
        super(code, message, cause);
        this.retryAfter = retryAfter;
    }

    /** Returns how long to wait before a retry, if the code is {@link #RATE_LIMITED}. */
    public Optional<Duration> retryAfter() {
        return Optional.ofNullable(retryAfter);
    }
}
