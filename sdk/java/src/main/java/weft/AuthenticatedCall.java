package weft;

import io.grpc.ClientCall;
import io.grpc.ForwardingClientCall.SimpleForwardingClientCall;
import io.grpc.Metadata;
import io.grpc.Status;
import weft.WeftException.Code;
import weft.WeftException.RetryClass;

/** A call that sends the token that is current when it starts. */
final class AuthenticatedCall<Q, R> extends SimpleForwardingClientCall<Q, R> {
  private static final Metadata.Key<String> TOKEN =
      Metadata.Key.of("weft-token", Metadata.ASCII_STRING_MARSHALLER);

  private final TokenSource tokens;
  private String sentToken = "";

  AuthenticatedCall(ClientCall<Q, R> call, TokenSource tokens) {
    super(call);
    this.tokens = tokens;
  }

  @Override
  public void start(Listener<R> listener, Metadata headers) {
    sentToken = tokens.current();
    if (!sentToken.isEmpty()) {
      headers.put(TOKEN, sentToken);
    }
    super.start(listener, headers);
  }

  /**
   * Returns the error of an operation's call. A TLS failure concerns only its connection, which the
   * client replaces with one that uses the current files.
   */
  WeftException errorOf(Status status, Metadata trailers) {
    WeftException error = Errors.fromStatus(status, trailers);
    if (error.code() == Code.TLS) {
      return new WeftException(Code.UNREACHABLE, RetryClass.IF_IDEMPOTENT, error.detail());
    }
    return classify(error);
  }

  /** Makes the rejection of this call's token retryable if the token file has been rotated. */
  WeftException classify(WeftException error) {
    if (error.code() != Code.UNAUTHENTICATED || !tokens.isReplaced(sentToken)) {
      return error;
    }
    // A node also terminates calls in progress when their token expires, so the call may have
    // taken effect.
    return new WeftException(error.code(), RetryClass.IF_IDEMPOTENT, error.detail());
  }
}
