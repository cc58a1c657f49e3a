package weft

import (
	"context"
	"maps"
	"time"

	"weft.local/weft/weftv1"
)

const (
	replyToHeader       = "weft-reply-to"
	correlationIDHeader = "weft-correlation-id"
	replyTimeoutMax     = 10 * time.Minute
	// replyMarginMax is the time left for the node to return the replies that it has when its wait ends.
	replyMarginMax = 250 * time.Millisecond
)

// Request publishes an event and returns the first reply. It waits until the deadline of ctx, or for the request
// timeout, and at most 10 minutes.
//
// It fails with [ErrNoResponder] if the topic has no subscriber, and with [ErrDeadline] if no reply arrives. The request
// is retried only if no subscriber can have received it.
func (c *Client) Request(ctx context.Context, topic string, event Event) (Event, error) {
	replies, err := c.RequestMany(ctx, topic, event, 1)
	if err != nil {
		return Event{}, err
	}
	return replies[0], nil
}

// RequestMany is like [Client.Request], but waits for up to count replies (at most 1,000). At the deadline it returns
// those that have arrived, if there is at least one.
func (c *Client) RequestMany(ctx context.Context, topic string, event Event, count int) ([]Event, error) {
	ctx, cancel := c.withRequestTimeout(ctx)
	defer cancel()
	deadline, _ := ctx.Deadline()
	timeout := time.Until(deadline)
	event.Headers = c.withTrace(ctx, &event)
	response, err := weftv1.NewEventsClient(c.atMostOnce()).Request(ctx, &weftv1.RequestEvent{
		Topic:      topic,
		Namespace:  c.config.namespace,
		Event:      event.toProto(),
		TimeoutMs:  toMillis(min(timeout-min(timeout/10, replyMarginMax), replyTimeoutMax)),
		RepliesMax: toUint32(count),
	})
	if err != nil {
		return nil, err
	}
	if len(response.Replies) == 0 {
		return nil, newError(ErrInternal, RetryIfIdempotent, "the node returned no reply and no error")
	}
	replies := make([]Event, len(response.Replies))
	for index, reply := range response.Replies {
		replies[index] = eventFromProto(reply)
	}
	return replies, nil
}

// ExpectsReply reports whether the event was sent as a request.
func (e *Event) ExpectsReply() bool { return e.Headers[replyToHeader] != "" }

// Reply responds to a request event. It fails with [ErrNotFound] if the requester is no longer waiting.
func (c *Client) Reply(ctx context.Context, request, reply Event) error {
	if !request.ExpectsReply() {
		return invalidArgument("the event is not a request; check ExpectsReply before replying")
	}
	headers := map[string]string{}
	if request.ID != "" {
		headers[correlationIDHeader] = request.ID
	}
	maps.Copy(headers, reply.Headers)
	reply.Headers = headers
	reply.Headers = c.withTrace(ctx, &reply)
	message := &weftv1.ReplyEvent{ReplyTo: request.Headers[replyToHeader], Event: reply.toProto()}
	_, err := weftv1.NewEventsClient(c.atMostOnce()).Reply(ctx, message)
	return err
}
