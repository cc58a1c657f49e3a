package weft

import (
	"context"
	"time"

	"weft.local/weft/weftv1"
)

// TopicOption configures a new topic. Write your own to set any other field of the request.
type TopicOption func(*weftv1.CreateTopicRequest)

// WithPartitions sets the number of partitions: 1 to 1,024. Defaults to 8. [Client.SetPartitions] adds more.
func WithPartitions(count int) TopicOption {
	return func(r *weftv1.CreateTopicRequest) { r.Partitions = toUint32(count) }
}

// WithEventBytesMax sets the maximum size of an encoded event, up to 8 MiB. Defaults to 1 MiB.
func WithEventBytesMax(bytes int) TopicOption {
	return func(r *weftv1.CreateTopicRequest) { r.EventBytesMax = toUint32(bytes) }
}

// WithDedupWindow stores events with the same Source and ID only once within a window of up to one day.
// The default is 2 minutes, and 0 disables deduplication.
func WithDedupWindow(window time.Duration) TopicOption {
	return func(r *weftv1.CreateTopicRequest) { r.DedupWindowMs = new(toMillis(window)) }
}

// WithCompaction keeps only the latest event of each key, which [KeyValue] requires.
func WithCompaction() TopicOption {
	return func(r *weftv1.CreateTopicRequest) { retentionOf(r).Compacted = new(true) }
}

// WithRetentionAge deletes events after at least 1 second. By default, events are kept forever.
func WithRetentionAge(age time.Duration) TopicOption {
	return func(r *weftv1.CreateTopicRequest) { retentionOf(r).AgeMs = new(uint64(age.Milliseconds())) }
}

// WithMurmur2Partitioner maps keys to partitions as Kafka's Java client does. This is the default.
func WithMurmur2Partitioner() TopicOption {
	return func(r *weftv1.CreateTopicRequest) { r.Partitioner = weftv1.Partitioner_PARTITIONER_MURMUR2 }
}

// WithWeftPartitioner maps keys to partitions with the jump consistent hash of XXH3-64.
func WithWeftPartitioner() TopicOption {
	return func(r *weftv1.CreateTopicRequest) { r.Partitioner = weftv1.Partitioner_PARTITIONER_WEFT }
}

func retentionOf(request *weftv1.CreateTopicRequest) *weftv1.Retention {
	if request.Retention == nil {
		request.Retention = &weftv1.Retention{}
	}
	return request.Retention
}

// CreateTopic creates a topic. It fails with [ErrTopicExists] if the name is taken.
func (c *Client) CreateTopic(ctx context.Context, name string, options ...TopicOption) (*weftv1.Topic, error) {
	request := &weftv1.CreateTopicRequest{Name: name, Namespace: c.config.namespace}
	for _, option := range options {
		option(request)
	}
	return weftv1.NewTopicsClient(c.atMostOnce()).CreateTopic(ctx, request)
}

// DescribeTopic returns a topic with its partitions and groups, or [ErrUnknownTopic].
func (c *Client) DescribeTopic(ctx context.Context, name string) (*weftv1.TopicDescription, error) {
	request := &weftv1.DescribeTopicRequest{Name: name, Namespace: c.config.namespace}
	return weftv1.NewTopicsClient(c.idempotent()).DescribeTopic(ctx, request)
}

// SetPartitions adds partitions until a topic has count. Most keys move, so their new events can overtake older ones.
// It fails with [ErrFailedPrecondition] if the topic is compacted or stores files.
func (c *Client) SetPartitions(ctx context.Context, name string, count int) (*weftv1.Topic, error) {
	request := &weftv1.ConfigureTopicRequest{Name: name, Namespace: c.config.namespace, Partitions: new(toUint32(count))}
	return weftv1.NewTopicsClient(c.idempotent()).ConfigureTopic(ctx, request)
}

// TruncateBound selects the events that [Client.TruncateTopic] deletes.
type TruncateBound func(*weftv1.TruncateTopicRequest)

// BeforeNow selects all events.
func BeforeNow() TruncateBound {
	return func(r *weftv1.TruncateTopicRequest) { r.Before = weftv1.StartAt_START_AT_NOW }
}

// BeforeTime selects the events that were stored before a time.
func BeforeTime(at time.Time) TruncateBound {
	return func(r *weftv1.TruncateTopicRequest) {
		r.Before = weftv1.StartAt_START_AT_TIME
		r.TimeMs = toUnixMillis(at)
	}
}

// BeforeOffset selects the events below an offset. It requires [TruncateBound.InPartition], unless the topic has only
// one partition.
func BeforeOffset(offset uint64) TruncateBound {
	return func(r *weftv1.TruncateTopicRequest) {
		r.Before = weftv1.StartAt_START_AT_OFFSET
		r.Offset = offset
	}
}

// InPartition restricts the bound to one partition.
func (b TruncateBound) InPartition(partition int) TruncateBound {
	return func(r *weftv1.TruncateTopicRequest) {
		b(r)
		r.Partition = new(toUint32(partition))
	}
}

// TruncateTopic deletes a topic's oldest events, and returns each partition's first retained offset.
func (c *Client) TruncateTopic(ctx context.Context, name string, bound TruncateBound) (map[int]uint64, error) {
	request := &weftv1.TruncateTopicRequest{Name: name, Namespace: c.config.namespace}
	bound(request)
	conn := c.idempotent()
	if request.Before == weftv1.StartAt_START_AT_NOW {
		// A retry could delete events that were published in between.
		conn = c.atMostOnce()
	}
	response, err := weftv1.NewTopicsClient(conn).TruncateTopic(ctx, request)
	if err != nil {
		return nil, err
	}
	starts := map[int]uint64{}
	for _, partition := range response.Partitions {
		starts[int(partition.Partition)] = partition.StartOffset
	}
	return starts, nil
}

// DeleteTopic deletes a topic with its events and groups.
func (c *Client) DeleteTopic(ctx context.Context, name string) error {
	request := &weftv1.DeleteTopicRequest{Name: name, Namespace: c.config.namespace}
	_, err := weftv1.NewTopicsClient(c.atMostOnce()).DeleteTopic(ctx, request)
	return err
}

// GroupOption configures a consumer group. Write your own to set any other field of the request.
type GroupOption func(*weftv1.CreateGroupRequest)

// WithAckDeadline sets how soon the events of an unresponsive consumer are redelivered: 10 ms to 1 hour. Defaults to
// 30 seconds.
func WithAckDeadline(deadline time.Duration) GroupOption {
	return func(r *weftv1.CreateGroupRequest) { r.Settings.AckDeadlineMs = new(toMillis(deadline)) }
}

// WithMaxDeliveries dead-letters an event after 1 to 10,000 failed deliveries. By default there is no limit.
func WithMaxDeliveries(count int) GroupOption {
	return func(r *weftv1.CreateGroupRequest) { r.Settings.MaxDeliveries = new(toUint32(count)) }
}

// WithMaxConcurrent limits the unacked events of the whole group: 1 to 1,000,000, or 0 for no limit, the default.
func WithMaxConcurrent(events int) GroupOption {
	return func(r *weftv1.CreateGroupRequest) { r.Settings.MaxConcurrent = new(toUint32(events)) }
}

// WithRateLimit limits the whole group to 1 to 1,000,000 deliveries per period of 1 second to 1 day. With 0 deliveries,
// the default, there is no limit, and the period is ignored.
func WithRateLimit(deliveries int, period time.Duration) GroupOption {
	return func(r *weftv1.CreateGroupRequest) {
		r.Settings.RateLimit = new(toUint32(deliveries))
		if deliveries != 0 {
			r.Settings.RatePeriodMs = new(toMillis(period))
		}
	}
}

// WithFairHeader makes the values of an event header, such as "tenant", take turns. With an empty name, the default,
// the oldest events are delivered first.
func WithFairHeader(name string) GroupOption {
	return func(r *weftv1.CreateGroupRequest) { r.Settings.FairHeader = &name }
}

// WithKeepResults sets how long a [JobHandle] returns the results of acks: at most 49 days. By default none are kept.
func WithKeepResults(duration time.Duration) GroupOption {
	return func(r *weftv1.CreateGroupRequest) { r.Settings.KeepResultsMs = new(toMillis(duration)) }
}

// WithFilter skips events that do not match a filter, such as "type = order.placed".
func WithFilter(filter string) GroupOption {
	return func(r *weftv1.CreateGroupRequest) { r.Settings.Filter = &filter }
}

// CreateGroup creates a consumer group. It fails with [ErrFailedPrecondition] if the group exists.
func (c *Client) CreateGroup(ctx context.Context, topic, group string, options ...GroupOption) (*weftv1.Group, error) {
	request := &weftv1.CreateGroupRequest{Topic: topic, Namespace: c.config.namespace, Group: group, Settings: &weftv1.GroupSettings{}}
	for _, option := range options {
		option(request)
	}
	return weftv1.NewTopicsClient(c.atMostOnce()).CreateGroup(ctx, request)
}

// ConfigureGroup changes the given settings of a consumer group, whose consumers stay connected. It fails with
// [ErrUnknownGroup] if the group does not exist.
func (c *Client) ConfigureGroup(ctx context.Context, topic, group string, options ...GroupOption) (*weftv1.Group, error) {
	return c.configureGroup(ctx, &weftv1.ConfigureGroupRequest{Topic: topic, Group: group}, options)
}

// widenGroup is like ConfigureGroup, but keeps a wider filter and a longer ack deadline.
func (c *Client) widenGroup(ctx context.Context, topic, group string, options []GroupOption) (*weftv1.Group, error) {
	return c.configureGroup(ctx, &weftv1.ConfigureGroupRequest{Topic: topic, Group: group, WidenOnly: true}, options)
}

func (c *Client) configureGroup(ctx context.Context, request *weftv1.ConfigureGroupRequest, options []GroupOption) (*weftv1.Group, error) {
	request.Namespace, request.Settings = c.config.namespace, declaredSettings(options)
	return weftv1.NewTopicsClient(c.idempotent()).ConfigureGroup(ctx, request)
}

func declaredSettings(options []GroupOption) *weftv1.GroupSettings {
	declared := &weftv1.CreateGroupRequest{Settings: &weftv1.GroupSettings{}}
	for _, option := range options {
		option(declared)
	}
	return declared.Settings
}

// DescribeGroup returns a consumer group with its progress and members, or [ErrUnknownGroup].
func (c *Client) DescribeGroup(ctx context.Context, topic, group string) (*weftv1.GroupDescription, error) {
	request := &weftv1.DescribeGroupRequest{Topic: topic, Namespace: c.config.namespace, Group: group}
	return weftv1.NewTopicsClient(c.idempotent()).DescribeGroup(ctx, request)
}
