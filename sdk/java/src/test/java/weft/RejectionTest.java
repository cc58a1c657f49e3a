package weft;

import static org.junit.Assert.assertEquals;
import static org.junit.Assert.assertThrows;

import java.io.IOException;
import java.io.OutputStream;
import java.net.InetAddress;
import java.net.ServerSocket;
import java.net.Socket;
import java.time.Duration;
import java.util.HexFormat;
import java.util.Map;
import org.junit.Test;

public class RejectionTest {
  /** SETTINGS, and GOAWAY with INADEQUATE_SECURITY. */
  private static final byte[] REJECTION =
      HexFormat.of().parseHex("000000040000000000" + "000008070000000000" + "000000000000000c");

  @Test
  public void reportsWhyANodeRejectsTheConnection() throws IOException {
    try (ServerSocket server = new ServerSocket(0, 50, InetAddress.getByName("127.0.0.1"))) {
      new Thread(() -> rejectAll(server)).start();
      ClientBuilder builder =
          new ClientBuilder(Map.of())
              .servers("127.0.0.1:" + server.getLocalPort())
              .requestTimeout(Duration.ofSeconds(60));
      WeftException error = assertThrows(WeftException.class, builder::connect);
      assertEquals(WeftException.Code.TLS, error.code());
    }
  }

  private static void rejectAll(ServerSocket server) {
    while (!server.isClosed()) {
      try (Socket client = server.accept()) {
        client.getOutputStream().write(REJECTION);
        client.getInputStream().transferTo(OutputStream.nullOutputStream());
      } catch (IOException closed) {
        // The client has reset its connection, or the test has ended.
      }
    }
  }
}
