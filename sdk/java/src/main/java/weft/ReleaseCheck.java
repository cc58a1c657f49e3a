package weft;

import io.grpc.CallOptions;
import io.grpc.ClientCall;
import io.grpc.Metadata;
import io.grpc.Status;
import java.util.concurrent.TimeUnit;
import java.util.function.Consumer;
import weft.WeftException.Code;
import weft.v1.ClusterGrpc;
import weft.v1.GetVersionRequest;
import weft.v1.Version;

/** Rejects an old cluster, which would ignore the fields it does not know, and report success. */
final class ReleaseCheck extends ClientCall.Listener<Version> {
  /** The level of release 0.6.0. No earlier node can run at it, so it also proves the release. */
  private static final int FEATURE_LEVEL_MIN = 6;

  private static final int TIMEOUT_SECONDS = 5;

  private final AuthenticatedCall<GetVersionRequest, Version> call;
  private final Consumer<WeftException> onResult;
  private Version node = Version.getDefaultInstance();

  private ReleaseCheck(
      AuthenticatedCall<GetVersionRequest, Version> call, Consumer<WeftException> onResult) {
    this.call = call;
    this.onResult = onResult;
  }

  /** {@code onResult} runs on the loop, with the reason not to use the node or with null. */
  static void start(NodeConnection connection, EventLoop loop, Consumer<WeftException> onResult) {
    CallOptions options =
        CallOptions.DEFAULT.withExecutor(loop).withDeadlineAfter(TIMEOUT_SECONDS, TimeUnit.SECONDS);
    AuthenticatedCall<GetVersionRequest, Version> call =
        connection.newCall(ClusterGrpc.getGetVersionMethod(), options);
    call.start(new ReleaseCheck(call, onResult), new Metadata());
    call.request(2);
    call.sendMessage(GetVersionRequest.getDefaultInstance());
    call.halfClose();
  }

  @Override
  public void onMessage(Version version) {
    node = version;
  }

  @Override
  public void onClose(Status status, Metadata trailers) {
    onResult.accept(status.isOk() ? rejection() : call.errorOf(status, trailers));
  }

  private WeftException rejection() {
    if (node.getFeatureLevel() >= FEATURE_LEVEL_MIN) {
      return null;
    }
    if (node.getFeatureLevel() == 0) {
      return Errors.unreachable("the node is starting");
    }
    String text =
        "the node runs release %s at feature level %d, but this client needs level %d; upgrade all"
            + " nodes to 0.6.0, then run `weft cluster upgrade finalize`";
    return Errors.permanent(
        Code.FEATURE_LEVEL,
        text.formatted(node.getVersion(), node.getFeatureLevel(), FEATURE_LEVEL_MIN));
  }
}
