import java.io.IOException;
import java.util.List;
import java.util.concurrent.TimeUnit;
import weft.testing.DevCluster;

/** Runs the command in its arguments, with WEFT_SERVER naming a temporary cluster. */
public final class RunExample {
  private RunExample() {}

  public static void main(String[] arguments) throws IOException, InterruptedException {
    try (DevCluster cluster = DevCluster.start()) {
      ProcessBuilder command = new ProcessBuilder(List.of(arguments));
      command.environment().put("WEFT_SERVER", String.join(",", cluster.servers()));
      Process example = command.inheritIO().start();
      if (!example.waitFor(3, TimeUnit.MINUTES) || example.exitValue() != 0) {
        example.destroyForcibly();
        throw new IllegalStateException("the example failed or did not exit");
      }
    }
  }
}
