package weft;

import io.opentelemetry.api.GlobalOpenTelemetry;
import io.opentelemetry.api.OpenTelemetry;
import java.lang.reflect.Field;
import java.lang.reflect.Method;
import java.util.concurrent.Callable;

/**
 * Finds the application's global OpenTelemetry instance without installing one. Calling {@code
 * GlobalOpenTelemetry.get()} too early would make the application's own {@code set} throw.
 */
final class GlobalTelemetry {
  static final boolean IS_AVAILABLE =
      exists("io.opentelemetry.api.GlobalOpenTelemetry", GlobalTelemetry.class.getClassLoader());

  private GlobalTelemetry() {}

  private static boolean exists(String className, ClassLoader loader) {
    try {
      Class.forName(className, false, loader);
      return true;
    } catch (ClassNotFoundException | LinkageError absent) {
      return false;
    }
  }

  /** Has the references to OpenTelemetry. Use it only if {@link #IS_AVAILABLE}. */
  static final class Instance {
    private static final Callable<Boolean> IS_SET = findCheck();

    private Instance() {}

    /** Returns the global instance, or the no-op one while the application has set none. */
    static OpenTelemetry get() {
      try {
        return IS_SET.call() ? GlobalOpenTelemetry.get() : OpenTelemetry.noop();
      } catch (Exception inaccessible) {
        return OpenTelemetry.noop();
      }
    }

    private static Callable<Boolean> findCheck() {
      // The agent replaces get(), and leaves the field unset.
      if (exists(
          "io.opentelemetry.javaagent.OpenTelemetryAgent", ClassLoader.getSystemClassLoader())) {
        return () -> true;
      }
      try {
        Method isSet = GlobalOpenTelemetry.class.getMethod("isSet");
        return () -> (Boolean) isSet.invoke(null);
      } catch (NoSuchMethodException older) {
        return findField();
      }
    }

    /** Older versions of the API have no public way to ask. */
    private static Callable<Boolean> findField() {
      try {
        Field instance = GlobalOpenTelemetry.class.getDeclaredField("globalOpenTelemetry");
        instance.setAccessible(true);
        return () -> instance.get(null) != null;
      } catch (NoSuchFieldException | RuntimeException inaccessible) {
        return () -> false;
      }
    }
  }
}
