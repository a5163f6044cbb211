import java.io.IOException;
import java.nio.file.Files;
import java.nio.file.Path;
import java.util.List;
import javax.net.ssl.SSLContext;
import stela.Client;
import stela.StelaException;

/** Runs the examples of the manual, with the tables and variables that their pages assume. */
final class ExamplesTest {
    private static final Path MANUAL = Path.of(System.getProperty("root"), "client/java/released/manual");
    private static final String PASSWORD = "the password of root";

    private final Cluster cluster;

    ExamplesTest(Cluster cluster) {
        this.cluster = cluster;
    }

    public void theFirstProgram() throws Exception {
        String output = run(cluster, example("java.java-client.txt", "127.0.0.1:6527", cluster.nameserver));
        Check.equal(true, output.matches("(?s).*Reading\\[sensor=roof, at=\\S+Z, celsius=21.5]\n"));
    }

    public void tablesAndReads() throws Exception {
        String output = runStatements(cluster,
                "Client client = Client.connect(\"" + cluster.nameserver + "\");",
                example("readme.tables-and-rows.txt"),
                "record Order(String card, Instant at) {}",
                example("readme.durability-options.txt"),
                """
                Instant yesterday = Instant.now().minus(Duration.ofDays(1));
                readings.put(new Reading("roof", Instant.now(), 21.5, 7));

                record Stored(String card, Instant at, double amount) {}
                client.createDatabase("shop");
                client.createTable(NewTable.of("payments", Stored.class).inDatabase("shop").index("card", "at"))
                        .put(new Stored("4711", Instant.now().minusSeconds(60), 5.0));
                String definition = \"""
                        {"table": "payments", "current_event": true,
                         "windows": [{"name": "hour", "range": "1h", "aggregates": ["count(*)", "sum(amount)"]}]}\""";
                """,
                example("readme.reading.txt"),
                "System.out.println(List.of(newest.get().room(), warm.size(), count, hours.get(0).average(), now));");
        assertEndsWith("[7, 1, 1, 21.5, Risk[payments=2, spent=30.0]]\n", output);
    }

    public void tlsAndLogins() throws Exception {
        Cluster secure = new Cluster();
        secure.stela("", "cert ca");
        secure.stela("", "cert server node --host " + secure.host);
        secure.startAll(1, "--tls-cert=node.pem", "--tls-key=node-key.pem", "--tls-ca=ca.pem");
        String connection = " --tls-ca ca.pem --nameservers " + secure.nameserver;
        secure.stela(PASSWORD + "\n", "user add root --role admin" + connection);
        String token = secure.stela("", "user token root application" + connection).lines()
                .filter(line -> line.matches("\\S+")).findFirst().orElseThrow();
        Check.eventually("authentication is on",
                () -> secure.tryStela("", "access on --tls" + connection).status() == 0);

        Path ca = secure.dir.resolve("ca.pem");
        try (Client root = Client.builder(secure.nameserver).tlsCa(ca).login("root", PASSWORD).connect();
                Client application = Client.builder(secure.nameserver).tlsCa(ca).token(token).connect()) {
            root.createDatabase("shop");
            Check.eventually("the database is listed", () -> application.databases().contains("shop"));
        }

        // The JDK's default context does not trust the cluster's CA.
        var untrusting = Client.builder(secure.nameserver).tls(SSLContext.getDefault()).token(token);
        Check.fails(StelaException.class, "", untrusting::connect);

        String servers = secure.nameserver + "," + secure.tablets.get(0);
        String output = runStatements(secure,
                "String token = \"" + token + "\";",
                example("readme.connecting.txt", "node1:9527,node2:9527,node3:9527", servers),
                "System.out.println(client.databases().contains(\"shop\"));");
        assertEndsWith("true\n", output);

        secure.kill(secure.tablets.get(0));
        secure.kill(secure.nameserver);
    }

    private static String example(String name) throws IOException {
        return Files.readString(MANUAL.resolve(name));
    }

    /** Returns an example in which the addresses of test servers replace those of the manual. */
    private static String example(String name, String documentedServers, String servers) throws IOException {
        Check.equal(true, example(name).contains(documentedServers));
        return example(name).replace(documentedServers, servers);
    }

    /** Runs statements that define {@code client} as the body of a program, and returns its output. */
    private static String runStatements(Cluster cluster, String... statements) throws Exception {
        return run(cluster, """
                import java.nio.file.Path;
                import java.time.*;
                import java.util.*;
                import stela.*;

                public class First {
                    public static void main(String[] args) {
                        %s
                        client.close();
                    }
                }
                """.formatted(String.join("\n", statements)));
    }

    private static String run(Cluster cluster, String source) throws Exception {
        Files.writeString(cluster.dir.resolve("First.java"), source);
        String jars = System.getProperty("work") + "/lib/*";
        var output = cluster.run("", List.of("java", "-XX:TieredStopAtLevel=1", "-cp", jars, "First.java"));
        if (output.status() != 0) {
            throw new AssertionError(output.text());
        }
        return output.text();
    }

    private static void assertEndsWith(String expected, String output) {
        if (!output.endsWith(expected)) {
            throw new AssertionError("expected " + expected + " at the end of " + output);
        }
    }
}
