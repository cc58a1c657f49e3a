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
	topics         []string
	prioritizes    bool
	concurrency    int
	prefetch       int
	handlerTimeout time.Duration
	start          weftv1.StartAt
	// groupSettings are applied to the group before the consumer joins it.
	groupSettings []GroupOption
	// batch is nil without WithBatch.
	batch *batchLimits
}

// WithTopics makes the consumer also join the group of the same name on further topics.
func WithTopics(topics ...string) ConsumerOption {
	return func(c *consumerConfig) { c.topics = append(c.topics, topics...) }
}

// WithPriorities makes the consumer prefer its first topic, and then those of [WithTopics] in their order. By default,
// they take turns.
func WithPriorities() ConsumerOption { return func(c *consumerConfig) { c.prioritizes = true } }

// WithConcurrency sets how many handlers run at once: 1 to 10,000. Events with the same key still run one at a time,
// unless the group is unordered. Defaults to 1.
func WithConcurrency(handlers int) ConsumerOption {
	return func(c *consumerConfig) { c.concurrency = handlers }
}

// WithPrefetch sets how many unsettled events the consumer holds per topic: 1 to 10,000, and at least the concurrency.
// Defaults to 256. Within this limit, the consumer fetches only about 100 ms of work ahead.
func WithPrefetch(events int) ConsumerOption { return func(c *consumerConfig) { c.prefetch = events } }

// WithHandlerTimeout sets how long the application may hold a delivery. It is then nacked, and its context is
// cancelled. A handler that does not return is replaced, and the consumer fails with [ErrDeadline] if too many
// accumulate. Time in the prefetch queue does not count. Defaults to 1 hour.
func WithHandlerTimeout(limit time.Duration) ConsumerOption {
	return func(c *consumerConfig) { c.handlerTimeout = limit }
}

// WithMaxExtension is another name for [WithHandlerTimeout].
func WithMaxExtension(limit time.Duration) ConsumerOption { return WithHandlerTimeout(limit) }

// WithNewEventsOnly starts the group at the end of the topic instead of its beginning, if the consumer creates it. For
// other settings of the group, use [WithGroupUpdate].
func WithNewEventsOnly() ConsumerOption {
	return func(c *consumerConfig) { c.start = weftv1.StartAt_START_AT_NOW }
}

// WithGroupUpdate creates the group with these settings, or applies them to the existing group, once, before the
// consumer joins. A filter applies only if it is wider than the group's, and an ack deadline only if it is longer, so an
// older release of the application cannot make the group skip a newer one's events.
func WithGroupUpdate(settings ...GroupOption) ConsumerOption {
	return func(c *consumerConfig) { c.groupSettings = append(c.groupSettings, settings...) }
}

func newConsumerConfig(topic, group string, options []ConsumerOption) (*consumerConfig, *Error) {
	config := &consumerConfig{topics: []string{topic}, concurrency: 1, prefetch: 256, handlerTimeout: time.Hour}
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
	case config.handlerTimeout <= 0:
		return nil, invalidArgument("WithHandlerTimeout needs a positive duration")
	}
	if batch := config.batch; batch != nil {
		if batch.eventsMax < 1 || batch.eventsMax > prefetchMax || batch.waitMax < 0 {
			return nil, invalidArgument("WithBatch needs 1 to %d events and a duration that is not negative", prefetchMax)
		}
		config.prefetch = max(config.prefetch, min(batch.eventsMax*config.concurrency, prefetchMax))
	}
	config.prefetch = max(config.prefetch, config.concurrency)
	listed := map[string]bool{}
	config.topics = slices.DeleteFunc(config.topics, func(topic string) bool {
		isRepeated := listed[topic]
		listed[topic] = true
		return isRepeated
	})
	return config, nil
}
