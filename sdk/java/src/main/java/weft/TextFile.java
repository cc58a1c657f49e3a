package weft;

import java.io.IOException;
import java.nio.charset.CharacterCodingException;
import java.nio.file.Files;
import java.nio.file.Path;

/** Reads token and PEM files. */
final class TextFile {
  private TextFile() {}

  /**
   * Returns the content of a UTF-8 file without its byte order mark, or throws INVALID_ARGUMENT.
   */
  static String read(String kind, Path file) {
    String name = "the " + kind + " file " + file;
    try {
      return Files.readString(file).replaceFirst("^\uFEFF", "");
    } catch (CharacterCodingException error) {
      throw Errors.invalid(name + " is not valid UTF-8; save it as UTF-8");
    } catch (IOException error) {
      throw Errors.invalid(name + " cannot be read (" + error + "); check its path");
    }
  }
}
