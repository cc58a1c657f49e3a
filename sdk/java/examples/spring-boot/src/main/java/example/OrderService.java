package example;

import java.time.Duration;
import java.util.concurrent.CompletableFuture;
import org.slf4j.Logger;
import org.slf4j.LoggerFactory;
import org.springframework.boot.SpringApplication;
import org.springframework.boot.autoconfigure.SpringBootApplication;
import org.springframework.boot.health.contributor.Health;
import org.springframework.boot.health.contributor.HealthIndicator;
import org.springframework.context.annotation.Bean;
import org.springframework.http.HttpStatus;
import org.springframework.http.ResponseEntity;
import org.springframework.web.bind.annotation.PostMapping;
import org.springframework.web.bind.annotation.RequestBody;
import org.springframework.web.bind.annotation.RestController;
import weft.ConnectionState;
import weft.EventSerializer;
import weft.GroupConsumer;
import weft.ReceivedEvent;
import weft.WeftClient;
import weft.WeftEvent;

/**
 * A service that publishes and consumes orders, reports its readiness, and shuts down gracefully.
 *
 * <p>On SIGTERM, Spring finishes the requests in progress, and then closes the consumer and the
 * client, because both beans are {@link AutoCloseable}.
 */
@SpringBootApplication
public class OrderService {
  private static final Logger LOG = LoggerFactory.getLogger(OrderService.class);
  private static final EventSerializer<Order> ORDERS = EventSerializer.json(Order.class);
  private static final Duration PUBLISH_TIMEOUT = Duration.ofSeconds(5);

  /** The body of a request, and the payload of an event. */
  public record Order(String customer, String item) {}

  public static void main(String[] arguments) {
    SpringApplication.run(OrderService.class, arguments);
  }

  @Bean
  WeftClient client() {
    return WeftClient.builder()
        .onStateChange((state, _) -> LOG.info("Weft is {}", state))
        .connect();
  }

  @Bean
  GroupConsumer billing(WeftClient client) {
    client.topics().ensure("orders");
    return client.consumer("orders", "billing").concurrency(8).startTyped(ORDERS, this::bill);
  }

  @Bean
  HealthIndicator weft(WeftClient client, GroupConsumer billing) {
    CompletableFuture<Void> consumerEnded = billing.completion();
    return () ->
        client.state() == ConnectionState.CONNECTED && !consumerEnded.isDone()
            ? Health.up().build()
            : Health.down().build();
  }

  private void bill(ReceivedEvent delivery, Order order) throws InterruptedException {
    LOG.info("billing {}", order.item());
    Thread.sleep(500); // Stands for a call to a payment provider.
    LOG.info("billed {}", order.item());
  }

  @RestController
  static class OrderController {
    private final WeftClient client;

    OrderController(WeftClient client) {
      this.client = client;
    }

    @PostMapping("/orders")
    CompletableFuture<ResponseEntity<String>> place(@RequestBody Order order) {
      if (order.customer() == null) {
        return CompletableFuture.completedFuture(
            ResponseEntity.badRequest().body("the order has no customer"));
      }
      WeftEvent event = WeftEvent.builder().key(order.customer()).value(ORDERS, order).build();
      return client
          .publishWithin("orders", event, PUBLISH_TIMEOUT)
          .handle((_, error) ->
              error == null
                  ? ResponseEntity.accepted().build()
                  : new ResponseEntity<>(error.getMessage(), HttpStatus.SERVICE_UNAVAILABLE));
    }
  }
}
