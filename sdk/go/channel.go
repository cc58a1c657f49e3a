package weft

import (
	"context"
	"io"
	"slices"
	"strings"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/connectivity"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/peer"
	"google.golang.org/grpc/status"
)

// Conn returns a connection for generated gRPC stubs, which follows the client from node to node. Calls carry the
// client's token, namespace and trace context.
//
// A call is repeated only if it cannot have reached an instance. Weft's own failures are of type [*Error], which also
// works with status.Code. The errors of a service are returned unchanged. Requests of package weftv1 have their own
// namespace field, which the caller sets.
func (c *Client) Conn() grpc.ClientConnInterface { return meshConn{c} }

// ContextWithKey sets the routing key of calls, for services with keyed or owned load balancing. The key must be
// printable ASCII.
func ContextWithKey(ctx context.Context, key string) context.Context {
	return contextWithHeader(ctx, "weft-key", key)
}

// ContextWithIdempotencyKey makes a unary call start at most once, if its service has an idempotency window. Repeating
// the call with the same key returns the stored response. The key has 1 to 255 printable ASCII characters.
func ContextWithIdempotencyKey(ctx context.Context, key string) context.Context {
	return contextWithHeader(ctx, "idempotency-key", key)
}

func contextWithHeader(ctx context.Context, name, value string) context.Context {
	headers, found := metadata.FromOutgoingContext(ctx)
	if !found {
		headers = metadata.MD{}
	}
	headers.Set(name, value)
	return metadata.NewOutgoingContext(ctx, headers)
}

type meshConn struct{ client *Client }

func (m meshConn) Invoke(ctx context.Context, method string, request, response any, options ...grpc.CallOption) error {
	ctx = m.withHeaders(ctx)
	return m.withFailover(ctx, func(conn *connection) (bool, error) {
		var trailer metadata.MD
		var node peer.Peer
		options := append(slices.Clip(options), grpc.Trailer(&trailer), grpc.Peer(&node))
		err := conn.callError(ctx, conn.channel.Invoke(ctx, method, request, response, options...), trailer)
		failure, isWeftError := err.(*Error)
		if !isWeftError {
			return false, err
		}
		return failure.Code == ErrNotReady || failure.Code == ErrUnreachable && node.Addr == nil, err
	})
}

func (m meshConn) NewStream(
	ctx context.Context, description *grpc.StreamDesc, method string, options ...grpc.CallOption,
) (grpc.ClientStream, error) {
	ctx = m.withHeaders(ctx)
	var stream grpc.ClientStream
	err := m.withFailover(ctx, func(conn *connection) (bool, error) {
		started, err := conn.channel.NewStream(ctx, description, method, options...)
		if err == nil {
			stream = &meshStream{ClientStream: started, ctx: ctx, conn: conn}
		}
		err = conn.callError(ctx, err, nil)
		_, isConnectionError := err.(*Error)
		return isConnectionError, err
	})
	return stream, err
}

// withFailover runs attempt, and runs it again if it reports that nothing was delivered. Behind a proxy, the same
// connection can reach another node.
func (m meshConn) withFailover(ctx context.Context, attempt func(*connection) (undelivered bool, err error)) error {
	waiting, cancel := m.client.withRequestTimeout(ctx)
	defer cancel()
	var previous *connection
	var giveUpAt time.Time
	for failures := 1; ; failures++ {
		conn, failure := m.client.connector.acquire(waiting)
		if failure != nil && waiting.Err() != nil {
			return contextError(waiting, failure)
		} else if failure != nil {
			return failure
		}
		undelivered, err := attempt(conn)
		if !undelivered {
			return err
		}
		if conn != previous {
			previous = conn
			giveUpAt = time.Now().Add((silentTicksMax + 2) * watchdogTick)
		} else if time.Now().After(giveUpAt) {
			return err
		}
		select {
		case <-conn.retired:
		case <-waiting.Done():
			return err
		case <-time.After(backoff(failures, nil)):
		}
	}
}

func (m meshConn) withHeaders(ctx context.Context) context.Context {
	headers, found := metadata.FromOutgoingContext(ctx)
	if !found {
		headers = metadata.MD{}
	}
	if namespace := m.client.config.namespace; namespace != "" && headers["weft-namespace"] == nil {
		headers.Set("weft-namespace", namespace)
	}
	if headers[traceparentHeader] == nil {
		for name, value := range m.client.traceHeaders(ctx) {
			if isPrintableASCII(value) && len(headers.Get(name)) == 0 {
				headers.Set(name, value)
			}
		}
	}
	return metadata.NewOutgoingContext(ctx, headers)
}

func isPrintableASCII(text string) bool {
	return !strings.ContainsFunc(text, func(r rune) bool { return r < ' ' || r > '~' })
}

// callError converts the failures of Weft and of the connection, and leaves those of a service unchanged.
func (c *connection) callError(ctx context.Context, err error, trailer metadata.MD) error {
	c.checkRejection(err)
	code := status.Code(err)
	isLost := (code == codes.Unavailable || code == codes.Canceled) && ctx.Err() == nil && len(trailer) == 0
	if err != nil && (firstValue(trailer, "weft-code") != "" || isLost && c.channel.GetState() != connectivity.Ready) {
		return c.report(errorFromStatus(err, trailer))
	}
	return err
}

type meshStream struct {
	grpc.ClientStream
	ctx  context.Context
	conn *connection
}

func (s *meshStream) RecvMsg(message any) error {
	err := s.ClientStream.RecvMsg(message)
	if err == nil || err == io.EOF {
		return err
	}
	return s.conn.callError(s.ctx, err, s.Trailer())
}
