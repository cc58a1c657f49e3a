package weft

import (
	"maps"
	"time"

	"weft.local/weft/weftv1"
)

const replaceHeader = "weft-replace"

// Event is a message with the attributes of CloudEvents. All fields are optional.
type Event struct {
	// Key selects the partition. Events with the same key are delivered in order.
	Key []byte
	// Data is the payload.
	Data []byte
	// ID and Source identify the event on a topic that deduplicates.
	ID          string
	Source      string
	Type        string
	Subject     string
	ContentType string
	// Time is when the event occurred, with millisecond precision. Defaults to the time of publishing.
	Time time.Time
	// Headers may have 64 entries and 16 KiB.
	Headers map[string]string
	// RawHeaders keep their order, may repeat a name, and have binary values.
	RawHeaders []RawHeader
	// TTL makes consumer groups skip the event once it has been stored for this long, in whole seconds. On a
	// compacted topic, its key is then deleted.
	TTL time.Duration
	// DeliverAt delays the event until a time. Its receipt then has a ticket instead of an offset.
	DeliverAt time.Time
	// Delay sets DeliverAt relative to the local clock, if DeliverAt is zero.
	Delay time.Duration
	// Replace makes the event replace the waiting delayed events with the same Key, Source and ID, instead of being
	// their duplicate. The topic must deduplicate.
	Replace bool
	// EmptyKey distinguishes a zero-length key from a missing one, for Kafka clients. Key must be empty.
	EmptyKey bool
	// NullData distinguishes a missing payload from a zero-length one, for Kafka clients. Data must be empty.
	NullData bool
}

// RawHeader is a binary header. A nil Value is null, which differs from an empty one.
type RawHeader struct {
	Name  string
	Value []byte
}

// Record is an event with its position in a topic.
type Record struct {
	Event
	Topic     string
	Partition int
	Offset    uint64
}

func (e *Event) isDeletion() bool { return e.Type == tombstoneType && len(e.Data) == 0 }

func (e *Event) toProto() *weftv1.Event {
	message := &weftv1.Event{
		Key:             e.Key,
		Data:            e.Data,
		Id:              e.ID,
		Source:          e.Source,
		Type:            e.Type,
		Subject:         e.Subject,
		Datacontenttype: e.ContentType,
		TimeMs:          toUnixMillis(e.Time),
		Headers:         e.Headers,
		TtlS:            inUnits(e.TTL, time.Second),
		DeliverAtMs:     toUnixMillis(e.DeliverAt),
		EmptyKey:        e.EmptyKey,
		NullData:        e.NullData,
	}
	// Only an event with a delivery time replaces others.
	if e.DeliverAt.IsZero() && (e.Delay > 0 || e.Replace) {
		message.DeliverAtMs = time.Now().Add(e.Delay).UnixMilli()
	}
	if e.Replace {
		message.Headers = map[string]string{replaceHeader: "true"}
		maps.Copy(message.Headers, e.Headers)
	}
	for _, header := range e.RawHeaders {
		message.RawHeaders = append(message.RawHeaders, &weftv1.RawHeader{Name: header.Name, Value: header.Value})
	}
	return message
}

func eventFromProto(message *weftv1.Event) Event {
	event := Event{
		Key:         message.GetKey(),
		Data:        message.GetData(),
		ID:          message.GetId(),
		Source:      message.GetSource(),
		Type:        message.GetType(),
		Subject:     message.GetSubject(),
		ContentType: message.GetDatacontenttype(),
		Time:        fromUnixMillis(message.GetTimeMs()),
		Headers:     message.GetHeaders(),
		TTL:         time.Duration(message.GetTtlS()) * time.Second,
		DeliverAt:   fromUnixMillis(message.GetDeliverAtMs()),
		EmptyKey:    message.GetEmptyKey(),
		NullData:    message.GetNullData(),
	}
	for _, header := range message.GetRawHeaders() {
		event.RawHeaders = append(event.RawHeaders, RawHeader{Name: header.Name, Value: header.Value})
	}
	return event
}

func recordFromProto(topic string, stored *weftv1.StoredEvent) *Record {
	return &Record{Event: eventFromProto(stored.Event), Topic: topic, Partition: int(stored.Partition), Offset: stored.Offset}
}

func toUnixMillis(at time.Time) int64 {
	if at.IsZero() {
		return 0
	}
	return at.UnixMilli()
}

func fromUnixMillis(millis int64) time.Time {
	if millis == 0 {
		return time.Time{}
	}
	return time.UnixMilli(millis)
}
