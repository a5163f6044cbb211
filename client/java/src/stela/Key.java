package stela;

import java.util.ArrayList;
import java.util.Arrays;
import java.util.Collections;
import java.util.List;

/** A composite key: the values of an index's key columns, in the order of the index. */
public record Key(List<Object> values) {
    /** Copies the values, which may be null. */
    public Key {
        values = Collections.unmodifiableList(new ArrayList<>(values));
    }

    /** Creates a key, such as {@code Key.of("lisbon", 7)}. */
    public static Key of(Object... values) {
        return new Key(Arrays.asList(values));
    }
}
