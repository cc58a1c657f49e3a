package weft.conformance;

import com.google.gson.Gson;
import com.google.gson.JsonElement;
import com.google.gson.JsonObject;
import java.time.Duration;
import java.util.Base64;
import java.util.List;
import java.util.Map;
import java.util.stream.Collectors;

/** A JSON object whose absent and null fields read as defaults. */
record Json(JsonObject object) {
  static final Gson GSON = new Gson().newBuilder().serializeNulls().create();

  boolean has(String name) {
    return object.has(name) && !object.get(name).isJsonNull();
  }

  String text(String name) {
    return has(name) ? object.get(name).getAsString() : "";
  }

  long number(String name) {
    return has(name) ? object.get(name).getAsLong() : 0;
  }

  int integer(String name) {
    return Math.toIntExact(number(name));
  }

  Duration millis(String name) {
    return Duration.ofMillis(number(name));
  }

  boolean flag(String name) {
    return has(name) && object.get(name).getAsBoolean();
  }

  byte[] bytes(String name) {
    return Base64.getDecoder().decode(text(name));
  }

  Json child(String name) {
    return new Json(has(name) ? object.getAsJsonObject(name) : new JsonObject());
  }

  Map<String, String> textFields() {
    return object.keySet().stream().collect(Collectors.toMap(name -> name, this::text));
  }

  List<String> texts(String name) {
    return elements(name).stream().map(JsonElement::getAsString).toList();
  }

  List<Json> children(String name) {
    return elements(name).stream().map(element -> new Json(element.getAsJsonObject())).toList();
  }

  private List<JsonElement> elements(String name) {
    return has(name) ? object.getAsJsonArray(name).asList() : List.of();
  }

  static String base64(byte[] bytes) {
    return Base64.getEncoder().encodeToString(bytes);
  }
}
