package weft;

import com.google.protobuf.Message;
import io.grpc.LoadBalancerProvider;
import io.grpc.LoadBalancerRegistry;
import java.security.CodeSource;
import java.util.ServiceConfigurationError;
import weft.WeftException.Code;
import weft.v1.ClusterGrpc;
import weft.v1.Partitioner;
import weft.v1.WatchMembersRequest;

/** Detects and explains missing or incompatible libraries, which must not look like an outage. */
final class ClassPath {
  private static final String PICK_FIRST_PROVIDER =
      "io.grpc.internal.PickFirstLoadBalancerProvider";

  private ClassPath() {}

  /** Uses each library once, on the application's thread. */
  static void verify() {
    try {
      ClusterGrpc.getWatchMembersMethod();
      WatchMembersRequest.newBuilder().setHeartbeatMs(1).build().toByteString();
      Partitioning.partition(Partitioner.forNumber(0), new byte[1], 1);
      registerPickFirst();
    } catch (LinkageError | ServiceConfigurationError | ReflectiveOperationException error) {
      throw explain(error);
    }
  }

  /**
   * Several gRPC jars have service files of the same name, and a shaded jar keeps only one of them
   * by default. That can lose the load balancer that every channel needs.
   */
  private static void registerPickFirst() throws ReflectiveOperationException {
    LoadBalancerRegistry registry = LoadBalancerRegistry.getDefaultRegistry();
    if (registry.getProvider("pick_first") == null) {
      Class<?> provider = Class.forName(PICK_FIRST_PROVIDER);
      registry.register((LoadBalancerProvider) provider.getConstructor().newInstance());
    }
  }

  /** Returns the explanation if a failure has a class-loading error as a cause, or else null. */
  static WeftException find(Throwable thrown) {
    for (Throwable cause = thrown; cause != null; cause = cause.getCause()) {
      if (cause instanceof LinkageError
          || cause instanceof ClassNotFoundException
          || cause instanceof ServiceConfigurationError) {
        return explain(cause);
      }
    }
    return null;
  }

  private static WeftException explain(Throwable cause) {
    Throwable shown =
        cause.getMessage() == null && cause.getCause() != null ? cause.getCause() : cause;
    String text =
        "a library on the class path is missing or incompatible (%s); use protobuf-java 3.25, or"
            + " 4.28 or later, and one version of all io.grpc artifacts. Protobuf is loaded"
            + " from %s";
    WeftException error =
        Errors.permanent(Code.FAILED_PRECONDITION, text.formatted(shown, protobufLocation()));
    error.initCause(cause);
    return error;
  }

  private static Object protobufLocation() {
    try {
      CodeSource source = Message.class.getProtectionDomain().getCodeSource();
      return source == null ? "an unknown location" : source.getLocation();
    } catch (LinkageError missing) {
      return "nowhere";
    }
  }
}
