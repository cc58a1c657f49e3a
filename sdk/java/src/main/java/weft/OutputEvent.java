package weft;

import java.util.Objects;
import weft.v1.Output;

/**
 * An event that {@link ReceivedEvent#ackAndPublish} publishes.
 *
 * @param namespace the topic's namespace; empty for that of the acked event
 * @param topic the topic that receives the event
 * @param event the event
 */
public record OutputEvent(String namespace, String topic, WeftEvent event) {
  /** Checks that no component is null. */
  public OutputEvent {
    Objects.requireNonNull(namespace, "namespace");
    Objects.requireNonNull(topic, "topic");
    Objects.requireNonNull(event, "event");
  }

  /** Returns an output for a topic in the namespace of the acked event. */
  public static OutputEvent of(String topic, WeftEvent event) {
    return new OutputEvent("", topic, event);
  }

  Output toProto() {
    return Output.newBuilder()
        .setNamespace(namespace)
        .setTopic(topic)
        .setEvent(Tracing.inject(event.proto()))
        .build();
  }
}
