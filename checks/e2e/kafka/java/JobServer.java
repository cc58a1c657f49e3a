import com.fasterxml.jackson.databind.JsonNode;
import com.fasterxml.jackson.databind.ObjectMapper;
import java.io.BufferedReader;
import java.io.FileOutputStream;
import java.io.IOException;
import java.io.InputStreamReader;
import java.io.OutputStream;
import java.io.PrintStream;
import java.io.UncheckedIOException;
import java.nio.charset.StandardCharsets;
import java.nio.file.Files;
import java.nio.file.Path;
import org.apache.kafka.common.utils.internals.Exit;
import org.apache.kafka.tools.ConfigCommand;
import org.apache.kafka.tools.DeleteRecordsCommand;
import org.apache.kafka.tools.GetOffsetShell;
import org.apache.kafka.tools.TopicCommand;
import org.apache.kafka.tools.TransactionsCommand;
import org.apache.kafka.tools.VerifiableConsumer;
import org.apache.kafka.tools.VerifiableProducer;
import org.apache.kafka.tools.consumer.group.ConsumerGroupCommand;

/**
 * Runs Kafka's tools and client jobs concurrently in one JVM, which saves a second of CPU time per job.
 *
 * <p>Each line of standard input is a job with a path in {@code output}. The job writes to {@code PATH.out} and
 * {@code PATH.err}, and finally its exit code and a newline to {@code PATH.status}. The JVM exits at the end of input.
 */
public final class JobServer {
    static final ObjectMapper JSON = new ObjectMapper();

    private static final JobStream OUT = new JobStream(System.out);
    private static final JobStream ERR = new JobStream(System.err);
    /** The code of a tool's first exit. Some tools catch the {@link ToolExit}, and exit again with 1. */
    private static final ThreadLocal<Integer> EXIT_CODE = new ThreadLocal<>();

    private JobServer() {}

    public static void main(String[] arguments) throws IOException {
        System.setOut(new PrintStream(OUT, true, StandardCharsets.UTF_8));
        System.setErr(new PrintStream(ERR, true, StandardCharsets.UTF_8));
        Exit.setExitProcedure((code, message) -> {
            if (EXIT_CODE.get() == null) {
                EXIT_CODE.set(code);
            }
            throw new ToolExit();
        });

        var input = new BufferedReader(new InputStreamReader(System.in, StandardCharsets.UTF_8));
        for (String line = input.readLine(); line != null; line = input.readLine()) {
            JsonNode job = JSON.readTree(line);
            new Thread(() -> runWithFiles(job)).start();
        }
        Runtime.getRuntime().halt(0);
    }

    private static void runWithFiles(JsonNode job) {
        String path = job.get("output").asText();
        try (var out = new FileOutputStream(path + ".out"); var err = new FileOutputStream(path + ".err")) {
            OUT.target.set(out);
            ERR.target.set(err);
            Files.writeString(Path.of(path + ".status"), exitCode(job) + "\n");
        } catch (IOException error) {
            throw new UncheckedIOException(error);
        }
    }

    private static int exitCode(JsonNode job) {
        try {
            if (job.has("tool")) {
                runTool(job.get("tool").asText(), JSON.treeToValue(job.get("arguments"), String[].class));
            } else {
                new ClientJob(job).run();
            }
            return 0;
        } catch (ToolExit exit) {
            return EXIT_CODE.get();
        } catch (Exception | LinkageError error) {
            error.printStackTrace();
            return 1;
        }
    }

    private static void runTool(String tool, String[] arguments) throws Exception {
        switch (tool) {
            case "topics" -> TopicCommand.main(arguments);
            case "configs" -> ConfigCommand.main(arguments);
            case "consumer-groups" -> ConsumerGroupCommand.main(arguments);
            case "delete-records" -> DeleteRecordsCommand.main(arguments);
            case "get-offsets" -> GetOffsetShell.main(arguments);
            case "transactions" -> TransactionsCommand.main(arguments);
            case "verifiable-producer" -> VerifiableProducer.main(arguments);
            case "verifiable-consumer" -> VerifiableConsumer.main(arguments);
            default -> throw new IllegalArgumentException("unknown tool " + tool);
        }
    }

    /** Ends a tool's thread instead of the JVM. */
    private static final class ToolExit extends Error {
        private static final long serialVersionUID = 1;

        ToolExit() {
            super("the tool has exited", null, false, false);
        }
    }

    /** Writes to the file of the job that started the current thread. */
    private static final class JobStream extends OutputStream {
        private final ThreadLocal<OutputStream> target;

        JobStream(OutputStream fallback) {
            target = new InheritableThreadLocal<>() {
                @Override
                protected OutputStream initialValue() {
                    return fallback;
                }
            };
        }

        @Override
        public void write(int value) throws IOException {
            target.get().write(value);
        }

        @Override
        public void write(byte[] bytes, int offset, int length) throws IOException {
            target.get().write(bytes, offset, length);
        }
    }
}
