package weft

import (
	"context"
	"sync"
)

// resource is a consumer, registration or producer, which the client shuts down before it disconnects.
type resource interface {
	Shutdown(ctx context.Context) error
}

// shutdownOnce lets the first caller shut a resource down. Later callers wait for its result, or for their context.
type shutdownOnce struct {
	mu   sync.Mutex
	done chan struct{}
	err  error
}

func (s *shutdownOnce) do(ctx context.Context, shutDown func(context.Context) error) error {
	s.mu.Lock()
	isFirst := s.done == nil
	if isFirst {
		s.done = make(chan struct{})
	}
	s.mu.Unlock()

	if isFirst {
		defer close(s.done)
		s.err = shutDown(ctx)
		return s.err
	}
	select {
	case <-s.done:
		return s.err
	case <-ctx.Done():
		return contextError(ctx, nil)
	}
}

// withCloseTimeout bounds one wait of a shutdown, unless ctx has a deadline.
func (c *Client) withCloseTimeout(ctx context.Context) (context.Context, context.CancelFunc) {
	if _, found := ctx.Deadline(); found {
		return ctx, func() {}
	}
	return context.WithTimeout(ctx, c.config.closeTimeout)
}
