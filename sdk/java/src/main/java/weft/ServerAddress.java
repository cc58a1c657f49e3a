package weft;

import java.net.URI;
import java.net.URISyntaxException;
import java.util.regex.Matcher;
import java.util.regex.Pattern;

/** A node's address. The scheme is "http", "https" or empty, and an IPv6 host has brackets. */
record ServerAddress(String scheme, String host, int port) {
  private static final Pattern SYNTAX =
      Pattern.compile(
          "(?:(https?)://)?(\\[[0-9A-Fa-f:.]+\\]|[!-~&&[^/,@\\[\\]?#\":]]+):0*([1-9][0-9]{0,4})/*");

  static ServerAddress parse(String text) {
    Matcher match = SYNTAX.matcher(text.strip());
    if (!match.matches() || Integer.parseInt(match.group(3)) > 65535 || !isHost(match.group(2))) {
      throw Errors.invalid(
          "the server address `" + text + "` is invalid; write host:port, such as 127.0.0.1:7400");
    }
    String scheme = match.group(1) == null ? "" : match.group(1);
    return new ServerAddress(scheme, match.group(2), Integer.parseInt(match.group(3)));
  }

  private static boolean isHost(String host) {
    return !host.startsWith("[") || isUriHost(host);
  }

  /** Returns false for names that gRPC's resolver rejects, such as those with an underscore. */
  static boolean isUriHost(String host) {
    try {
      return new URI("//" + host).getHost() != null;
    } catch (URISyntaxException invalid) {
      return false;
    }
  }

  ServerAddress withoutScheme() {
    return new ServerAddress("", host, port);
  }

  @Override
  public String toString() {
    return host + ":" + port;
  }
}
