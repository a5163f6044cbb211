import java.io.IOException;
import java.nio.charset.StandardCharsets;
import java.nio.file.Files;
import java.nio.file.Path;
import java.util.ArrayList;
import java.util.Arrays;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.concurrent.ThreadLocalRandom;
import java.util.stream.Collectors;
import java.util.stream.Stream;
import stela.Client;

/** A nameserver and tablets that run as child processes on a random loopback address. */
final class Cluster {
    private static final String STELA = System.getProperty("stela");

    final String host = ThreadLocalRandom.current().ints(3, 100, 250)
            .mapToObj(Integer::toString).collect(Collectors.joining(".", "127.", ""));
    final String nameserver = host + ":16527";
    final List<String> tablets = new ArrayList<>();
    final Path dir;
    private final Map<String, Process> processes = new HashMap<>();
    private List<String> flags;

    record Output(int status, String text) {}

    Cluster() throws IOException {
        dir = Files.createTempDirectory(Path.of(System.getProperty("work")), "cluster");
    }

    static Cluster open() throws Exception {
        Cluster cluster = new Cluster();
        cluster.startAll(3);
        return cluster;
    }

    /** Kills the child processes of this JVM. */
    static void killAll() {
        List<ProcessHandle> children = ProcessHandle.current().children().toList();
        children.forEach(ProcessHandle::destroyForcibly);
        children.forEach(child -> child.onExit().join());
    }

    void startAll(int tabletCount, String... serverFlags) throws Exception {
        flags = List.of(serverFlags);
        start(nameserver);
        for (int i = 0; i < tabletCount; i++) {
            tablets.add(host + ":" + (19527 + i));
        }
        startTablets();
        awaitTablets();
    }

    /** Starts the tablets that are not running. */
    void startTablets() throws IOException {
        for (String tablet : tablets) {
            if (!processes.containsKey(tablet)) {
                start(tablet);
            }
        }
    }

    private void start(String server) throws IOException {
        List<String> command = new ArrayList<>(List.of(STELA));
        command.addAll(tablets.contains(server)
                ? List.of("--role=tablet") : List.of("--role=nameserver", "--bootstrap"));
        command.addAll(List.of("--endpoint=" + server, "--nameservers=" + nameserver, "--db_root_path=" + server));
        command.addAll(flags);
        processes.put(server, process(command).redirectOutput(dir.resolve(server + ".log").toFile()).start());
    }

    private void awaitTablets() throws Exception {
        Check.eventually("all tablets are healthy", () -> {
            for (var server : processes.entrySet()) {
                if (!server.getValue().isAlive()) {
                    throw new AssertionError(Files.readString(dir.resolve(server.getKey() + ".log")));
                }
            }
            return command("showtablet").lines().filter(line -> line.contains("kHealthy")).count() == tablets.size();
        });
    }

    /** Sends SIGKILL. */
    void kill(String server) throws InterruptedException {
        Check.equal(128 + 9, processes.remove(server).destroyForcibly().waitFor());
    }

    void signal(String server, String signal) throws Exception {
        Check.equal(0, run("", List.of("sh", "-c", "kill -" + signal + " " + processes.get(server).pid())).status);
    }

    Client client() {
        return Client.builder(nameserver).timeout(Check.DEADLINE).connect();
    }

    /** Runs an ns_client command and returns its output. */
    String command(String line) throws Exception {
        return run("", List.of(STELA, "--role=ns_client", "--zk_cluster=" + nameserver, "--interactive=false",
                "--cmd=" + line)).text;
    }

    Output tryStela(String input, String arguments) throws Exception {
        return run(input, Stream.concat(Stream.of(STELA), Arrays.stream(arguments.split(" "))).toList());
    }

    String stela(String input, String arguments) throws Exception {
        Output output = tryStela(input, arguments);
        if (output.status != 0) {
            throw new AssertionError(arguments + ": " + output.text);
        }
        return output.text;
    }

    Output run(String input, List<String> command) throws Exception {
        Process process = process(command).start();
        try (var in = process.getOutputStream()) {
            in.write(input.getBytes(StandardCharsets.UTF_8));
        }
        String text = new String(process.getInputStream().readAllBytes(), StandardCharsets.UTF_8);
        return new Output(process.waitFor(), text);
    }

    private ProcessBuilder process(List<String> command) {
        ProcessBuilder builder = new ProcessBuilder(command).directory(dir.toFile()).redirectErrorStream(true);
        builder.environment().keySet().removeIf(name -> name.startsWith("STELA_"));
        return builder;
    }
}
