import java.util.List;
import java.util.regex.Pattern;
import stela.Client;
import stela.NotStoredException;
import stela.StelaException;

/** Table options that are set at creation. */
final class TableOptionsTest {
    private final Cluster cluster;
    private final Client client;

    TableOptionsTest(Cluster cluster) {
        this.cluster = cluster;
        client = cluster.client();
    }

    public void durabilityOptionsAreSetAtCreation() throws Exception {
        client.createTable(Reading.table("durable").replicas(3)
                .ack("leader").sync("interval:100").minInsync(2).read("confirm"));
        String output = cluster.stela("", "table show durable --nameservers " + cluster.nameserver);
        for (String option : List.of("ack leader", "sync interval:100", "min_insync 2", "read confirm")) {
            if (!Pattern.compile("\\b" + option.replace(" ", "\\W+") + "\\b").matcher(output).find()) {
                throw new AssertionError("expected " + option + " in " + output);
            }
        }
        client.dropTable("durable");
    }

    public void zoneOptionsReachTheCluster() throws Exception {
        client.createTable(Reading.table("zoned").leaderZone("west"));
        String output = cluster.stela("", "table show zoned --nameservers " + cluster.nameserver);
        Check.equal(true, Pattern.compile("leader_zone\\W+west").matcher(output).find());
        client.dropTable("zoned");
        Check.fails(NotStoredException.class, "min_insync_zones must be between",
                () -> client.createTable(Reading.table("zoned").minInsyncZones(9)));
    }

    public void anInvalidOptionCreatesNoTable() {
        Check.fails(NotStoredException.class, "ack", () -> client.createTable(Reading.table("invalid").ack("some")));
        Check.fails(NotStoredException.class, "acks",
                () -> client.createTable(Reading.table("invalid").option("acks", "all")));
        Check.invalid("not a table option", () -> Reading.table("invalid").option("name", "other"));
        Check.fails(StelaException.class, "'invalid'", () -> client.table("invalid", Reading.class));
    }
}
