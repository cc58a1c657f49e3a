package weft;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertThrows;

import java.util.List;
import org.junit.jupiter.api.Test;
import weft.WeftException.Code;
import weft.v1.Topic;

public class SerializerTest {
  record Order(String item, int count) {}

  private static final EventSerializer<Order> ORDERS = EventSerializer.json(Order.class);

  @Test
  public void valuesRoundTripWithTheirContentType() {
    WeftEvent order = WeftEvent.builder().value(ORDERS, new Order("<café>", 2)).build();
    assertEquals("{\"item\":\"<café>\",\"count\":2}", order.text());
    assertEquals("application/json", order.contentType());
    assertEquals(new Order("<café>", 2), order.decode(ORDERS));

    EventSerializer<Topic> topics = EventSerializer.protobuf(Topic.parser());
    Topic topic = Topic.newBuilder().setPartitions(3).build();
    WeftEvent event = WeftEvent.builder().contentType("own").value(topics, topic).build();
    assertEquals("own", event.contentType());
    assertEquals(topic, event.decode(topics));
  }

  @Test
  public void rejectsWhatIsNotJsonOfTheType() {
    for (String text :
        List.of("", "espresso", "{item: 'a'}", "{} {}", "[]", "{\"count\": \"a\"}")) {
      WeftEvent event = WeftEvent.of("", text);
      assertEquals(
          Code.INVALID_ARGUMENT,
          assertThrows(WeftException.class, () -> event.decode(ORDERS), text).code(),
          text);
    }
    WeftEvent notUtf8 = WeftEvent.of("", new byte[] {'"', (byte) 0xff, '"'});
    assertThrows(WeftException.class, () -> notUtf8.decode(EventSerializer.json(String.class)));
  }
}
