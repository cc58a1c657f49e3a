package weft;

import java.net.InetAddress;
import java.net.Proxy;
import java.net.ProxySelector;
import java.net.URI;
import java.net.UnknownHostException;
import java.util.ArrayList;
import java.util.Collections;
import java.util.List;

/**
 * One IP address of a node's name. A frozen node still accepts TCP connections, so gRPC alone would
 * never get past it to the name's next address. {@code ip} is null if a proxy resolves the name.
 */
record Endpoint(ServerAddress address, InetAddress ip) {
  /** Looks up the IP addresses of a host. Tests replace it. */
  interface Resolver {
    InetAddress[] lookUp(String host) throws UnknownHostException;
  }

  /** Returns the endpoints of an address in random order. This blocks. */
  static List<Endpoint> resolve(ServerAddress address, Resolver resolver) {
    List<Endpoint> endpoints = new ArrayList<>();
    if (isProxied(address)) {
      endpoints.add(new Endpoint(address, null));
      return endpoints;
    }
    try {
      for (InetAddress ip : resolver.lookUp(address.host())) {
        endpoints.add(new Endpoint(address, ip));
      }
    } catch (UnknownHostException error) {
      throw Errors.unreachable("the name cannot be resolved: " + error.getMessage());
    }
    Collections.shuffle(endpoints);
    return endpoints;
  }

  private static boolean isProxied(ServerAddress address) {
    ProxySelector selector = ProxySelector.getDefault();
    return selector != null
        && ServerAddress.isUriHost(address.host())
        && selector.select(URI.create("https://" + address)).stream()
            .limit(1)
            .anyMatch(proxy -> proxy.type() != Proxy.Type.DIRECT);
  }
}
