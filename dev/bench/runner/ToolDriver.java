import java.io.BufferedReader;
import java.io.IOException;
import java.io.InputStreamReader;
import java.lang.reflect.InvocationTargetException;
import java.nio.charset.StandardCharsets;
import java.util.Arrays;
import org.apache.kafka.common.utils.internals.Exit;

/**
 * Runs Kafka's tools one after another in one JVM, so that the client's code stays compiled.
 *
 * <p>Each line of input has the name of a class in {@code org.apache.kafka.tools} and its arguments, separated by
 * tabs. The tool's output is followed by the line {@code tool-exit STATUS}.
 */
public final class ToolDriver {
    public static void main(String[] arguments) throws IOException {
        Exit.setExitProcedure((status, message) -> {
            throw new ToolExit(status);
        });

        var input = new BufferedReader(new InputStreamReader(System.in, StandardCharsets.UTF_8));
        for (String line = input.readLine(); line != null; line = input.readLine()) {
            String[] words = line.split("\t");
            int status = run(words[0], Arrays.copyOfRange(words, 1, words.length));
            System.out.printf("%ntool-exit %d%n", status);
            System.out.flush();
        }
    }

    private static int run(String tool, String[] arguments) {
        try {
            var main = Class.forName("org.apache.kafka.tools." + tool).getMethod("main", String[].class);
            main.invoke(null, (Object) arguments);
            return 0;
        } catch (InvocationTargetException error) {
            if (error.getCause() instanceof ToolExit exit) {
                return exit.status;
            }
            error.getCause().printStackTrace();
            return 1;
        } catch (ReflectiveOperationException error) {
            error.printStackTrace();
            return 1;
        }
    }

    /** Unwinds a tool that would otherwise end the JVM. */
    private static final class ToolExit extends Error {
        private static final long serialVersionUID = 1;
        private final int status;

        ToolExit(int status) {
            this.status = status;
        }
    }
}
