package weft;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertTrue;

import java.io.File;
import java.io.IOException;
import java.net.URL;
import java.net.URLClassLoader;
import java.time.Duration;
import java.util.Map;
import java.util.concurrent.atomic.AtomicLong;
import org.junit.jupiter.api.Test;

/** The first connection of a JVM, which is simulated with a separate class loader. */
public class ColdStartTest {
  @Test
  public void slowClassLoadingDoesNotUseUpTheTimeout() throws Exception {
    try (ScriptedNode node = new ScriptedNode()) {
      SlowLoader loader = new SlowLoader(15);
      assertEquals("CONNECTED", loader.connect(node.address(), 8000));
      assertTrue(loader.totalDelayMs.get() > 8000, "the delays must exceed the timeout");
    }
  }

  @Test
  public void aSilentNodeStillTimesOut() throws Exception {
    try (ScriptedNode node = new ScriptedNode()) {
      node.isSilent = true;
      assertEquals("UNREACHABLE", new SlowLoader(0).connect(node.address(), 100));
    }
  }

  @Test
  public void theTimerRunsOnlyWhileNoClassIsLoaded() {
    AtomicLong classes = new AtomicLong();
    ColdStartTimer timer = new ColdStartTimer(0, 1000, classes::get);
    assertFalse(timer.tick(400));
    classes.incrementAndGet();
    assertFalse(timer.tick(5400));
    assertFalse(timer.tick(5999));
    assertTrue(timer.tick(6000));
  }

  @Test
  public void endlessClassLoadingAddsOneMinute() {
    ColdStartTimer timer = new ColdStartTimer(0, 1000, new AtomicLong()::incrementAndGet);
    assertFalse(timer.tick(40_000));
    assertFalse(timer.tick(60_999));
    assertTrue(timer.tick(61_000));
  }

  /** Runs in the separate class loader. */
  public static final class Application {
    private Application() {}

    public static String connect(String address, long timeoutMs) {
      ClientBuilder builder = new ClientBuilder(Map.of()).servers(address);
      try (WeftClient client = builder.requestTimeout(Duration.ofMillis(timeoutMs)).connect()) {
        return client.state().name();
      } catch (WeftException error) {
        return error.code().name();
      }
    }
  }

  /** Loads the class path again, and delays each class of Netty. */
  private static final class SlowLoader extends URLClassLoader {
    final AtomicLong totalDelayMs = new AtomicLong();
    private final long delayMs;

    SlowLoader(long delayMs) throws IOException {
      super(new URL[0], getPlatformClassLoader());
      this.delayMs = delayMs;
      for (String entry : System.getProperty("java.class.path").split(File.pathSeparator)) {
        addURL(new File(entry).toURI().toURL());
      }
    }

    /** The timeout rule gives each test its own thread, so its context needs no restoring. */
    Object connect(String address, long timeoutMs) throws ReflectiveOperationException {
      Thread.currentThread().setContextClassLoader(this);
      return loadClass(Application.class.getName())
          .getMethod("connect", String.class, long.class)
          .invoke(null, address, timeoutMs);
    }

    @Override
    protected Class<?> findClass(String name) throws ClassNotFoundException {
      if (name.startsWith("io.grpc.netty.")) {
        totalDelayMs.addAndGet(delayMs);
        try {
          Thread.sleep(delayMs);
        } catch (InterruptedException interrupted) {
          Thread.currentThread().interrupt();
        }
      }
      return super.findClass(name);
    }
  }
}
