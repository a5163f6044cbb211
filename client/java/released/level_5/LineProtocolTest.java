import java.net.URI;
import java.net.http.HttpClient;
import java.net.http.HttpRequest;
import java.net.http.HttpResponse;
import java.time.Instant;
import java.util.List;

/** Reads points that were written in InfluxDB's line protocol. */
final class LineProtocolTest {
    record Point(String _series, Instant time, String host, Double usage, Long procs) {}

    private static final Instant NOON = Instant.parse("2031-03-04T12:00:00Z");
    private final Cluster cluster;

    LineProtocolTest(Cluster cluster) {
        this.cluster = cluster;
    }

    private int write(String lines) throws Exception {
        var uri = URI.create("http://" + cluster.nameserver + "/write?db=points&precision=s");
        var request = HttpRequest.newBuilder(uri).POST(HttpRequest.BodyPublishers.ofString(lines)).build();
        var http = HttpClient.newBuilder().version(HttpClient.Version.HTTP_1_1).build();
        return http.send(request, HttpResponse.BodyHandlers.discarding()).statusCode();
    }

    public void pointsAreReadAsRecords() throws Exception {
        var client = cluster.client();
        client.createDatabase("points");
        long noon = NOON.getEpochSecond();
        Check.equal(204, write("cpu,host=web1 usage=12.5,procs=311i " + noon + "\ncpu,host=web1 usage=13 " + (noon + 1)));

        String series = "cpu,host=web1";
        var expected = List.of(new Point(series, NOON.plusSeconds(1), "web1", 13.0, null),
                new Point(series, NOON, "web1", 12.5, 311L));
        Check.equal(expected, client.table("points", "cpu", Point.class).key(series).list());

        client.dropTable("points", "cpu");
        client.dropDatabase("points");
    }
}
