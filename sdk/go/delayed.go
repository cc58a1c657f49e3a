package weft

import (
	"context"

	"weft.local/weft/weftv1"
)

// DescribeTicket returns the state of the delayed event that a receipt identifies by its Partition, Ticket and Delayed.
// It fails with [ErrNotFound] if the ticket does not exist, or is not among the last 10,000 of its shard that have ended.
func (c *Client) DescribeTicket(ctx context.Context, topic string, receipt Receipt) (*weftv1.Ticket, error) {
	request, err := c.ticketRequest(topic, receipt)
	if err != nil {
		return nil, err
	}
	return weftv1.NewSchedulesClient(c.idempotent()).DescribeTicket(ctx, request)
}

// CancelTicket cancels a delayed event, unless it has been delivered. The result's State reports which. It is safe to
// repeat, and fails like [Client.DescribeTicket].
func (c *Client) CancelTicket(ctx context.Context, topic string, receipt Receipt) (*weftv1.Ticket, error) {
	request, err := c.ticketRequest(topic, receipt)
	if err != nil {
		return nil, err
	}
	return weftv1.NewSchedulesClient(c.idempotent()).CancelTicket(ctx, request)
}

// CancelDelayed cancels the waiting delayed events with this Source, which can be empty, and ID. It reports whether
// there were any.
func (c *Client) CancelDelayed(ctx context.Context, topic, source, id string) (bool, error) {
	request := &weftv1.CancelDelayedEventRequest{Topic: topic, Namespace: c.config.namespace, Source: source, Id: id}
	response, err := weftv1.NewSchedulesClient(c.idempotent()).CancelDelayedEvent(ctx, request)
	return response.GetCancelled(), err
}

// ListDelayed returns up to 1,000 of a topic's waiting delayed events. pageToken is empty, or the NextPageToken of the
// previous page.
func (c *Client) ListDelayed(ctx context.Context, topic, pageToken string) (*weftv1.ListDelayedEventsResponse, error) {
	request := &weftv1.ListDelayedEventsRequest{Topic: topic, Namespace: c.config.namespace, PageToken: pageToken}
	return weftv1.NewSchedulesClient(c.idempotent()).ListDelayedEvents(ctx, request)
}

func (c *Client) ticketRequest(topic string, receipt Receipt) (*weftv1.TicketRequest, error) {
	// The zero value of Ticket is the ID of another event.
	if !receipt.Delayed {
		return nil, invalidArgument("the receipt has no ticket, because its event was not delayed or used AckAccepted")
	}
	return &weftv1.TicketRequest{Topic: topic, Namespace: c.config.namespace, Partition: toUint32(receipt.Partition), Ticket: receipt.Ticket}, nil
}
