package weft

import (
	"slices"
	"time"

	"weft.local/weft/weftv1"
)

const prefetchMax = 10_000

// ConsumerOption configures a [Consumer].
type ConsumerOption func(*consumerConfig)

type consumerConfig struct {
	topics       []string
	concurrency  int
	prefetch     int
	extensionMax time.Duration
	start        weftv1.StartAt
	// batch is nil without WithBatch.
	batch *batchLimits
}

// WithTopics makes the consumer also join the group of the same name on further topics.
func WithTopics(topics ...string) ConsumerOption {
	return func(c *consumerConfig) { c.topics = append(c.topics, topics...) }
}

// WithConcurrency sets how many handlers run at once: 1 to 10,000. Events with the same key still run one at a time,
// unless the group is unordered. Defaults to 1.
func WithConcurrency(handlers int) ConsumerOption {
	return func(c *consumerConfig) { c.concurrency = handlers }
}

// WithPrefetch sets how many unsettled events the consumer holds per topic: 1 to 10,000, and at least the concurrency.
// Defaults to 256.
func WithPrefetch(events int) ConsumerOption { return func(c *consumerConfig) { c.prefetch = events } }

// WithMaxExtension sets how long the application may hold a delivery before it becomes stale. Time in the prefetch
// queue does not count, but waiting deliveries return to the group if none is taken or settled for this long. Defaults
// to 1 hour.
func WithMaxExtension(limit time.Duration) ConsumerOption {
	return func(c *consumerConfig) { c.extensionMax = limit }
}

// WithNewEventsOnly starts the group at the end of the topic instead of its beginning, if the consumer creates it. For
// other settings of the group, use [Client.CreateGroup].
func WithNewEventsOnly() ConsumerOption {
	return func(c *consumerConfig) { c.start = weftv1.StartAt_START_AT_NOW }
}

func newConsumerConfig(topic, group string, options []ConsumerOption) (*consumerConfig, *Error) {
	config := &consumerConfig{topics: []string{topic}, concurrency: 1, prefetch: 256, extensionMax: time.Hour}
	for _, option := range options {
		option(config)
	}
	switch {
	case group == "":
		return nil, invalidArgument("the group name is empty; name a group, or use Observe")
	case config.concurrency < 1 || config.concurrency > prefetchMax:
		return nil, invalidArgument("WithConcurrency needs 1 to %d, not %d", prefetchMax, config.concurrency)
	case config.prefetch < 1 || config.prefetch > prefetchMax:
		return nil, invalidArgument("WithPrefetch needs 1 to %d, not %d", prefetchMax, config.prefetch)
	case config.extensionMax <= 0:
		return nil, invalidArgument("WithMaxExtension needs a positive duration")
	}
	if batch := config.batch; batch != nil {
		if batch.eventsMax < 1 || batch.eventsMax > prefetchMax || batch.waitMax < 0 {
			return nil, invalidArgument("WithBatch needs 1 to %d events and a duration that is not negative", prefetchMax)
		}
		config.prefetch = max(config.prefetch, min(batch.eventsMax*config.concurrency, prefetchMax))
	}
	config.prefetch = max(config.prefetch, config.concurrency)
	slices.Sort(config.topics)
	config.topics = slices.Compact(config.topics)
	return config, nil
}
