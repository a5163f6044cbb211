package stela;

import java.util.List;
import java.util.Optional;

/** One page of rows, with the token for {@link Selection#page(int, String)} if more rows may follow. */
public record Page<R>(List<R> rows, Optional<String> next) {}
