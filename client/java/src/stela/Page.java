package stela;

import java.util.List;
import java.util.Optional;

/** Some rows, and the token for {@link Selection#page(int, String)} if there may be more. */
public record Page<R>(List<R> rows, Optional<String> next) {}
