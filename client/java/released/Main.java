import java.util.List;

/**
 * Runs the frozen programs, which use the client as the user manual of the last release shows it.
 *
 * <p>client/java/freeze copies the manual's examples to {@code manual/}, and verifies that the programs call every
 * documented method. They expect no message that the manual does not quote. If one fails or does not compile, restore
 * the behavior: they change only at a release, together with {@code manual/}.
 */
final class Main {
    public static void main(String[] args) throws Exception {
        Runner.run(args[0], cluster -> List.of(new ExamplesTest(cluster), new BehaviorTest(cluster)));
    }
}
