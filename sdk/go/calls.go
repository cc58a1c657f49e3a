package weft

import (
	"cmp"
	"context"
	"crypto/rand"
	"time"

	"weft.local/weft/weftv1"
)

const callPollMax = 5 * time.Second

// CallQueue has Weft store calls, and make them when an instance is available. The service needs an idempotency
// window. A call that has failed is returned with its State and Error.
type CallQueue struct{ client *Client }

// Call is a call to queue.
type Call struct {
	// Service is "shop.Cart", "thrift:Cart" or "http:shop".
	Service string
	// Method is a gRPC or Thrift method such as "Add", or an HTTP method such as "POST".
	Method string
	// Path is the path and query, for an HTTP service.
	Path string
	// Headers are the headers or gRPC metadata for the instance.
	Headers map[string]string
	// Body is the encoded request, of at most 1 MiB.
	Body []byte
	// IdempotencyKey makes a repeated submission return the first call. Defaults to a random key.
	IdempotencyKey string
	// Key orders calls: those with the same key run one at a time, in the order of their submission.
	Key string
}

// Calls returns the operations on queued calls.
func (c *Client) Calls() *CallQueue { return &CallQueue{c} }

// Submit stores a call once, also across a failover, and returns it with its ID.
func (q *CallQueue) Submit(ctx context.Context, call Call) (*weftv1.QueuedCall, error) {
	return q.stub().SubmitCall(ctx, &weftv1.SubmitCallRequest{
		Service:        call.Service,
		Namespace:      q.client.config.namespace,
		Method:         call.Method,
		Path:           call.Path,
		Headers:        call.Headers,
		Body:           call.Body,
		IdempotencyKey: cmp.Or(call.IdempotencyKey, rand.Text()),
		Key:            call.Key,
	})
}

// Get returns a call in its current state. It fails with [ErrNotFound] after the call's idempotency window.
func (q *CallQueue) Get(ctx context.Context, id string) (*weftv1.QueuedCall, error) {
	return q.stub().GetCall(ctx, &weftv1.GetCallRequest{Id: id})
}

// Wait returns a call once it has ended. If ctx ends first, the call stays queued.
func (q *CallQueue) Wait(ctx context.Context, id string) (*weftv1.QueuedCall, error) {
	for {
		polling, cancel := context.WithTimeout(ctx, callPollMax+q.client.config.requestTimeout)
		call, err := q.stub().GetCall(polling, &weftv1.GetCallRequest{Id: id, WaitMs: toMillis(callPollMax)})
		cancel()
		if err != nil || call.State != weftv1.CallState_CALL_STATE_QUEUED && call.State != weftv1.CallState_CALL_STATE_RUNNING {
			return call, err
		}
	}
}

// Cancel cancels a call, and returns it. It fails with [ErrFailedPrecondition] if the call has started or expired.
func (q *CallQueue) Cancel(ctx context.Context, id string) (*weftv1.QueuedCall, error) {
	return q.stub().CancelCall(ctx, &weftv1.CancelCallRequest{Id: id})
}

func (q *CallQueue) stub() weftv1.CallsClient { return weftv1.NewCallsClient(q.client.idempotent()) }
