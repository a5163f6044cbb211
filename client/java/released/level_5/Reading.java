import java.time.Instant;
import java.util.List;
import java.util.stream.IntStream;
import stela.NewTable;

/** The row type that most tests use. */
record Reading(String sensor, Instant at, long n) {
    static Instant minute(long n) {
        return Instant.parse("2026-01-05T00:00:00Z").plusSeconds(60 * n);
    }

    static Reading of(String sensor, long n) {
        return new Reading(sensor, minute(n), n);
    }

    static List<Reading> range(String sensor, int from, int to) {
        return IntStream.range(from, to).mapToObj(n -> of(sensor, n)).toList();
    }

    static NewTable<Reading> table(String name) {
        return NewTable.of(name, Reading.class).index("sensor", "at").partitions(2).replicas(1);
    }
}
