package weft;

import com.google.protobuf.ByteString;
import java.io.IOException;
import java.time.Duration;
import java.time.Instant;
import java.util.List;
import java.util.Map;
import java.util.Objects;
import java.util.Optional;
import weft.v1.Event;
import weft.v1.RawHeader;

/**
 * An immutable event, with the attributes of CloudEvents. Absent attributes are empty.
 *
 * <pre>{@code
 * WeftEvent.of("customer-7", "one espresso");
 * WeftEvent.builder().key("customer-7").data(bytes).type("order.placed").build();
 * }</pre>
 *
 * @param proto the event as a protocol message
 */
public record WeftEvent(Event proto) {
  static final String TOMBSTONE_TYPE = "weft.tombstone";

  /** Wraps a protocol message. */
  public WeftEvent {
    Objects.requireNonNull(proto, "proto");
  }

  /** Returns an event with a key and UTF-8 text. Events with an empty key are unordered. */
  public static WeftEvent of(String key, String text) {
    return builder().key(key).data(text).build();
  }

  /** Returns an event with a key and a copy of the data. */
  public static WeftEvent of(String key, byte[] data) {
    return builder().key(key).data(data).build();
  }

  /** Returns a builder for an empty event. */
  public static Builder builder() {
    return new Builder(Event.newBuilder());
  }

  /** Returns a builder that starts with this event's fields. */
  public Builder toBuilder() {
    return new Builder(proto.toBuilder());
  }

  /** Returns the key as UTF-8 text. */
  public String key() {
    return proto.getKey().toStringUtf8();
  }

  /** Returns a copy of the key. */
  public byte[] keyBytes() {
    return proto.getKey().toByteArray();
  }

  /** Returns a copy of the payload. */
  public byte[] data() {
    return proto.getData().toByteArray();
  }

  /** Returns the payload as UTF-8 text. */
  public String text() {
    return proto.getData().toStringUtf8();
  }

  /**
   * Returns the value in the payload, whatever the event's content type.
   *
   * @throws WeftException {@code INVALID_ARGUMENT} if the payload cannot be decoded
   */
  public <T> T decode(EventSerializer<T> serializer) {
    try {
      return serializer.deserialize(data());
    } catch (IOException | RuntimeException error) {
      throw serializerError("the payload cannot be decoded", serializer, error);
    }
  }

  private static WeftException serializerError(
      String problem, EventSerializer<?> serializer, Exception cause) {
    WeftException error =
        Errors.invalid(problem + " as " + serializer.contentType() + ": " + cause);
    error.initCause(cause);
    return error;
  }

  /** Returns the ID, which is unique within the source. */
  public String id() {
    return proto.getId();
  }

  /** Returns the name of the event's origin. */
  public String source() {
    return proto.getSource();
  }

  /** Returns the type, such as {@code order.placed}. */
  public String type() {
    return proto.getType();
  }

  /** Returns the subject within the source. */
  public String subject() {
    return proto.getSubject();
  }

  /** Returns the media type of the payload. */
  public String contentType() {
    return proto.getDatacontenttype();
  }

  /** Returns when the event occurred. */
  public Instant time() {
    return Instant.ofEpochMilli(proto.getTimeMs());
  }

  /** Returns the text headers. */
  public Map<String, String> headers() {
    return proto.getHeadersMap();
  }

  /** Returns the ordered headers, which can repeat a name and have binary or null values. */
  public List<RawHeader> rawHeaders() {
    return proto.getRawHeadersList();
  }

  /** Returns whether the key is present with zero length, as opposed to missing. */
  public boolean hasEmptyKey() {
    return proto.getEmptyKey();
  }

  /** Returns whether the payload is missing, as opposed to having zero length. */
  public boolean hasNullData() {
    return proto.getNullData();
  }

  /** Returns the W3C trace context. */
  public Optional<String> traceparent() {
    return Optional.ofNullable(headers().get(Tracing.TRACEPARENT));
  }

  /** Builds a {@link WeftEvent}. Byte arrays are copied. */
  public static final class Builder {
    private final Event.Builder proto;

    private Builder(Event.Builder proto) {
      this.proto = proto;
    }

    /** Sets the key. Events with the same key are delivered in order. */
    public Builder key(String key) {
      Objects.requireNonNull(key, "the key is null; use an empty string for no key");
      proto.setKey(ByteString.copyFromUtf8(key)).clearEmptyKey();
      return this;
    }

    /** Sets a binary key. */
    public Builder key(byte[] key) {
      proto.setKey(ByteString.copyFrom(key)).clearEmptyKey();
      return this;
    }

    /** Marks the key as present with zero length, which Kafka clients distinguish from null. */
    public Builder emptyKey() {
      proto.clearKey().setEmptyKey(true);
      return this;
    }

    /** Sets the payload to UTF-8 text. */
    public Builder data(String text) {
      proto.setData(ByteString.copyFromUtf8(text)).clearNullData();
      return this;
    }

    /** Sets the payload. */
    public Builder data(byte[] data) {
      proto.setData(ByteString.copyFrom(data)).clearNullData();
      return this;
    }

    /**
     * Sets the payload to an encoded value, and the content type unless it is set.
     *
     * @throws WeftException {@code INVALID_ARGUMENT} if the value cannot be encoded
     */
    public <T> Builder value(EventSerializer<T> serializer, T value) {
      try {
        data(serializer.serialize(value));
      } catch (IOException | RuntimeException error) {
        throw serializerError("the value cannot be encoded", serializer, error);
      }
      return proto.getDatacontenttype().isEmpty() ? contentType(serializer.contentType()) : this;
    }

    /** Marks the payload as missing, which Kafka clients distinguish from zero length. */
    public Builder nullData() {
      proto.clearData().setNullData(true);
      return this;
    }

    /** Sets the ID. A topic with a deduplication window stores each source and ID once. */
    public Builder id(String id) {
      proto.setId(id);
      return this;
    }

    /** Sets the name of the event's origin. */
    public Builder source(String source) {
      proto.setSource(source);
      return this;
    }

    /** Sets the type, such as {@code order.placed}. */
    public Builder type(String type) {
      proto.setType(type);
      return this;
    }

    /** Sets the subject within the source. */
    public Builder subject(String subject) {
      proto.setSubject(subject);
      return this;
    }

    /** Sets the media type of the payload. */
    public Builder contentType(String contentType) {
      proto.setDatacontenttype(contentType);
      return this;
    }

    /** Sets when the event occurred. Defaults to the time at which a node receives it. */
    public Builder time(Instant time) {
      proto.setTimeMs(time.toEpochMilli());
      return this;
    }

    /** Sets a text header. An event can have 64 of them, with 16 KiB in total. */
    public Builder header(String name, String value) {
      proto.putHeaders(name, value);
      return this;
    }

    /** Appends an ordered header, whose value may be null. */
    public Builder rawHeader(String name, byte[] value) {
      RawHeader.Builder header = RawHeader.newBuilder().setName(name);
      proto.addRawHeaders(value == null ? header : header.setValue(ByteString.copyFrom(value)));
      return this;
    }

    /** Sets the W3C trace context. Defaults to the current OpenTelemetry span, if there is one. */
    public Builder traceparent(String traceparent) {
      return header(Tracing.TRACEPARENT, traceparent);
    }

    /**
     * Makes consumer groups skip the event this long after it is stored: at least 1 s. On a
     * compacted topic, its key is then deleted.
     */
    public Builder timeToLive(Duration timeToLive) {
      proto.setTtlS(
          Errors.inRange("timeToLive in seconds", timeToLive.toSeconds(), 1, Integer.MAX_VALUE));
      return this;
    }

    /** Delays the event until a time at most 400 days ahead. Its receipt then has a ticket. */
    public Builder deliverAt(Instant time) {
      proto.setDeliverAtMs(time.toEpochMilli());
      return this;
    }

    /** Delays the event, counting from now. */
    public Builder delay(Duration delay) {
      return deliverAt(Instant.now().plus(delay));
    }

    /**
     * Makes the event replace the waiting delayed events with its key, source and ID, instead of
     * being their duplicate. The topic must deduplicate.
     */
    public Builder replace() {
      header("weft-replace", "true");
      // Only an event with a delivery time replaces others.
      return proto.getDeliverAtMs() == 0 ? deliverAt(Instant.now()) : this;
    }

    /** Returns the event. */
    public WeftEvent build() {
      return new WeftEvent(proto.build());
    }
  }
}
