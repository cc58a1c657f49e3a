import java.util.Map;
import org.apache.kafka.clients.admin.NewTopic;
import org.apache.kafka.clients.consumer.ConsumerRecord;
import org.apache.kafka.common.serialization.StringDeserializer;
import org.apache.kafka.common.serialization.StringSerializer;
import org.springframework.context.annotation.AnnotationConfigApplicationContext;
import org.springframework.context.annotation.Bean;
import org.springframework.context.annotation.Configuration;
import org.springframework.kafka.annotation.DltHandler;
import org.springframework.kafka.annotation.EnableKafka;
import org.springframework.kafka.annotation.KafkaListener;
import org.springframework.kafka.annotation.RetryableTopic;
import org.springframework.kafka.config.ConcurrentKafkaListenerContainerFactory;
import org.springframework.kafka.config.TopicBuilder;
import org.springframework.kafka.core.DefaultKafkaConsumerFactory;
import org.springframework.kafka.core.DefaultKafkaProducerFactory;
import org.springframework.kafka.core.KafkaAdmin;
import org.springframework.kafka.core.KafkaTemplate;
import org.springframework.scheduling.TaskScheduler;
import org.springframework.scheduling.concurrent.ThreadPoolTaskScheduler;

/**
 * A Spring application with retry and dead-letter topics, whose KafkaAdmin declares its topic.
 *
 * <p>The system properties are {@code bootstrap}, {@code topic} and {@code partitions}. An order whose value starts with
 * {@code flaky} fails once, and one that starts with {@code poison} always. Prints the topic and value of each finished order.
 */
@Configuration(proxyBeanMethods = false)
@EnableKafka
public final class OrderService {
    private static final String BOOTSTRAP = System.getProperty("bootstrap");
    private static final String TOPIC = System.getProperty("topic");
    /** Makes a stack trace of more than 20 KB, which Spring puts into a header. */
    private static final int STACK_DEPTH = 500;

    public static void main(String[] arguments) {
        new AnnotationConfigApplicationContext(OrderService.class).registerShutdownHook();
    }

    @Bean
    KafkaAdmin admin() {
        var admin = new KafkaAdmin(Map.of("bootstrap.servers", BOOTSTRAP));
        admin.setFatalIfBrokerNotAvailable(true);
        admin.setModifyTopicConfigs(true);
        return admin;
    }

    @Bean
    NewTopic orders() {
        var settings = Map.of("retention.ms", "-1", "segment.ms", "600000", "compression.type", "lz4");
        return TopicBuilder.name(TOPIC).partitions(Integer.getInteger("partitions")).configs(settings).build();
    }

    @Bean
    KafkaTemplate<String, String> kafkaTemplate() {
        Map<String, Object> settings = Map.of("bootstrap.servers", BOOTSTRAP);
        return new KafkaTemplate<>(new DefaultKafkaProducerFactory<>(settings, new StringSerializer(), new StringSerializer()));
    }

    @Bean
    ConcurrentKafkaListenerContainerFactory<String, String> kafkaListenerContainerFactory() {
        Map<String, Object> settings = Map.of("bootstrap.servers", BOOTSTRAP, "auto.offset.reset", "earliest");
        var factory = new ConcurrentKafkaListenerContainerFactory<String, String>();
        factory.setConsumerFactory(new DefaultKafkaConsumerFactory<>(settings, new StringDeserializer(), new StringDeserializer()));
        return factory;
    }

    @Bean
    TaskScheduler scheduler() {
        return new ThreadPoolTaskScheduler();
    }

    @Bean
    OrderListener listener() {
        return new OrderListener();
    }

    /** Consumes the topic, its retry topic and its dead-letter topic. */
    public static final class OrderListener {
        @RetryableTopic
        @KafkaListener(topics = "${topic}", groupId = "${topic}")
        public void handle(ConsumerRecord<String, String> order) {
            if (order.value().startsWith("poison") || (order.value().startsWith("flaky") && order.topic().equals(TOPIC))) {
                fail(STACK_DEPTH);
            }
            print(order);
        }

        @DltHandler
        public void print(ConsumerRecord<String, String> order) {
            System.out.println("[\"" + order.topic() + "\",\"" + order.value() + "\"]");
        }

        private static void fail(int depth) {
            if (depth == 0) {
                throw new IllegalStateException("the order cannot be processed");
            }
            fail(depth - 1);
        }
    }
}
