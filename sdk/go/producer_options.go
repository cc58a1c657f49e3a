package weft

import (
	"strings"
	"time"
)

// ProducerOption configures a [Producer], or selects the shared producer of [Client.Publish].
type ProducerOption func(*producerConfig)

// producerConfig is comparable, because it is the key of a shared producer.
type producerConfig struct {
	name            string
	ack             AckLevel
	handledGroups   string
	handledTimeout  time.Duration
	linger          time.Duration
	bufferBytes     int
	deliveryTimeout time.Duration
	compression     Compression
}

const groupSeparator = "\x00"

// WithAck sets when a publish is complete. Defaults to [AckCommitted].
func WithAck(level AckLevel) ProducerOption { return func(c *producerConfig) { c.ack = level } }

// WithHandledBy selects [AckHandled], and waits only for these groups instead of all groups of the topic.
func WithHandledBy(groups ...string) ProducerOption {
	return func(c *producerConfig) {
		c.ack = AckHandled
		c.handledGroups = strings.Join(groups, groupSeparator)
	}
}

// WithHandledTimeout sets how long [AckHandled] waits for consumer groups, up to 1 hour. Defaults to 30 seconds.
func WithHandledTimeout(timeout time.Duration) ProducerOption {
	return func(c *producerConfig) { c.handledTimeout = timeout }
}

// WithProducerName names the producer. When a later producer with the same name starts publishing, this one fails
// permanently with [ErrProducerFenced]. Names are not scoped to a topic.
func WithProducerName(name string) ProducerOption { return func(c *producerConfig) { c.name = name } }

// WithLinger sets how long events are gathered while their partition has a batch in flight. Otherwise they are sent at
// once. Defaults to 20 ms.
func WithLinger(linger time.Duration) ProducerOption {
	return func(c *producerConfig) { c.linger = linger }
}

// WithBufferBytes limits the memory of events without a receipt. When it is full, publishing blocks. Defaults to 32 MiB.
func WithBufferBytes(bytes int) ProducerOption {
	return func(c *producerConfig) { c.bufferBytes = bytes }
}

// WithDeliveryTimeout sets how long the producer retries without progress before it fails its events. Defaults to
// 2 minutes.
func WithDeliveryTimeout(timeout time.Duration) ProducerOption {
	return func(c *producerConfig) { c.deliveryTimeout = timeout }
}

// Compression is the compression of published events.
type Compression int

const (
	// CompressionNone sends events as they are.
	CompressionNone Compression = iota
	// CompressionGzip compresses events on their way to the node, which also stores them compressed.
	CompressionGzip
)

// WithCompression trades CPU time for network traffic and disk space. Size limits apply before compression.
// Defaults to [CompressionNone].
func WithCompression(compression Compression) ProducerOption {
	return func(c *producerConfig) { c.compression = compression }
}

var defaultProducerConfig = producerConfig{
	ack:             AckCommitted,
	handledTimeout:  30 * time.Second,
	linger:          20 * time.Millisecond,
	bufferBytes:     32 << 20,
	deliveryTimeout: 2 * time.Minute,
}

func newProducerConfig(options []ProducerOption) (producerConfig, *Error) {
	if len(options) == 0 {
		return defaultProducerConfig, nil
	}
	config := defaultProducerConfig
	for _, option := range options {
		option(&config)
	}
	switch {
	case config.ack < AckAccepted || config.ack > AckHandled:
		return config, invalidArgument("WithAck needs AckAccepted, AckCommitted or AckHandled")
	case config.compression != CompressionNone && config.compression != CompressionGzip:
		return config, invalidArgument("WithCompression needs CompressionNone or CompressionGzip")
	case config.bufferBytes <= 0:
		return config, invalidArgument("WithBufferBytes needs a positive size")
	case config.deliveryTimeout <= 0 || config.handledTimeout <= 0:
		return config, invalidArgument("WithDeliveryTimeout and WithHandledTimeout need a positive duration")
	}
	// The cap keeps sums of durations from overflowing.
	config.deliveryTimeout = min(config.deliveryTimeout, 100*365*24*time.Hour)
	return config, nil
}

// stallTimeout is how long a partition may go without a receipt.
func (c *producerConfig) stallTimeout() time.Duration {
	if c.ack == AckHandled {
		return c.deliveryTimeout + min(c.handledTimeout, time.Hour)
	}
	return c.deliveryTimeout
}
