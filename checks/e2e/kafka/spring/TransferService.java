import java.util.Map;
import java.util.Set;
import java.util.concurrent.ConcurrentHashMap;
import org.apache.kafka.common.serialization.StringDeserializer;
import org.apache.kafka.common.serialization.StringSerializer;
import org.springframework.context.annotation.AnnotationConfigApplicationContext;
import org.springframework.context.annotation.Bean;
import org.springframework.context.annotation.Configuration;
import org.springframework.kafka.annotation.EnableKafka;
import org.springframework.kafka.annotation.KafkaListener;
import org.springframework.kafka.config.ConcurrentKafkaListenerContainerFactory;
import org.springframework.kafka.core.DefaultKafkaConsumerFactory;
import org.springframework.kafka.core.DefaultKafkaProducerFactory;
import org.springframework.kafka.core.KafkaTemplate;
import org.springframework.kafka.core.ProducerFactory;
import org.springframework.kafka.transaction.KafkaTransactionManager;

/**
 * A Spring application that copies each transfer to {@code TOPIC.debits} and {@code TOPIC.credits}, in one transaction.
 *
 * <p>The system properties are {@code bootstrap}, {@code topic} and {@code transactional}. A transfer whose value starts with
 * {@code flaky} fails once, between its two records.
 */
@Configuration(proxyBeanMethods = false)
@EnableKafka
public final class TransferService {
    private static final String BOOTSTRAP = System.getProperty("bootstrap");
    private static final String TOPIC = System.getProperty("topic");

    public static void main(String[] arguments) {
        new AnnotationConfigApplicationContext(TransferService.class).registerShutdownHook();
    }

    @Bean
    ProducerFactory<String, String> producerFactory() {
        Map<String, Object> settings = Map.of("bootstrap.servers", BOOTSTRAP);
        var factory = new DefaultKafkaProducerFactory<>(settings, new StringSerializer(), new StringSerializer());
        if (Boolean.getBoolean("transactional")) {
            factory.setTransactionIdPrefix(TOPIC + "-");
        }
        return factory;
    }

    @Bean
    ConcurrentKafkaListenerContainerFactory<String, String> kafkaListenerContainerFactory(ProducerFactory<String, String> producers) {
        Map<String, Object> settings = Map.of("bootstrap.servers", BOOTSTRAP, "auto.offset.reset", "earliest");
        var factory = new ConcurrentKafkaListenerContainerFactory<String, String>();
        factory.setConsumerFactory(new DefaultKafkaConsumerFactory<>(settings, new StringDeserializer(), new StringDeserializer()));
        if (producers.transactionCapable()) {
            factory.getContainerProperties().setKafkaAwareTransactionManager(new KafkaTransactionManager<>(producers));
        }
        return factory;
    }

    @Bean
    TransferListener listener(ProducerFactory<String, String> producers) {
        return new TransferListener(new KafkaTemplate<>(producers));
    }

    /** Runs in the container's transaction. */
    public static final class TransferListener {
        private final KafkaTemplate<String, String> template;
        private final Set<String> attempted = ConcurrentHashMap.newKeySet();

        TransferListener(KafkaTemplate<String, String> template) {
            this.template = template;
        }

        @KafkaListener(topics = "${topic}", groupId = "${topic}")
        public void handle(String transfer) {
            template.send(TOPIC + ".debits", transfer, transfer).join();
            if (transfer.startsWith("flaky") && attempted.add(transfer)) {
                throw new IllegalStateException("the transfer failed after its debit");
            }
            template.send(TOPIC + ".credits", transfer, transfer);
        }
    }
}
