package weft

import (
	"cmp"
	"context"
	"encoding/json"

	"google.golang.org/protobuf/proto"
)

// Serializer converts between values and event payloads. [JSON] and [Protobuf] are built in.
type Serializer[T any] interface {
	// ContentType returns the media type of the payloads.
	ContentType() string
	Serialize(value T) ([]byte, error)
	Deserialize(data []byte) (T, error)
}

// JSON returns a serializer that uses encoding/json.
func JSON[T any]() Serializer[T] { return jsonSerializer[T]{} }

type jsonSerializer[T any] struct{}

func (jsonSerializer[T]) ContentType() string { return "application/json" }

func (jsonSerializer[T]) Serialize(value T) ([]byte, error) { return json.Marshal(value) }

func (jsonSerializer[T]) Deserialize(data []byte) (T, error) {
	var value T
	err := json.Unmarshal(data, &value)
	return value, err
}

// Protobuf returns a serializer for a generated message type, such as Protobuf[*shoppb.Order]().
func Protobuf[T proto.Message]() Serializer[T] { return protobufSerializer[T]{} }

type protobufSerializer[T proto.Message] struct{}

func (protobufSerializer[T]) ContentType() string { return "application/protobuf" }

func (protobufSerializer[T]) Serialize(value T) ([]byte, error) { return proto.Marshal(value) }

func (protobufSerializer[T]) Deserialize(data []byte) (T, error) {
	var unset T
	value := unset.ProtoReflect().New().Interface().(T)
	return value, proto.Unmarshal(data, value)
}

// Encode returns event with value as its payload, and with the serializer's content type unless it has one. It fails
// with [ErrInvalidArgument].
//
//	event, err := weft.Encode(weft.JSON[Order](), order, weft.Event{Key: []byte(order.Customer)})
func Encode[T any](serializer Serializer[T], value T, event Event) (Event, error) {
	data, err := serializer.Serialize(value)
	if err != nil {
		return Event{}, serializerError("the value cannot be encoded", serializer, err)
	}
	event.Data = data
	event.NullData = false
	event.ContentType = cmp.Or(event.ContentType, serializer.ContentType())
	return event, nil
}

// Decode returns the value in an event's payload, whatever the event's content type. It fails with
// [ErrInvalidArgument].
func Decode[T any](serializer Serializer[T], event Event) (T, error) {
	value, err := serializer.Deserialize(event.Data)
	if err != nil {
		var unset T
		return unset, serializerError("the payload cannot be decoded", serializer, err)
	}
	return value, nil
}

// TypedHandler returns a [Handler] that decodes each payload. An event that cannot be decoded is dead-lettered
// without a call of handler, because a retry would fail again. A key's deletion has no value, so it is dead-lettered
// too, unless [RouteDeletions] passes it to another handler.
func TypedHandler[T any](serializer Serializer[T], handler func(ctx context.Context, delivery *Delivery, value T) error) Handler {
	return func(ctx context.Context, delivery *Delivery) error {
		value, err := Decode(serializer, delivery.Event)
		if delivery.isDeletion() {
			err = invalidArgument("the event is a key's deletion, which has no value; use RouteDeletions")
		}
		if err == nil {
			return handler(ctx, delivery, value)
		}
		if subscription := delivery.subscription; subscription != nil {
			subscription.consumer.client.config.logger.Warn("weft: dead-lettering an event", append(delivery.logAttributes(), "error", err)...)
		}
		return delivery.Park(err.Error())
	}
}

// RouteDeletions returns a [Handler] that passes the deletions of keys to onDelete, and all other events to handler.
//
//	handler := weft.RouteDeletions(weft.TypedHandler(weft.JSON[User](), store), evict)
func RouteDeletions(handler, onDelete Handler) Handler {
	return func(ctx context.Context, delivery *Delivery) error {
		if delivery.isDeletion() {
			return onDelete(ctx, delivery)
		}
		return handler(ctx, delivery)
	}
}

func serializerError[T any](problem string, serializer Serializer[T], cause error) *Error {
	failure := invalidArgument("%s as %s: %v", problem, serializer.ContentType(), cause)
	failure.cause = cause
	return failure
}
