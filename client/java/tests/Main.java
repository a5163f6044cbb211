import java.util.List;

/** Runs the tests whose names contain the argument. */
final class Main {
    public static void main(String[] args) throws Exception {
        Runner.run(args[0], cluster -> List.of(new RowsTest(cluster), new ReadsTest(cluster), new RetriesTest(cluster),
                new TimeUnitsTest(cluster), new TableOptionsTest(cluster), new LineProtocolTest(cluster),
                new ManualTest(cluster), new SecurityTest(), new FailoverTest(cluster)));
    }
}
