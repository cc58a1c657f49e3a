package weft

import (
	"context"
	"iter"
	"maps"
	"time"

	"weft.local/weft/weftv1"
)

const tombstoneType = "weft.tombstone"

// KeyValue uses a compacted topic as a key-value store. Each write is applied once, even across a failover.
type KeyValue struct {
	client *Client
	topic  string
	ttl    time.Duration
}

// Entry is a value of a key, or its deletion.
type Entry struct {
	Key   string
	Value []byte
	// Offset is the version of the value, for [KeyValue.CompareAndSet].
	Offset uint64
	// Deleted is set only by watches.
	Deleted bool
}

// KeyValue returns the store of a topic that was created with [WithCompaction].
func (c *Client) KeyValue(topic string) *KeyValue { return &KeyValue{client: c, topic: topic} }

// WithTTL returns a copy whose values are deleted after a time, rounded up to seconds, unless their key is written
// again.
func (kv *KeyValue) WithTTL(ttl time.Duration) *KeyValue {
	return &KeyValue{client: kv.client, topic: kv.topic, ttl: ttl}
}

// Get returns the latest value of a key, or [ErrNotFound]. It reflects every write that completed before the call.
func (kv *KeyValue) Get(ctx context.Context, key string) (Entry, error) {
	response, err := kv.lookUp(ctx, key, 0)
	if err != nil {
		return Entry{}, err
	}
	if response.Latest == nil {
		return Entry{}, newError(ErrNotFound, RetryNever, "key %q has no value in topic %q", key, kv.topic)
	}
	return entryOf(recordFromProto(kv.topic, response.Latest)), nil
}

// Put sets a key's value and returns its offset.
func (kv *KeyValue) Put(ctx context.Context, key string, value []byte) (uint64, error) {
	return kv.write(ctx, Event{Key: []byte(key), Data: value, TTL: kv.ttl}, nil)
}

// Create sets a key's value if it has none, and otherwise fails with [ErrConditionFailed].
func (kv *KeyValue) Create(ctx context.Context, key string, value []byte) (uint64, error) {
	return kv.write(ctx, Event{Key: []byte(key), Data: value, TTL: kv.ttl}, absentCondition())
}

// CompareAndSet sets a key's value if its current one has the given offset, and otherwise fails with
// [ErrConditionFailed].
func (kv *KeyValue) CompareAndSet(ctx context.Context, key string, value []byte, offset uint64) (uint64, error) {
	return kv.write(ctx, Event{Key: []byte(key), Data: value, TTL: kv.ttl}, offsetCondition(offset))
}

// Delete removes a key and returns the offset of its tombstone.
func (kv *KeyValue) Delete(ctx context.Context, key string) (uint64, error) {
	return kv.write(ctx, Event{Key: []byte(key), Type: tombstoneType}, nil)
}

// CompareAndDelete removes a key if its current value has the given offset, and otherwise fails with
// [ErrConditionFailed].
func (kv *KeyValue) CompareAndDelete(ctx context.Context, key string, offset uint64) (uint64, error) {
	return kv.write(ctx, Event{Key: []byte(key), Type: tombstoneType}, offsetCondition(offset))
}

// Watch iterates over a key's current value, if it has one, and each later change. If the watch fails or ctx ends, the
// last item has the error.
//
// A watch that has fallen so far behind that it would miss a deletion fails with [ErrOffsetTrimmed]. Discard what it
// has yielded, and watch again.
func (kv *KeyValue) Watch(ctx context.Context, key string) iter.Seq2[Entry, error] {
	return func(yield func(Entry, error) bool) {
		response, err := kv.lookUp(ctx, key, 0)
		if err != nil {
			yield(Entry{}, err)
			return
		}
		if response.Latest != nil && !yield(entryOf(recordFromProto(kv.topic, response.Latest)), nil) {
			return
		}
		start := FromOffsets(map[int]uint64{int(response.Partition): response.EndOffset})
		sameTopic := func(c *observerConfig) {
			c.open.TopicId = response.TopicId
			maps.Copy(c.open.Offsets, response.EndOffsets)
		}
		for entry, err := range kv.changes(ctx, key, start, sameTopic) {
			if (err != nil || entry.Key == key) && !yield(entry, err) {
				return
			}
		}
	}
}

// WatchAll iterates over the retained history of all keys, and each later change. It fails like [KeyValue.Watch].
func (kv *KeyValue) WatchAll(ctx context.Context) iter.Seq2[Entry, error] {
	return kv.changes(ctx, "", FromEarliest())
}

// changes may omit other keys than a non-empty key.
func (kv *KeyValue) changes(ctx context.Context, key string, options ...ObserverOption) iter.Seq2[Entry, error] {
	options = append(options, func(c *observerConfig) { c.open.Watch = &weftv1.Watch{Key: []byte(key)} })
	return func(yield func(Entry, error) bool) {
		for record, err := range kv.client.Observe(ctx, kv.topic, options...) {
			if err != nil {
				yield(Entry{}, err)
			} else if !yield(entryOf(record), nil) {
				return
			}
		}
	}
}

// lookUp waits for up to waitMs while the key has a value.
func (kv *KeyValue) lookUp(ctx context.Context, key string, waitMs uint32) (*weftv1.GetKeyResponse, error) {
	request := &weftv1.GetKeyRequest{Topic: kv.topic, Namespace: kv.client.config.namespace, Key: []byte(key), WaitAbsentMs: waitMs}
	return weftv1.NewEventsClient(kv.client.idempotent()).GetKey(ctx, request)
}

func (kv *KeyValue) write(ctx context.Context, event Event, condition *weftv1.Condition) (uint64, error) {
	if len(event.Key) == 0 {
		return 0, invalidArgument("the key is empty; use at least one byte")
	}
	producer, err := kv.client.sharedProducer(kv.topic, nil)
	if err != nil {
		return 0, err
	}
	pending, err := producer.submit(ctx, event, submission{condition: condition})
	if err != nil {
		return 0, err
	}
	receipt, err := pending.Wait(ctx)
	return receipt.Offset, err
}

func absentCondition() *weftv1.Condition {
	return &weftv1.Condition{Expected: &weftv1.Condition_Absent{Absent: true}}
}

func offsetCondition(offset uint64) *weftv1.Condition {
	return &weftv1.Condition{Expected: &weftv1.Condition_Offset{Offset: offset}}
}

func entryOf(record *Record) Entry {
	return Entry{Key: string(record.Key), Value: record.Data, Offset: record.Offset, Deleted: record.isDeletion()}
}
