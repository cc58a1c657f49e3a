package weft.conformance;

import com.google.gson.JsonElement;
import java.time.Duration;
import java.time.Instant;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import weft.EventSerializer;
import weft.PublishReceipt;
import weft.WeftEvent;
import weft.WeftException;
import weft.v1.Handled;
import weft.v1.Job;
import weft.v1.QueuedCall;
import weft.v1.RawHeader;

/** Converts between the SDK's types and the JSON of the conformance suite. */
final class Codec {
  static final EventSerializer<JsonElement> JSON = EventSerializer.json(JsonElement.class);

  private Codec() {}

  static WeftEvent event(Json json) {
    WeftEvent.Builder event =
        WeftEvent.builder()
            .key(json.bytes("key"))
            .data(json.bytes("data"))
            .id(json.text("id"))
            .source(json.text("source"))
            .type(json.text("type"))
            .subject(json.text("subject"))
            .contentType(json.text("content_type"))
            .time(Instant.ofEpochMilli(json.number("time_ms")));
    json.child("headers").textFields().forEach(event::header);
    for (Json header : json.children("raw_headers")) {
      event.rawHeader(header.text("name"), header.has("value") ? header.bytes("value") : null);
    }
    if (json.object().has("json")) {
      event.value(JSON, json.object().get("json"));
    }
    if (json.flag("empty_key")) {
      event.emptyKey();
    }
    if (json.flag("null_data")) {
      event.nullData();
    }
    if (json.number("delay_ms") > 0) {
      event.delay(Duration.ofMillis(json.number("delay_ms")));
    }
    if (json.flag("replace")) {
      event.replace();
    }
    return event.build();
  }

  static Map<String, Object> event(WeftEvent event, Map<String, Object> position) {
    Map<String, Object> json = new HashMap<>(position);
    json.put("key", Json.base64(event.keyBytes()));
    json.put("data", Json.base64(event.data()));
    json.put("id", event.id());
    json.put("source", event.source());
    json.put("type", event.type());
    json.put("subject", event.subject());
    json.put("content_type", event.contentType());
    json.put("time_ms", event.time().toEpochMilli());
    json.put("headers", new HashMap<>(event.headers()));
    json.put("raw_headers", event.rawHeaders().stream().map(Codec::rawHeader).toList());
    json.put("empty_key", event.hasEmptyKey());
    json.put("null_data", event.hasNullData());
    return json;
  }

  private static Map<String, Object> rawHeader(RawHeader header) {
    Map<String, Object> json = new HashMap<>();
    json.put("name", header.getName());
    json.put("value", header.hasValue() ? Json.base64(header.getValue().toByteArray()) : null);
    return json;
  }

  static Map<String, Object> position(String topic, int partition, long offset) {
    return Map.of("topic", topic, "partition", partition, "offset", offset);
  }

  static Map<String, Object> result(PublishReceipt receipt, Throwable error) {
    if (error != null) {
      return Map.of("error", error(error));
    }
    Map<String, Object> json = new HashMap<>();
    json.put("partition", receipt.partition());
    json.put("duplicate", receipt.duplicate());
    receipt.offset().ifPresent(offset -> json.put("offset", offset));
    receipt.ticket().ifPresent(ticket -> json.put("ticket", ticket));
    List<Map<String, Object>> handled = receipt.handled().stream().map(Codec::handled).toList();
    json.put("handled", handled);
    return json;
  }

  private static Map<String, Object> handled(Handled handled) {
    return Map.of(
        "group", handled.getGroup(),
        "outcome", handled.getOutcome().name().replace("HANDLED_AS_", ""),
        "result", Json.base64(handled.getResult().toByteArray()));
  }

  static Map<String, Object> call(QueuedCall call) {
    return Map.of(
        "call_id", call.getId(),
        "state", call.getState().name().replace("CALL_STATE_", ""),
        "data", Json.base64(call.getResponse().getBody().toByteArray()));
  }

  static Map<String, Object> job(Job job) {
    return Map.of(
        "state", job.getState().name().replace("JOB_STATE_", ""),
        "result", Json.base64(job.getResult().toByteArray()));
  }

  static Map<String, Object> error(Throwable thrown) {
    WeftException error = WeftException.from(thrown);
    return Map.of("code", error.code(), "retry", error.retry(), "message", error.getMessage());
  }
}
