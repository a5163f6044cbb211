import java.time.Instant;
import java.util.List;
import java.util.concurrent.TimeUnit;
import stela.Client;
import stela.NewTable;
import stela.NotStoredException;

/** Instants as bounds of a {@code bigint} time column. */
final class TimeUnitsTest {
    record Tick(String meter, long at) {}

    private static final Instant NOON = Instant.parse("2031-03-04T12:00:00Z");
    private final Client client;

    TimeUnitsTest(Cluster cluster) {
        client = cluster.client();
    }

    public void instantsConvertToTheDeclaredUnit() {
        for (TimeUnit unit : List.of(TimeUnit.SECONDS, TimeUnit.MICROSECONDS, TimeUnit.NANOSECONDS)) {
            var table = client.createTable(NewTable.of("in_" + unit, Tick.class).index("meter", "at").timeUnit(unit));
            for (long second = 0; second < 3; second++) {
                table.put(new Tick("m", unit.convert(NOON.getEpochSecond() + second, TimeUnit.SECONDS)));
            }
            Check.equal(2L, table.key("m").start(NOON.plusNanos(1)).count());
            table.key("m").end(NOON.plusSeconds(1)).delete();
            Check.equal(2L, table.key("m").count());
        }
    }

    public void withoutADeclaredUnitInstantsNeedTimesInMillis() {
        var table = client.createTable(NewTable.of("undeclared", Tick.class).index("meter", "at"));
        table.putAll(List.of(new Tick("seconds", NOON.getEpochSecond()), new Tick("millis", NOON.toEpochMilli())));
        Check.fails(NotStoredException.class, "time_unit", () -> table.key("seconds").end(NOON).delete());
        Check.equal(1L, table.key("seconds").count());
        Check.equal(1L, table.key("millis").start(NOON).count());
    }
}
