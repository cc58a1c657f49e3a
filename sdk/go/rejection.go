package weft

import (
	"bytes"
	"context"
	"net"
	"sync/atomic"

	"golang.org/x/net/http2"
	"google.golang.org/grpc/credentials"
)

const rejectionFrameBytesMax = 16 << 10

// rejectionDetector wraps transport credentials to find out why a node rejects a new connection.
//
// The node sends two frames in one write, and the second is a GOAWAY. grpc-go would discard its reason.
type rejectionDetector struct {
	credentials.TransportCredentials
	latest *atomic.Pointer[Error]
}

func (d rejectionDetector) ClientHandshake(ctx context.Context, authority string, raw net.Conn) (net.Conn, credentials.AuthInfo, error) {
	conn, info, err := d.TransportCredentials.ClientHandshake(ctx, authority, raw)
	if err != nil {
		return nil, nil, err
	}
	return &rejectableConn{Conn: conn, latest: d.latest}, info, nil
}

func (d rejectionDetector) Clone() credentials.TransportCredentials {
	return rejectionDetector{d.TransportCredentials.Clone(), d.latest}
}

// rejectableConn fails its first read if that read holds a rejection.
type rejectableConn struct {
	net.Conn
	latest  *atomic.Pointer[Error]
	checked bool
}

func (c *rejectableConn) Read(buffer []byte) (int, error) {
	count, err := c.Conn.Read(buffer)
	if !c.checked {
		c.checked = true
		if failure := parseRejection(buffer[:count]); failure != nil {
			c.latest.Store(failure)
			return 0, failure
		}
	}
	return count, err
}

// parseRejection returns nil unless the second frame of received is a GOAWAY.
func parseRejection(received []byte) *Error {
	framer := http2.NewFramer(nil, bytes.NewReader(received))
	framer.SetMaxReadFrameSize(rejectionFrameBytesMax)
	if _, err := framer.ReadFrame(); err != nil {
		return nil
	}
	frame, err := framer.ReadFrame()
	goAway, isGoAway := frame.(*http2.GoAwayFrame)
	switch {
	case err != nil || !isGoAway:
		return nil
	case goAway.ErrCode == http2.ErrCodeInadequateSecurity:
		return tlsRequiredError()
	}
	return newError(ErrUnreachable, RetrySame, "the node rejected the connection: %q", goAway.DebugData())
}

func tlsRequiredError() *Error {
	return newError(ErrUnreachable, RetryNever, "the node requires TLS; set WEFT_TLS_CA or write https://")
}
