import java.nio.file.Files;
import java.nio.file.Path;
import java.util.List;
import java.util.regex.Pattern;

/** Runs the Java example of the manual verbatim. */
final class ManualTest {
    private final Cluster cluster;

    ManualTest(Cluster cluster) {
        this.cluster = cluster;
    }

    public void theManualExampleRuns() throws Exception {
        String page = Files.readString(Path.of(System.getProperty("root"), "java/released/level_5/example.md"));
        String source = Pattern.compile("(?s)```java\n(.*?)```").matcher(page).results()
                .findFirst().orElseThrow().group(1);
        Check.equal(true, source.lines().count() <= 15);
        Check.equal(true, source.contains("127.0.0.1:6527"));
        Files.writeString(cluster.dir.resolve("First.java"), source.replace("127.0.0.1:6527", cluster.nameserver));
        String jars = System.getProperty("work") + "/lib/*";
        var output = cluster.run("", List.of("java", "-XX:TieredStopAtLevel=1", "-cp", jars, "First.java"));
        if (output.status() != 0 || !output.text().matches("(?s).*Reading\\[sensor=roof, at=\\S+Z, celsius=21.5]\n")) {
            throw new AssertionError(output);
        }
    }
}
