import com.fasterxml.jackson.databind.JsonNode;
import java.io.IOException;
import java.nio.file.Files;
import java.nio.file.Path;
import java.util.HashMap;
import java.util.Map;

/** Translates a job's address and credentials into settings of the Java client. */
final class ConnectionSettings {
    private static final String PLAIN =
            "org.apache.kafka.common.security.plain.PlainLoginModule required username=\"%s\" password=\"%s\";";
    private static final String SCRAM =
            "org.apache.kafka.common.security.scram.ScramLoginModule required username=\"%s\" password=\"%s\";";
    private static final String OAUTHBEARER =
            "org.apache.kafka.common.security.oauthbearer.OAuthBearerLoginModule required token=\"%s\";";

    private ConnectionSettings() {}

    static Map<String, Object> of(JsonNode job, Map<String, String> additional) throws IOException {
        Map<String, Object> settings = new HashMap<>(additional);
        settings.put("bootstrap.servers", job.get("bootstrap").asText());
        if (!job.hasNonNull("security")) {
            return settings;
        }

        JsonNode security = job.get("security");
        String mechanism = security.get("mechanism").asText();
        settings.put("ssl.truststore.type", "PEM");
        settings.put("ssl.truststore.location", security.get("ca").asText());
        if (mechanism.equals("CERTIFICATE")) {
            settings.put("security.protocol", "SSL");
            settings.put("ssl.keystore.type", "PEM");
            settings.put("ssl.keystore.certificate.chain", Files.readString(Path.of(security.get("certificate").asText())));
            settings.put("ssl.keystore.key", Files.readString(Path.of(security.get("key").asText())));
            return settings;
        }

        String token = security.get("token").asText();
        settings.put("security.protocol", "SASL_SSL");
        settings.put("sasl.mechanism", mechanism);
        if (mechanism.equals("PLAIN")) {
            settings.put("sasl.jaas.config", PLAIN.formatted(security.get("user").asText(), token));
        } else if (mechanism.startsWith("SCRAM")) {
            settings.put("sasl.jaas.config", SCRAM.formatted(security.get("user").asText(), token));
        } else {
            settings.put("sasl.jaas.config", OAUTHBEARER.formatted(token));
            settings.put("sasl.login.callback.handler.class", FixedTokenLogin.class);
        }
        return settings;
    }
}
