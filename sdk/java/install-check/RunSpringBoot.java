import java.io.BufferedReader;
import java.io.IOException;
import java.net.URI;
import java.net.http.HttpClient;
import java.net.http.HttpRequest;
import java.net.http.HttpResponse;
import java.util.List;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.TimeUnit;
import weft.testing.DevCluster;

/** Checks startup, SIGTERM and readiness of the Spring Boot example, whose command it is given. */
public final class RunSpringBoot implements AutoCloseable {
  private static final String READINESS = "/actuator/health/readiness";

  private final HttpClient http =
      HttpClient.newBuilder().version(HttpClient.Version.HTTP_1_1).build();
  private final Process process;
  private final BufferedReader log;
  private final String url;

  private RunSpringBoot(String[] arguments, DevCluster cluster) throws IOException {
    ProcessBuilder command = new ProcessBuilder(List.of(arguments)).redirectErrorStream(true);
    command.environment().put("WEFT_SERVER", String.join(",", cluster.servers()));
    command.environment().put("SERVER_PORT", "0");
    process = command.start();
    CompletableFuture.delayedExecutor(3, TimeUnit.MINUTES).execute(process::destroyForcibly);
    log = process.inputReader();
    url = "http://127.0.0.1:" + awaitLog("Tomcat started on port ").split(" ")[0];
  }

  public static void main(String[] arguments) throws IOException, InterruptedException {
    DevCluster cluster = DevCluster.start();
    try {
      try (RunSpringBoot first = new RunSpringBoot(arguments, cluster)) {
        first.awaitStatus(READINESS, 200);
        first.order("espresso");
        first.awaitLog("billing espresso");
        // Process.destroy() would also close the log.
        first.process.toHandle().destroy();
        first.awaitLog("billed espresso");
        expect(143, first.process.waitFor());
      }

      // An unacked order would come first, because both have the same key.
      try (RunSpringBoot second = new RunSpringBoot(arguments, cluster)) {
        second.order("tea");
        expect("tea", second.awaitLog("billing "));
        second.awaitStatus(READINESS, 200);
        cluster.close();
        second.awaitLog("Weft is RECONNECTING");
        second.awaitStatus(READINESS, 503);
        second.awaitStatus("/actuator/health/liveness", 200);
      }
    } finally {
      cluster.close();
    }
  }

  /** Returns the rest of the next line that contains a text. */
  private String awaitLog(String text) throws IOException {
    for (String line = log.readLine(); line != null; line = log.readLine()) {
      System.err.println(line);
      if (line.contains(text)) {
        return line.substring(line.indexOf(text) + text.length());
      }
    }
    throw new IllegalStateException("the example did not log: " + text);
  }

  /** Fails when the example is killed after its time limit. */
  private void awaitStatus(String path, int status) throws IOException, InterruptedException {
    while (send(HttpRequest.newBuilder(URI.create(url + path))) != status) {
      Thread.sleep(100);
    }
  }

  private void order(String item) throws IOException, InterruptedException {
    String body = "{\"customer\": \"customer-7\", \"item\": \"" + item + "\"}";
    HttpRequest.Builder request =
        HttpRequest.newBuilder(URI.create(url + "/orders"))
            .header("content-type", "application/json")
            .POST(HttpRequest.BodyPublishers.ofString(body));
    expect(202, send(request));
  }

  private int send(HttpRequest.Builder request) throws IOException, InterruptedException {
    return http.send(request.build(), HttpResponse.BodyHandlers.discarding()).statusCode();
  }

  private static void expect(Object expected, Object actual) {
    if (!expected.equals(actual)) {
      throw new IllegalStateException("expected " + expected + ", but got " + actual);
    }
  }

  @Override
  public void close() {
    process.destroyForcibly();
  }
}
