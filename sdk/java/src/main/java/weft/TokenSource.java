package weft;

import java.lang.System.Logger.Level;
import java.nio.file.Path;
import java.util.concurrent.TimeUnit;

/** Provides the token of each call, and follows changes of the token file. Thread-safe. */
final class TokenSource {
  private static final long REREAD_INTERVAL_NANOS = TimeUnit.SECONDS.toNanos(1);

  /** How long a missing, empty or invalid file is assumed to be in the middle of a rotation. */
  private static final long ROTATION_GRACE_NANOS = TimeUnit.SECONDS.toNanos(5);

  private final Path file;
  private String token;
  private long readAtNanos = System.nanoTime();
  private boolean isFileUnusable;
  private long unusableSinceNanos;

  private TokenSource(String token, Path file) {
    this.token = token;
    this.file = file;
  }

  /** Uses {@code text} unless it is empty, and otherwise {@code file} unless it is null. */
  static TokenSource of(String text, Path file) {
    if (!text.isEmpty()) {
      return new TokenSource(parse("the token", text), null);
    }
    return new TokenSource(file == null ? "" : read(file), file);
  }

  boolean hasFile() {
    return file != null;
  }

  /** Returns the token for a new call, or an empty string if there is none. */
  synchronized String current() {
    if (System.nanoTime() - readAtNanos >= REREAD_INTERVAL_NANOS) {
      reread();
    }
    return token;
  }

  /** Reads the file, and returns whether a rejected token has been, or is being, replaced. */
  synchronized boolean isReplaced(String rejected) {
    reread();
    boolean isRotating = isFileUnusable && readAtNanos - unusableSinceNanos < ROTATION_GRACE_NANOS;
    return isRotating || !token.equals(rejected);
  }

  private void reread() {
    if (file == null) {
      return;
    }
    readAtNanos = System.nanoTime();
    try {
      token = read(file);
      isFileUnusable = false;
    } catch (WeftException error) {
      if (!isFileUnusable) {
        isFileUnusable = true;
        unusableSinceNanos = readAtNanos;
        EventLoop.LOG.log(Level.WARNING, "keeping the previous token: " + error.detail());
      }
    }
  }

  private static String read(Path file) {
    return parse("the token file " + file, TextFile.read("token", file));
  }

  private static String parse(String origin, String text) {
    String token = text.strip();
    if (!token.matches("(weft_|eyJ)[!-~]*")) {
      String problem = token.isEmpty() ? " is empty" : " is invalid";
      throw Errors.invalid(origin + problem + "; Weft tokens begin with weft_, and JWTs with eyJ");
    }
    return token;
  }
}
