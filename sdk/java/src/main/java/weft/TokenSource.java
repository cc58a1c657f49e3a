package weft;

import java.io.IOException;
import java.lang.System.Logger.Level;
import java.nio.charset.Charset;
import java.nio.charset.StandardCharsets;
import java.nio.file.Files;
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
    String origin = "the token file " + file;
    try {
      return parse(origin, decode(Files.readAllBytes(file)));
    } catch (IOException error) {
      throw Errors.invalid(
          origin + " cannot be read (" + error + "); check tokenFile or WEFT_TOKEN_FILE");
    }
  }

  /** Windows PowerShell redirects output as UTF-16. */
  private static String decode(byte[] content) {
    int mark = content.length < 2 ? 0 : (content[0] & 0xff) << 8 | content[1] & 0xff;
    boolean isUtf16 = mark == 0xfeff || mark == 0xfffe;
    Charset charset = isUtf16 ? StandardCharsets.UTF_16 : StandardCharsets.UTF_8;
    return new String(content, charset).replace("\uFEFF", "");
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
