package weft

import (
	"context"
	"iter"
	"maps"
	"time"

	"weft.local/weft/weftv1"
)

// ObserverOption configures [Client.Observe].
type ObserverOption func(*observerConfig)

type observerConfig struct {
	open   *weftv1.SubscribeOpen
	onOpen func()
}

// FromEarliest starts at the first retained event.
func FromEarliest() ObserverOption {
	return func(c *observerConfig) { c.open.Start = weftv1.StartAt_START_AT_EARLIEST }
}

// FromTime starts at the first event that was stored at or after a time.
func FromTime(at time.Time) ObserverOption {
	return func(c *observerConfig) {
		c.open.Start = weftv1.StartAt_START_AT_TIME
		c.open.TimeMs = toUnixMillis(at)
	}
}

// FromLast starts with the last events of each partition.
func FromLast(events uint64) ObserverOption {
	return func(c *observerConfig) {
		c.open.Start = weftv1.StartAt_START_AT_LAST
		c.open.Offset = events
	}
}

// FromOffsets reads only the listed partitions, each from its offset.
func FromOffsets(offsets map[int]uint64) ObserverOption {
	return func(c *observerConfig) {
		c.open.Start = weftv1.StartAt_START_AT_OFFSET
		c.open.Offsets = map[uint32]uint64{}
		c.open.AllPartitions = new(false)
		for partition, offset := range offsets {
			c.open.Offsets[toUint32(partition)] = offset
		}
	}
}

// UntilEnd stops after the events that exist when the observer opens. A failover can move that end forward.
func UntilEnd() ObserverOption { return func(c *observerConfig) { c.open.UntilEnd = true } }

// Matching skips events that do not match a filter, such as "type = order.placed and header.tenant = acme".
func Matching(filter string) ObserverOption {
	return func(c *observerConfig) { c.open.Filter = filter }
}

// OnOpen calls a function once the start position is fixed. The observer receives every event published after that.
func OnOpen(callback func()) ObserverOption { return func(c *observerConfig) { c.onOpen = callback } }

// Observe iterates over a topic's events without a consumer group. By default it starts with the events that are
// published after the loop begins. It reads only as fast as the loop, and resumes after a failover without gaps or
// repeats.
//
// If the observer fails or ctx ends, the last item has the error. It fails for the same reasons as a [Consumer].
func (c *Client) Observe(ctx context.Context, topic string, options ...ObserverOption) iter.Seq2[*Record, error] {
	return func(yield func(*Record, error) bool) {
		config := &observerConfig{open: &weftv1.SubscribeOpen{Topic: topic, Namespace: c.config.namespace, Plain: true}}
		for _, option := range options {
			option(config)
		}
		observer := &observer{client: c, config: config, metrics: c.metrics.forTopic(topic, ""), yield: yield}
		for failures := 1; ; failures++ {
			openedAt := time.Now()
			failure := observer.readStream(ctx)
			if failure == nil {
				return
			}
			hasOpened := observer.offsets != nil
			if failure.Retry == RetryNever && ctx.Err() == nil && !(hasOpened && c.connector.isRecoverable(failure)) {
				yield(nil, failure)
				return
			}
			if observer.wasOpen && time.Since(openedAt) > time.Second {
				failures = 1
			} else if shouldWarn(failures) {
				c.config.logger.Warn("weft: cannot observe; retrying", "topic", topic, "error", failure)
			}
			if !sleep(ctx, backoff(failures, failure)) {
				yield(nil, contextError(ctx, nil))
				return
			}
		}
	}
}

type observer struct {
	client  *Client
	config  *observerConfig
	metrics *topicMetrics
	yield   func(*Record, error) bool
	// offsets has the next offset of each partition, once a stream has opened.
	offsets map[uint32]uint64
	// wasOpen reports whether the latest attempt opened its stream.
	wasOpen bool
}

// readStream yields the events of one stream. It returns nil if the iteration is complete.
func (o *observer) readStream(ctx context.Context) *Error {
	open := o.config.open
	if o.offsets != nil {
		open = &weftv1.SubscribeOpen{
			Topic:     open.Topic,
			Namespace: open.Namespace,
			Plain:     true,
			UntilEnd:  open.UntilEnd,
			Filter:    open.Filter,
			TopicId:   open.TopicId,
			Start:     weftv1.StartAt_START_AT_OFFSET,
			Offsets:   maps.Clone(o.offsets),
			Watch:     open.Watch,
			// Partitions that were added during the outage are read from their first event.
			AllPartitions: new(open.Start != weftv1.StartAt_START_AT_OFFSET && !open.UntilEnd),
		}
	}
	stream, failure := o.client.subscribe(ctx, open)
	if o.wasOpen = failure == nil; !o.wasOpen {
		return failure
	}
	defer stream.cancel()
	if watch := stream.first.GetOpened().GetWatch(); watch != nil && len(open.Watch.GetDeletionsFrom()) == 0 {
		o.config.open.Watch = watch
	}
	if o.offsets == nil {
		o.offsets = map[uint32]uint64{}
		maps.Copy(o.offsets, stream.first.GetOpened().GetOffsets())
		o.config.open.TopicId = stream.first.GetOpened().GetTopic().GetId()
		if o.config.onOpen != nil {
			o.config.onOpen()
		}
	}

	for {
		response, failure := stream.receive()
		if failure != nil || response.GetEnd() {
			return failure
		}
		for _, stored := range response.GetEvents().GetEvents() {
			if ctx.Err() != nil {
				return closedError("observer")
			}
			o.offsets[stored.Partition] = stored.Offset + 1
			o.metrics.countConsumed()
			if !o.yield(recordFromProto(open.Topic, stored), nil) {
				return nil
			}
		}
	}
}
