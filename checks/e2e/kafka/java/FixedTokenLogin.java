import java.time.Duration;
import java.util.List;
import java.util.Map;
import java.util.Set;
import javax.security.auth.callback.Callback;
import javax.security.auth.callback.UnsupportedCallbackException;
import javax.security.auth.login.AppConfigurationEntry;
import org.apache.kafka.common.security.auth.AuthenticateCallbackHandler;
import org.apache.kafka.common.security.oauthbearer.OAuthBearerToken;
import org.apache.kafka.common.security.oauthbearer.OAuthBearerTokenCallback;

/** Supplies the JAAS option {@code token} to OAUTHBEARER, in place of an identity provider. */
public final class FixedTokenLogin implements AuthenticateCallbackHandler {
    private FixedToken token;

    private record FixedToken(String value, Set<String> scope, long lifetimeMs, String principalName, Long startTimeMs)
            implements OAuthBearerToken {}

    @Override
    public void configure(Map<String, ?> settings, String mechanism, List<AppConfigurationEntry> entries) {
        long expiresMs = System.currentTimeMillis() + Duration.ofHours(1).toMillis();
        token = new FixedToken((String) entries.get(0).getOptions().get("token"), Set.of(), expiresMs, "token", null);
    }

    @Override
    public void handle(Callback[] callbacks) throws UnsupportedCallbackException {
        for (Callback callback : callbacks) {
            if (!(callback instanceof OAuthBearerTokenCallback tokenCallback)) {
                throw new UnsupportedCallbackException(callback);
            }
            tokenCallback.token(token);
        }
    }

    @Override
    public void close() {}
}
