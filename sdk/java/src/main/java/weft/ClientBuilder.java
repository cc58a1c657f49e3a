package weft;

import io.grpc.ChannelCredentials;
import io.grpc.InsecureChannelCredentials;
import java.net.InetAddress;
import java.nio.file.Path;
import java.time.Duration;
import java.util.Arrays;
import java.util.Collection;
import java.util.List;
import java.util.Map;
import java.util.Objects;
import java.util.function.BiConsumer;
import java.util.function.Supplier;

/** Configures a {@link WeftClient}. Options override the environment variables that they name. */
public final class ClientBuilder {
  Endpoint.Resolver resolver = InetAddress::getAllByName;

  private final Map<String, String> environment;
  private List<String> servers = List.of();
  private boolean seedsOnly;
  private boolean ignoreRedirects;
  private String zone;
  private String namespace = "";
  private String token;
  private Path tokenFile;
  private Path caFile;
  private Path certificateFile;
  private Path keyFile;
  private int requestTimeoutMs = 10_000;
  private int closeTimeoutMs = 10_000;
  private boolean isCloseTimeoutDefault = true;
  private BiConsumer<ConnectionState, WeftException> stateListener = (_, _) -> {};

  ClientBuilder(Map<String, String> environment) {
    this.environment = environment;
    caFile = pathVariable("WEFT_TLS_CA");
    certificateFile = pathVariable("WEFT_TLS_CERT");
    keyFile = pathVariable("WEFT_TLS_KEY");
  }

  /**
   * Sets the seed nodes as {@code host:port}. They are tried in random order, and so are the IP
   * addresses of a name. The prefix {@code https://} selects TLS. Defaults to the comma-separated
   * {@code WEFT_SERVER}, or else 127.0.0.1:7400.
   */
  public ClientBuilder servers(String... servers) {
    return servers(List.of(servers));
  }

  /** Sets the seed nodes; see {@link #servers(String...)}. */
  public ClientBuilder servers(Collection<String> servers) {
    this.servers = List.copyOf(servers);
    return this;
  }

  /** Disables member discovery. Use it if the nodes' own addresses are not reachable. */
  public ClientBuilder seedsOnly(boolean seedsOnly) {
    this.seedsOnly = seedsOnly;
    return this;
  }

  /**
   * Stays with this cluster after a switch to its standby, as a tool that administers it must. By
   * default, the client moves to the standby.
   */
  public ClientBuilder ignoreRedirects(boolean ignoreRedirects) {
    this.ignoreRedirects = ignoreRedirects;
    return this;
  }

  /** Prefers the nodes in a zone, unless {@link #seedsOnly} is set. Defaults to WEFT_ZONE. */
  public ClientBuilder zone(String zone) {
    this.zone = zone;
    return this;
  }

  /** Sets the namespace of topics and services. Defaults to the agent's, or "default". */
  public ClientBuilder namespace(String namespace) {
    this.namespace = Objects.requireNonNull(namespace, "namespace");
    return this;
  }

  /** Sets the token. Defaults to {@code WEFT_TOKEN}, or the content of {@code WEFT_TOKEN_FILE}. */
  public ClientBuilder token(String token) {
    this.token = Objects.requireNonNull(token, "token");
    return this;
  }

  /**
   * Sets the file that contains the token ({@code WEFT_TOKEN_FILE}). A non-empty {@link #token}
   * takes precedence. The file must hold a token when the client connects.
   *
   * <p>The file is read again at most once per second, and whenever a node rejects the token. While
   * it is missing, empty or invalid, the previous token stays in use.
   *
   * <pre>{@code
   * WeftClient.builder().tokenFile(Path.of("/var/run/secrets/weft/token")).connect();
   * }</pre>
   */
  public ClientBuilder tokenFile(Path tokenFile) {
    this.tokenFile = Objects.requireNonNull(tokenFile, "tokenFile");
    return this;
  }

  /**
   * Enables TLS, and trusts the CAs in a PEM file, not the JVM's ({@code WEFT_TLS_CA}). The file is
   * read again for each connection.
   */
  public ClientBuilder tlsCa(Path caFile) {
    this.caFile = Objects.requireNonNull(caFile, "caFile");
    return this;
  }

  /**
   * Enables TLS with a client certificate and its PKCS #8 key, both in PEM ({@code WEFT_TLS_CERT}
   * and {@code WEFT_TLS_KEY}). The files are read again for each connection.
   */
  public ClientBuilder tlsIdentity(Path certificateFile, Path keyFile) {
    this.certificateFile = Objects.requireNonNull(certificateFile, "certificateFile");
    this.keyFile = Objects.requireNonNull(keyFile, "keyFile");
    return this;
  }

  /**
   * Limits connecting, subscribing and each request, including retries. Defaults to 10 s. For a
   * JVM's first connection, up to a minute of class loading does not count.
   */
  public ClientBuilder requestTimeout(Duration timeout) {
    requestTimeoutMs = Errors.millis("requestTimeout", timeout, 1, Integer.MAX_VALUE);
    return this;
  }

  /**
   * Limits each wait of closing: for handlers, acks and pending events. Defaults to 10 s. After
   * SIGTERM, the default does not apply to handlers.
   */
  public ClientBuilder closeTimeout(Duration timeout) {
    closeTimeoutMs = Errors.millis("closeTimeout", timeout, 0, Integer.MAX_VALUE);
    isCloseTimeoutDefault = false;
    return this;
  }

  /**
   * Sets a listener for each change of the connection state, beginning with {@code CONNECTED}. Its
   * second argument is the reason for {@code RECONNECTING}, and otherwise null.
   *
   * <p>Calls run in order on a thread of the client's pool, and may use and close the client.
   * Closing does not wait for them.
   */
  public ClientBuilder onStateChange(BiConsumer<ConnectionState, WeftException> listener) {
    stateListener = Objects.requireNonNull(listener, "listener");
    return this;
  }

  /**
   * Connects to the first node that responds. Afterwards the client reconnects after any error,
   * until it is closed. Its threads use the context class loader of the calling thread.
   *
   * @throws WeftException if a setting is invalid, a library is missing or incompatible ({@code
   *     FAILED_PRECONDITION}), TLS or authentication fails, the nodes are too old ({@code
   *     FEATURE_LEVEL}), or none responds within the request timeout
   */
  public WeftClient connect() {
    ClassPath.verify();
    return WeftClient.open(settings());
  }

  ClientSettings settings() {
    List<String> lists = servers.isEmpty() ? List.of(variable("WEFT_SERVER")) : servers;
    List<ServerAddress> seeds =
        lists.stream()
            .flatMap(list -> Arrays.stream(list.split(",")))
            .filter(address -> !address.isBlank())
            .map(ServerAddress::parse)
            .toList();
    if (seeds.isEmpty() && !servers.isEmpty()) {
      throw Errors.invalid("the server list is blank; write host:port, such as 127.0.0.1:7400");
    }
    if (seeds.isEmpty()) {
      seeds = List.of(ServerAddress.parse("127.0.0.1:7400"));
    }
    if (!namespace.matches("[!-~]*")) {
      throw Errors.invalid("the namespace is invalid; use letters, digits, '.', '_' and '-'");
    }
    Supplier<ChannelCredentials> credentials = credentials(seeds);
    TokenSource tokens = resolveTokens();
    return new ClientSettings(
        seeds.stream().map(ServerAddress::withoutScheme).distinct().toList(),
        seedsOnly,
        ignoreRedirects,
        zone == null ? variable("WEFT_ZONE") : zone,
        resolver,
        credentials,
        tokens,
        tokens.hasFile() || keyFile != null && credentials instanceof TlsFiles,
        namespace,
        requestTimeoutMs,
        closeTimeoutMs,
        isCloseTimeoutDefault,
        stateListener);
  }

  private TokenSource resolveTokens() {
    if (token == null && tokenFile == null) {
      return TokenSource.of(variable("WEFT_TOKEN"), pathVariable("WEFT_TOKEN_FILE"));
    }
    return TokenSource.of(Objects.requireNonNullElse(token, ""), tokenFile);
  }

  private Supplier<ChannelCredentials> credentials(List<ServerAddress> seeds) {
    boolean hasHttps = seeds.stream().anyMatch(seed -> seed.scheme().equals("https"));
    boolean hasHttp = seeds.stream().anyMatch(seed -> seed.scheme().equals("http"));
    if (hasHttps && hasHttp) {
      throw Errors.invalid("the servers mix https:// and http://; use TLS for all or for none");
    }
    if ((certificateFile == null) != (keyFile == null)) {
      throw Errors.invalid("only one of WEFT_TLS_CERT and WEFT_TLS_KEY is set; set both");
    }
    if (hasHttp || !hasHttps && caFile == null && keyFile == null) {
      return InsecureChannelCredentials::create;
    }
    return new TlsFiles(caFile, certificateFile, keyFile);
  }

  private String variable(String name) {
    return environment.getOrDefault(name, "");
  }

  private Path pathVariable(String name) {
    return variable(name).isEmpty() ? null : Path.of(variable(name));
  }
}
