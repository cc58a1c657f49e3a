package weft

import (
	"context"
	"io"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/encoding/gzip"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/peer"

	"weft.local/weft/weftv1"
)

// requestConn runs the SDK's unary requests, with the request timeout and retries.
type requestConn struct {
	meshConn
	// idempotent allows a retry after an unknown outcome.
	idempotent bool
}

func (c *Client) idempotent() requestConn { return requestConn{meshConn{c}, true} }
func (c *Client) atMostOnce() requestConn { return requestConn{meshConn{c}, false} }

func (r requestConn) Invoke(ctx context.Context, method string, request, response any, _ ...grpc.CallOption) error {
	ctx, cancel := r.client.withRequestTimeout(ctx)
	defer cancel()
	for failures := 1; ; failures++ {
		conn, failure := r.client.connector.acquire(ctx)
		if failure == nil {
			token := r.client.connector.token.forCall()
			failure = token.classify(conn.invoke(ctx, method, request, response))
		}
		switch {
		case failure == nil:
			return nil
		case ctx.Err() != nil:
			return contextError(ctx, failure)
		case failure.Retry == RetryNever, failure.Retry == RetryIfIdempotent && !r.idempotent:
			return failure
		case !sleep(ctx, backoff(failures, failure)):
			return contextError(ctx, failure)
		}
	}
}

func (c *connection) invoke(ctx context.Context, method string, request, response any) *Error {
	var trailer metadata.MD
	var node peer.Peer
	err := c.channel.Invoke(ctx, method, request, response, grpc.Trailer(&trailer), grpc.Peer(&node))
	if err == nil {
		return nil
	}
	c.checkRejection(err)
	failure := errorFromStatus(err, trailer)
	// A call without a peer never left this process.
	if failure.Code == ErrUnreachable && node.Addr == nil {
		failure.Retry = RetrySame
	}
	return c.report(failure)
}

// nodeStream is a stream whose first response has arrived. Its owner must call cancel.
type nodeStream[Response any] struct {
	stream grpc.ClientStream
	token  callToken
	first  *Response
	cancel context.CancelFunc

	conn     *connection
	activity streamActivity
	isSilent atomic.Bool
	// sending serializes the owner's requests with the keep-alives.
	sending      sync.Mutex
	isHalfClosed bool
}

// openStream starts a streaming method, sends one request, and waits up to timeout for the first response. The
// request must enable heartbeats.
func openStream[Response any](
	ctx context.Context, c *Client, timeout time.Duration, method string, request any, compression Compression,
) (*nodeStream[Response], *Error) {
	waiting, stopWaiting := context.WithTimeout(ctx, timeout)
	defer stopWaiting()
	conn, failure := c.connector.acquire(waiting)
	if failure != nil {
		return nil, failure
	}

	ctx, cancel := context.WithCancel(ctx)
	keepOpen := context.AfterFunc(waiting, cancel)
	// grpc-go half-closes after the request unless the method has a request stream.
	description := &grpc.StreamDesc{ClientStreams: method != weftv1.Ownership_WatchSlots_FullMethodName, ServerStreams: true}
	token := c.connector.token.forCall()
	var options []grpc.CallOption
	if compression == CompressionGzip {
		options = append(options, grpc.UseCompressor(gzip.Name))
	}
	stream, err := conn.channel.NewStream(ctx, description, method, options...)
	opened := &nodeStream[Response]{stream: stream, token: token, cancel: cancel, conn: conn}
	if err != nil {
		failure = errorFromStatus(err, nil)
	} else if failure = opened.send(request); failure == nil {
		opened.first, failure = opened.receive()
	}
	if !keepOpen() {
		failure = newError(ErrUnreachable, RetrySame, "%s did not respond within %v", conn.address, timeout)
	}
	if failure != nil {
		cancel()
		return nil, failure
	}
	opened.monitor(ctx, method)
	return opened, nil
}

// send returns only local failures. If the stream has ended, receive reports why.
func (s *nodeStream[Response]) send(request any) *Error {
	s.sending.Lock()
	defer s.sending.Unlock()
	if s.isHalfClosed {
		return closedError("stream")
	}
	if err := s.stream.SendMsg(request); err != nil && err != io.EOF {
		return errorFromStatus(err, nil)
	}
	return nil
}

// halfClose ends the requests. The node responds by ending the stream.
func (s *nodeStream[Response]) halfClose() {
	s.sending.Lock()
	defer s.sending.Unlock()
	s.isHalfClosed = true
	// CloseSend never fails.
	_ = s.stream.CloseSend()
}

// receive treats the end of the stream as a lost connection.
func (s *nodeStream[Response]) receive() (*Response, *Error) {
	response := new(Response)
	s.activity.isReading.Store(true)
	err := s.stream.RecvMsg(response)
	s.activity.isReading.Store(false)
	if err == nil {
		s.activity.silentTicks.Store(0)
		return response, nil
	}
	if s.isSilent.Load() {
		return nil, newError(ErrUnreachable, RetryIfIdempotent, "the node has stopped responding")
	}
	s.conn.checkRejection(err)
	return nil, s.conn.report(s.token.classify(errorFromStatus(err, s.stream.Trailer())))
}
