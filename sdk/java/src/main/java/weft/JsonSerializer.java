package weft;

import com.google.gson.Gson;
import com.google.gson.GsonBuilder;
import com.google.gson.TypeAdapter;
import com.google.gson.stream.JsonReader;
import com.google.gson.stream.JsonToken;
import java.io.IOException;
import java.io.StringReader;
import java.nio.ByteBuffer;
import java.nio.charset.StandardCharsets;

/** Holds all references to Gson, so that they are resolved only if JSON is used. */
final class JsonSerializer<T> implements EventSerializer<T> {
  private static final Gson GSON = new GsonBuilder().serializeNulls().create();

  private final TypeAdapter<T> adapter;

  JsonSerializer(Class<T> type) {
    adapter = GSON.getAdapter(type);
  }

  @Override
  public String contentType() {
    return "application/json";
  }

  @Override
  public byte[] serialize(T value) {
    return adapter.toJson(value).getBytes(StandardCharsets.UTF_8);
  }

  /** Gson's own methods would accept an empty payload, and much that is not JSON. */
  @Override
  public T deserialize(byte[] data) throws IOException {
    String text = StandardCharsets.UTF_8.newDecoder().decode(ByteBuffer.wrap(data)).toString();
    JsonReader reader = new JsonReader(new StringReader(text));
    T value = adapter.read(reader);
    if (reader.peek() != JsonToken.END_DOCUMENT) {
      throw new IOException("the JSON value is followed by more data");
    }
    return value;
  }
}
