package weft;

import com.google.protobuf.MessageLite;
import com.google.protobuf.Parser;
import java.io.IOException;

/**
 * Converts between values and event payloads. Implementations must be thread-safe.
 *
 * <pre>{@code
 * EventSerializer<Order> orders = EventSerializer.json(Order.class);
 * client.publish("orders", WeftEvent.builder().key("customer-7").value(orders, order).build());
 * client.consumer("orders", "billing").startTyped(orders, (delivery, value) -> bill(value));
 * }</pre>
 *
 * @param <T> the type of the values
 */
public interface EventSerializer<T> {
  /** Returns the media type of the payloads. */
  String contentType();

  /**
   * Returns the payload for a value.
   *
   * @throws IOException if the value cannot be encoded
   */
  byte[] serialize(T value) throws IOException;

  /**
   * Returns the value in a payload.
   *
   * @throws IOException if the payload is invalid
   */
  T deserialize(byte[] data) throws IOException;

  /** Returns a serializer for {@code application/json}. It uses Gson, which comes with gRPC. */
  static <T> EventSerializer<T> json(Class<T> type) {
    return new JsonSerializer<>(type);
  }

  /** Returns a serializer for {@code application/protobuf}: {@code protobuf(Order.parser())}. */
  static <T extends MessageLite> EventSerializer<T> protobuf(Parser<T> parser) {
    return new EventSerializer<>() {
      @Override
      public String contentType() {
        return "application/protobuf";
      }

      @Override
      public byte[] serialize(T value) {
        return value.toByteArray();
      }

      @Override
      public T deserialize(byte[] data) throws IOException {
        return parser.parseFrom(data);
      }
    };
  }
}
