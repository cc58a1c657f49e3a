package weft;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import java.util.List;
import java.util.Map;
import java.util.Random;
import org.junit.jupiter.api.Test;
import weft.WeftException.Code;
import weft.v1.ErrorCode;

public class SettingsTest {
  @Test
  public void parsesAddresses() {
    assertEquals(new ServerAddress("", "a_b", 80), ServerAddress.parse(" a_b:80"));
    assertEquals(
        new ServerAddress("https", "[::1]", 7400), ServerAddress.parse("https://[::1]:7400/"));
    for (String text :
        List.of("a", "a:+80", "a:0", "a:65536", ":80", "::1:80", "[a]:80", "a/b:80", "a b:80")) {
      assertThrows(WeftException.class, () -> ServerAddress.parse(text), text);
    }
  }

  @Test
  public void randomAddressesRoundTripOrAreRejected() {
    List<String> pieces =
        List.of("a", ":", ":80", "[::1]", "[", "]", "/", "https://", "0", "99999", " ", "@");
    Random random = new Random(1);
    int accepted = 0;
    for (int round = 0; round < 5000; round++) {
      StringBuilder text = new StringBuilder();
      random
          .ints(random.nextInt(5), 0, pieces.size())
          .forEach(index -> text.append(pieces.get(index)));
      ServerAddress address;
      try {
        address = ServerAddress.parse(text.toString());
      } catch (WeftException error) {
        assertEquals(Code.INVALID_ARGUMENT, error.code());
        continue;
      }
      assertTrue(address.port() >= 1 && address.port() <= 65535);
      assertEquals(address.withoutScheme(), ServerAddress.parse(address.toString()));
      accepted++;
    }
    assertTrue(accepted > 10);
  }

  @Test
  public void optionsOverrideTheEnvironment() {
    ClientBuilder builder =
        new ClientBuilder(Map.of("WEFT_SERVER", "b:2, a:1", "WEFT_TOKEN", "weft_x\n"));
    assertEquals("[b:2, a:1]", builder.settings().seeds().toString());
    assertEquals("weft_x", builder.settings().tokens().current());
    ClientSettings settings = builder.servers("c:3").token("eyJy").settings();
    assertEquals("[c:3]", settings.seeds().toString());
    assertEquals("eyJy", settings.tokens().current());
  }

  @Test
  public void rejectsInvalidSettingsWithoutShowingTheToken() {
    assertThrows(
        WeftException.class,
        new ClientBuilder(Map.of()).servers("http://a:1", "https://b:1")::settings);
    assertThrows(
        WeftException.class, new ClientBuilder(Map.of("WEFT_TLS_KEY", "key.pem"))::settings);
    ClientBuilder builder = new ClientBuilder(Map.of()).token("secret");
    assertFalse(
        assertThrows(WeftException.class, builder::settings).getMessage().contains("secret"));
  }

  @Test
  public void knowsEveryErrorCodeOfTheProtocol() {
    for (ErrorCode code : ErrorCode.values()) {
      if (code != ErrorCode.UNRECOGNIZED && code != ErrorCode.ERROR_CODE_UNSPECIFIED) {
        WeftException error = Errors.fromProto(weft.v1.Error.newBuilder().setCode(code).build());
        assertEquals(code.name(), "ERROR_CODE_" + error.code());
      }
    }
  }
}
