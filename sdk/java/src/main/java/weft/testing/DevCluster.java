package weft.testing;

import java.io.BufferedReader;
import java.io.IOException;
import java.io.UncheckedIOException;
import java.net.InetAddress;
import java.net.ServerSocket;
import java.nio.charset.StandardCharsets;
import java.util.List;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ThreadLocalRandom;
import java.util.concurrent.TimeUnit;
import java.util.stream.IntStream;
import weft.WeftClient;

/**
 * A temporary {@code weft dev} cluster on free ports, for tests. The binary is {@code WEFT_BIN}, or
 * else {@code weft} on the {@code PATH}.
 *
 * <pre>{@code
 * try (DevCluster cluster = DevCluster.start(); WeftClient client = cluster.connect()) {
 *   client.topics().create("orders");
 * }
 * }</pre>
 */
public final class DevCluster implements AutoCloseable {
  private static final int PORT_STRIDE = 10;
  private static final int PORTS_PER_NODE = 4;
  private static final int START_ATTEMPTS = 3;
  private static final int START_SECONDS = 120;
  private static final int OUTPUT_CHARS_MAX = 16 << 10;

  private final Process process;
  private final List<String> servers;
  private final StringBuffer output = new StringBuffer();
  private final CompletableFuture<Boolean> isReady = new CompletableFuture<>();
  private final Thread exitHook;

  private DevCluster(int nodes, int basePort) {
    String configured = System.getenv().getOrDefault("WEFT_BIN", "");
    String binary = configured.isEmpty() ? "weft" : configured;
    ProcessBuilder command =
        new ProcessBuilder(binary, "dev", "--nodes", "" + nodes, "--port", "" + basePort);
    command.environment().keySet().removeIf(name -> name.startsWith("WEFT_"));
    try {
      process = command.redirectErrorStream(true).start();
    } catch (IOException error) {
      throw new UncheckedIOException(
          binary + " cannot be started; set WEFT_BIN or add weft to the PATH", error);
    }
    servers =
        IntStream.range(0, nodes)
            .mapToObj(node -> "127.0.0.1:" + (basePort + node * PORT_STRIDE))
            .toList();
    exitHook = new Thread(this::stop);
    Runtime.getRuntime().addShutdownHook(exitHook);
    Thread reader = new Thread(this::readOutput, "weft-dev-output");
    reader.setDaemon(true);
    reader.start();
  }

  /** Starts one node; see {@link #start(int)}. */
  public static DevCluster start() {
    return start(1);
  }

  /**
   * Starts 1 to 9 nodes, and waits until they are ready.
   *
   * @throws UncheckedIOException if the binary is missing or the cluster does not start
   */
  public static DevCluster start(int nodes) {
    if (nodes < 1 || nodes > 9) {
      throw new IllegalArgumentException("nodes is " + nodes + "; use a value from 1 to 9");
    }
    // Another process can take a port between the check and the start.
    for (int attempt = 1; ; attempt++) {
      DevCluster cluster = new DevCluster(nodes, freeBasePort(nodes));
      if (cluster.isReady.completeOnTimeout(false, START_SECONDS, TimeUnit.SECONDS).join()) {
        return cluster;
      }
      cluster.close();
      if (attempt == START_ATTEMPTS) {
        throw new UncheckedIOException(
            new IOException("weft dev did not start:\n" + cluster.output));
      }
    }
  }

  /** Returns the nodes' client addresses. */
  public List<String> servers() {
    return servers;
  }

  /** Connects a new client, ignoring the TLS settings in the environment. */
  public WeftClient connect() {
    List<String> urls = servers.stream().map(server -> "http://" + server).toList();
    return WeftClient.builder().servers(urls).token("").connect();
  }

  /** Stops the cluster and deletes its data. */
  @Override
  public void close() {
    stop();
    try {
      Runtime.getRuntime().removeShutdownHook(exitHook);
    } catch (IllegalStateException exiting) {
      // The JVM is already running its hooks, and stopping twice is harmless.
    }
  }

  private void stop() {
    // Process.destroy() would also close the pipe that the node still writes to.
    process.toHandle().destroy();
    process.onExit().completeOnTimeout(process, 30, TimeUnit.SECONDS).join();
    process.destroyForcibly();
  }

  private void readOutput() {
    try (BufferedReader lines = process.inputReader(StandardCharsets.UTF_8)) {
      for (String line = lines.readLine(); line != null; line = lines.readLine()) {
        if (output.length() < OUTPUT_CHARS_MAX) {
          output.append(line).append('\n');
        }
        if (line.startsWith("Started ")) {
          isReady.complete(true);
        }
      }
    } catch (IOException error) {
      output.append(error);
    } finally {
      isReady.complete(false);
    }
  }

  /** Picks ports below the range that the system assigns to outgoing connections. */
  private static int freeBasePort(int nodes) {
    for (int attempt = 0; attempt < 100; attempt++) {
      int base = ThreadLocalRandom.current().nextInt(10_000, 32_000);
      if (IntStream.range(0, nodes * PORT_STRIDE)
          .filter(step -> step % PORT_STRIDE < PORTS_PER_NODE)
          .allMatch(step -> isFree(base + step))) {
        return base;
      }
    }
    throw new UncheckedIOException(new IOException("no free ports were found for weft dev"));
  }

  private static boolean isFree(int port) {
    try (ServerSocket socket = new ServerSocket(port, 1, InetAddress.getByName("127.0.0.1"))) {
      return socket.isBound();
    } catch (IOException inUse) {
      return false;
    }
  }
}
