package weft;

import io.grpc.ChannelCredentials;
import io.grpc.TlsChannelCredentials;
import java.io.ByteArrayInputStream;
import java.io.IOException;
import java.lang.System.Logger.Level;
import java.nio.charset.StandardCharsets;
import java.nio.file.Path;
import java.security.GeneralSecurityException;
import java.security.KeyFactory;
import java.security.PublicKey;
import java.security.Signature;
import java.security.cert.Certificate;
import java.security.cert.CertificateFactory;
import java.security.spec.PKCS8EncodedKeySpec;
import java.util.ArrayList;
import java.util.Base64;
import java.util.List;
import java.util.Map;
import java.util.function.Supplier;
import java.util.regex.Matcher;
import java.util.regex.Pattern;

/** Reads the TLS files for each connection attempt, so that renewals take effect. Thread-safe. */
final class TlsFiles implements Supplier<ChannelCredentials> {
  private static final Pattern PEM_BLOCK =
      Pattern.compile("-----BEGIN ([A-Z0-9 ]+)-----(.*?)-----END \\1-----", Pattern.DOTALL);
  private static final Map<String, String> SIGNATURE_BY_KEY_TYPE =
      Map.of("RSA", "SHA256withRSA", "EC", "SHA256withECDSA", "EdDSA", "EdDSA");

  private record PemBlock(String label, String base64) {
    byte[] content() {
      return Base64.getMimeDecoder().decode(base64);
    }
  }

  private final Path caFile;
  private final Path certificateFile;
  private final Path keyFile;
  private ChannelCredentials lastGood;
  private boolean isUnusable;

  /** Each path may be null. Throws INVALID_ARGUMENT if the files are unusable. */
  TlsFiles(Path caFile, Path certificateFile, Path keyFile) {
    this.caFile = caFile;
    this.certificateFile = certificateFile;
    this.keyFile = keyFile;
    lastGood = load();
  }

  /** Returns the previous credentials while the files are missing, half written or mismatched. */
  @Override
  public synchronized ChannelCredentials get() {
    try {
      lastGood = load();
      isUnusable = false;
    } catch (WeftException error) {
      if (!isUnusable) {
        isUnusable = true;
        EventLoop.LOG.log(Level.WARNING, "keeping the previous TLS files: " + error.detail());
      }
    }
    return lastGood;
  }

  private ChannelCredentials load() {
    TlsChannelCredentials.Builder tls = TlsChannelCredentials.newBuilder();
    try {
      if (caFile != null) {
        String authorities = TextFile.read("CA", caFile);
        firstCertificate(caFile, authorities);
        tls.trustManager(stream(authorities));
      }
      if (keyFile != null) {
        String chain = TextFile.read("certificate", certificateFile);
        String key = TextFile.read("key", keyFile);
        checkKey(firstCertificate(certificateFile, chain).getPublicKey(), key);
        tls.keyManager(stream(chain), stream(key));
      }
    } catch (IOException error) {
      throw Errors.invalid("the TLS files cannot be read: " + error);
    }
    return tls.build();
  }

  private static ByteArrayInputStream stream(String pem) {
    return new ByteArrayInputStream(pem.getBytes(StandardCharsets.UTF_8));
  }

  private static List<PemBlock> blocks(Path file, String text, String labelSuffix) {
    List<PemBlock> blocks = new ArrayList<>();
    int end = 0;
    for (Matcher match = PEM_BLOCK.matcher(text); match.find(); end = match.end()) {
      if (match.group(1).endsWith(labelSuffix)) {
        blocks.add(new PemBlock(match.group(1), match.group(2)));
      }
    }
    if (blocks.isEmpty() || text.indexOf("-----BEGIN", end) >= 0) {
      throw Errors.invalid(file + " has no complete " + labelSuffix + " block; pass a PEM file");
    }
    return blocks;
  }

  private static Certificate firstCertificate(Path file, String content) {
    PemBlock first = blocks(file, content, "CERTIFICATE").getFirst();
    try {
      return CertificateFactory.getInstance("X.509")
          .generateCertificate(new ByteArrayInputStream(first.content()));
    } catch (GeneralSecurityException | IllegalArgumentException error) {
      throw Errors.invalid(file + " has an invalid certificate (" + error + "); pass a PEM file");
    }
  }

  /** A renewal writes two files, and the TLS library would accept a key of the other generation. */
  private void checkKey(PublicKey certified, String content) {
    PemBlock key = blocks(keyFile, content, "PRIVATE KEY").getFirst();
    String algorithm = SIGNATURE_BY_KEY_TYPE.get(certified.getAlgorithm());
    // The TLS library supports further formats if Bouncy Castle is on the class path.
    if (algorithm != null
        && key.label().equals("PRIVATE KEY")
        && !signs(key, certified, algorithm)) {
      throw Errors.invalid(
          keyFile + " is not the key of " + certificateFile + "; use a matching pair");
    }
  }

  private static boolean signs(PemBlock key, PublicKey certified, String algorithm) {
    try {
      Signature signature = Signature.getInstance(algorithm);
      KeyFactory keys = KeyFactory.getInstance(certified.getAlgorithm());
      signature.initSign(keys.generatePrivate(new PKCS8EncodedKeySpec(key.content())));
      signature.update(certified.getEncoded());
      byte[] signed = signature.sign();

      signature.initVerify(certified);
      signature.update(certified.getEncoded());
      return signature.verify(signed);
    } catch (GeneralSecurityException | IllegalArgumentException invalid) {
      return false;
    }
  }
}
