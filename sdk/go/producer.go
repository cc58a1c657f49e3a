package weft

import (
	"context"
	"errors"
	"maps"
	"slices"

	"google.golang.org/protobuf/proto"

	"weft.local/weft/weftv1"
)

// eventBytesMax is the largest event that any topic accepts.
const eventBytesMax = 8 << 20

// Producer publishes to one topic. It batches events, retries across failovers, and stores each event once, in the
// order of the calls for each key. Most programs use [Client.Publish] instead.
//
// A client's unnamed producers with equal topic and options share one stream, unless they use [AckHandled]. Each still
// has its own buffer, and is flushed and closed alone.
type Producer struct {
	client   *Client
	topic    string
	buffer   *eventBuffer
	sender   *eventSender
	shutdown shutdownOnce
}

type sharedProducerKey struct {
	topic  string
	config producerConfig
}

// Publish publishes an event and waits for its receipt. Calls with the same topic and options share a [Producer].
//
// If ctx ends first, the event may still be stored.
func (c *Client) Publish(ctx context.Context, topic string, event Event, options ...ProducerOption) (Receipt, error) {
	producer, err := c.sharedProducer(topic, options)
	if err != nil {
		return Receipt{}, err
	}
	return producer.Publish(ctx, event)
}

// PublishAsync is [Producer.PublishAsync] on the shared producer of the topic and options.
func (c *Client) PublishAsync(
	ctx context.Context, topic string, event Event, options ...ProducerOption,
) (*PendingReceipt, error) {
	producer, err := c.sharedProducer(topic, options)
	if err != nil {
		return nil, err
	}
	return producer.PublishAsync(ctx, event)
}

// Flush is [Producer.Flush] on all shared producers.
func (c *Client) Flush(ctx context.Context) error {
	c.mu.RLock()
	producers := slices.Collect(maps.Values(c.shared))
	c.mu.RUnlock()
	for _, producer := range producers {
		if err := producer.buffer.flush(ctx); err != nil {
			return err
		}
	}
	var failures []error
	for _, producer := range producers {
		failures = append(failures, producer.buffer.failures.take())
	}
	return errors.Join(failures...)
}

func (c *Client) sharedProducer(topic string, options []ProducerOption) (*Producer, error) {
	config, failure := newProducerConfig(options)
	if failure != nil {
		return nil, failure
	}
	key := sharedProducerKey{topic, config}
	c.mu.RLock()
	producer := c.shared[key]
	c.mu.RUnlock()
	if producer != nil {
		return producer, nil
	}

	c.mu.Lock()
	defer c.mu.Unlock()
	if c.resources[closeLast] == nil {
		return nil, closedError("client")
	}
	if c.shared[key] == nil {
		c.shared[key] = c.newProducer(topic, config)
	}
	return c.shared[key], nil
}

// NewProducer returns a producer with its own buffer. It contacts the cluster on the first publish.
func (c *Client) NewProducer(topic string, options ...ProducerOption) (*Producer, error) {
	config, failure := newProducerConfig(options)
	if failure != nil {
		return nil, failure
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.resources[closeLast] == nil {
		return nil, closedError("client")
	}
	return c.newProducer(topic, config), nil
}

// newProducer requires c.mu, and a client that is not closed.
func (c *Client) newProducer(topic string, config producerConfig) *Producer {
	sender := c.joinSender(topic, config)
	p := &Producer{client: c, topic: topic, sender: sender, buffer: newEventBuffer(config.bufferBytes, sender.metrics, sender.enqueue)}
	if config.name != "" {
		sender.namedBuffer = p.buffer
	}
	c.resources[closeLast][p] = struct{}{}
	return p
}

// Publish publishes an event and waits for its receipt. If ctx ends first, the event may still be stored.
//
// [ErrOutcomeUnknown] means that the producer gave up on an event that may be stored.
func (p *Producer) Publish(ctx context.Context, event Event) (Receipt, error) {
	pending, err := p.submit(ctx, event, submission{})
	if err != nil {
		return Receipt{}, err
	}
	return pending.Wait(ctx)
}

// PublishAsync queues a copy of an event. It blocks while the buffer is full, and ctx bounds only that wait. If it
// returns an error, the event was not queued.
func (p *Producer) PublishAsync(ctx context.Context, event Event) (*PendingReceipt, error) {
	return p.submit(ctx, event, submission{isAsync: true})
}

// Flush waits until each event queued so far has a result. It returns the error of an asynchronous publish that has
// failed since the last flush, unless [PendingReceipt.Wait] has returned it.
func (p *Producer) Flush(ctx context.Context) error {
	if err := p.buffer.flush(ctx); err != nil {
		return err
	}
	return p.buffer.failures.take()
}

// Close is [Producer.Flush] for the last time. After the close timeout, it fails the remaining events and returns an error.
func (p *Producer) Close() error { return p.Shutdown(context.Background()) }

// Shutdown is like [Producer.Close], but gives up when ctx ends. A deadline replaces the close timeout.
func (p *Producer) Shutdown(ctx context.Context) error { return p.shutdown.do(ctx, p.shutDown) }

func (p *Producer) shutDown(ctx context.Context) error {
	defer p.client.untrack(closeLast, p)
	p.buffer.reject(closedError("producer"))
	ctx, cancel := p.client.withCloseTimeout(ctx)
	defer cancel()
	err := p.buffer.flush(ctx)
	p.sender.leave(p.buffer, err == nil)
	if err != nil {
		return newError(ErrOutcomeUnknown, RetryIfIdempotent, "the producer of topic %q closed with unconfirmed events", p.topic)
	}
	return p.buffer.failures.take()
}

// submission describes how an event is published.
type submission struct {
	condition *weftv1.Condition
	// isAsync is set if the application may never read the result.
	isAsync bool
}

func (p *Producer) submit(ctx context.Context, event Event, how submission) (*PendingReceipt, error) {
	pending, err := p.enqueue(ctx, &event, how)
	if err != nil {
		p.buffer.metrics.countSent(1, errorTypeOf(err))
	}
	return pending, err
}

func (p *Producer) enqueue(ctx context.Context, event *Event, how submission) (*PendingReceipt, error) {
	if ctx.Err() != nil {
		return nil, contextError(ctx, newError(ErrDeadline, RetrySame, "the deadline passed before the event was queued"))
	}
	event.Headers = p.client.withTrace(ctx, event)
	queued, failure := newQueuedEvent(event, how.condition)
	if failure != nil {
		return nil, failure
	}
	queued.isAsync = how.isAsync
	result := queued.result
	if err := p.buffer.push(ctx, queued); err != nil {
		return nil, err
	}
	return result, nil
}

// queuedEvent is an event that has no result yet.
type queuedEvent struct {
	result *PendingReceipt
	// buffer is nil if nobody waits for the result any more.
	buffer *eventBuffer
	// encoded is dropped when the event is copied into a batch.
	encoded   []byte
	size      int
	serial    uint64
	condition *weftv1.Condition
	// hash is that of the key or, without a key, of the source and ID.
	hash        keyHash
	hasKey      bool
	hasID       bool
	isAsync     bool
	deliverAtMs int64
}

func newQueuedEvent(event *Event, condition *weftv1.Condition) (*queuedEvent, *Error) {
	message := event.toProto()
	size := proto.Size(message)
	if size > eventBytesMax {
		return nil, eventTooLarge(size, eventBytesMax)
	}
	encoded, err := proto.MarshalOptions{UseCachedSize: true}.MarshalAppend(make([]byte, 0, size), message)
	if err != nil {
		return nil, invalidArgument("the event's strings and Headers must be UTF-8; use RawHeaders for binary values: %v", err)
	}
	queued := &queuedEvent{
		result:      &PendingReceipt{done: make(chan struct{})},
		encoded:     encoded,
		size:        size,
		condition:   condition,
		hasKey:      len(event.Key) > 0,
		hasID:       event.ID != "",
		deliverAtMs: message.DeliverAtMs,
	}
	if queued.hasKey {
		queued.hash = hashKey(event.Key)
	} else if queued.hasID {
		queued.hash = hashKey([]byte(event.Source + "\x00" + event.ID))
	}
	return queued, nil
}

func eventTooLarge(size, limit int) *Error {
	failure := newError(ErrTooLarge, RetryNever,
		"the event has %d bytes and the limit is %d; shrink it, or raise the topic's event_bytes_max (at most 8 MiB)", size, limit)
	failure.Limit = "event_bytes_max"
	failure.LimitMax = uint64(limit)
	return failure
}
