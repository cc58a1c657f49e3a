package weft

import (
	"context"
	"net/url"
	"slices"
	"strings"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	"weft.local/weft/weftv1"
)

const (
	messageBytesMax   = 64 << 20
	heartbeatInterval = 500 * time.Millisecond
	watchdogTick      = 250 * time.Millisecond
	// Ticks are counted instead of elapsed time, so that a paused process does not blame the node.
	silentTicksMax = 10
	// featureLevelMin is the level of release 0.6.0. No earlier node can run at it, so it also proves the release.
	featureLevelMin = 6
)

var errSilentNode = newError(ErrUnreachable, RetryIfIdempotent, "no heartbeat for %v", silentTicksMax*watchdogTick)

// connection is the gRPC channel to one node, with the member stream that proves the node alive.
type connection struct {
	address string
	// remote is the IP address and port, unless a proxy or the application's dialer has resolved the name.
	remote  string
	channel *grpc.ClientConn
	members grpc.ServerStreamingClient[weftv1.WatchMembersResponse]
	// retired is closed when new calls must use another connection.
	retired chan struct{}
	// unready receives an error for which the client must leave the node.
	unready chan *Error
	// cancel ends the member stream.
	cancel  context.CancelFunc
	streams streamMonitor
}

// dial connects to a node and returns its first member list.
func (m *connector) dial(dialer *hostDialer, timeout time.Duration) (*connection, []*weftv1.Member, *Error) {
	address := dialer.hostPort
	transport, failure := m.tls.transportCredentials()
	if failure != nil {
		return nil, nil, failure
	}
	dialOptions, remote := dialer.attempt()
	options := slices.Concat(dialOptions, []grpc.DialOption{
		grpc.WithTransportCredentials(transport),
		grpc.WithPerRPCCredentials(m.token),
		grpc.WithDefaultCallOptions(grpc.MaxCallRecvMsgSize(messageBytesMax), grpc.MaxCallSendMsgSize(messageBytesMax)),
		grpc.WithStaticStreamWindowSize(4 << 20),
		grpc.WithStaticConnWindowSize(16 << 20),
		grpc.WithWriteBufferSize(256 << 10),
		grpc.WithReadBufferSize(256 << 10),
		grpc.WithUserAgent("weft-go"),
	}, m.config.dialOptions)
	target := url.URL{Scheme: "passthrough", Path: "/" + address}
	channel, err := grpc.NewClient(target.String(), options...)
	if err != nil {
		return nil, nil, invalidArgument("cannot connect to %s: %v", address, err)
	}

	ctx, cancel := context.WithCancel(m.ctx)
	conn := &connection{address: address, channel: channel, retired: make(chan struct{}), unready: make(chan *Error, 1), cancel: cancel}
	timer := time.AfterFunc(timeout, cancel)
	// The previous connection may have ended because its token expired.
	m.token.current(0)
	first, failure := conn.watchMembers(ctx, m.config.ignoresRedirects)
	if failure == nil {
		failure = conn.checkRelease(ctx)
	}
	if !timer.Stop() {
		failure = newError(ErrUnreachable, RetrySame, "no response within %v", timeout)
	}
	if failure != nil {
		conn.close()
		explained := *failure
		explained.Message = address + ": " + explained.Message
		return nil, nil, &explained
	}
	conn.remote = remote()
	return conn, first.Members, nil
}

func (c *connection) watchMembers(ctx context.Context, ignoresRedirects bool) (*weftv1.WatchMembersResponse, *Error) {
	request := &weftv1.WatchMembersRequest{HeartbeatMs: toMillis(heartbeatInterval), OnRedirect: weftv1.OnRedirect_ON_REDIRECT_FOLLOW}
	if ignoresRedirects {
		request.OnRedirect = weftv1.OnRedirect_ON_REDIRECT_STAY
	}
	stream, err := weftv1.NewClusterClient(c.channel).WatchMembers(ctx, request)
	if err != nil {
		return nil, explainDialError(errorFromStatus(err, nil))
	}
	first, err := stream.Recv()
	if err != nil {
		return nil, explainDialError(errorFromStatus(err, stream.Trailer()))
	}
	c.members = stream
	return first, nil
}

// checkRelease rejects an old cluster, which would ignore the fields that it does not know, and report success.
func (c *connection) checkRelease(ctx context.Context) *Error {
	var trailer metadata.MD
	node, err := weftv1.NewClusterClient(c.channel).GetVersion(ctx, &weftv1.GetVersionRequest{}, grpc.Trailer(&trailer))
	switch {
	case err != nil:
		return errorFromStatus(err, trailer)
	case node.FeatureLevel == 0:
		return newError(ErrUnreachable, RetrySame, "the node is starting")
	case node.FeatureLevel < featureLevelMin:
		return newError(ErrFeatureLevel, RetryNever,
			"the node runs release %s at feature level %d, but this client needs level %d; "+
				"upgrade all nodes to 0.6.0, then run `weft cluster upgrade finalize`",
			node.Version, node.FeatureLevel, featureLevelMin)
	}
	return nil
}

// explainDialError marks TLS failures as not retryable. grpc-go reports them only as text.
func explainDialError(failure *Error) *Error {
	switch {
	case failure.Code != ErrUnreachable:
	case strings.Contains(failure.Message, "tls: "):
		failure.Retry = RetryNever
		failure.Message += "; check WEFT_TLS_CA, the client certificate, and that the node uses TLS"
	// A proxy in front of the node can close a plaintext connection.
	case strings.Contains(failure.Message, "server preface"):
		failure.Message += "; if the node uses TLS, set WEFT_TLS_CA or write https://"
	}
	return failure
}

// monitor passes on member lists until the node fails, drains, goes silent or should be left, and returns the reason.
func (c *connection) monitor(onMembers func([]*weftv1.Member), shouldLeave func(address string) bool) *Error {
	var silentTicks atomic.Int32
	ended := make(chan *Error, 1)
	go func() {
		for {
			response, err := c.members.Recv()
			if err != nil {
				ended <- errorFromStatus(err, c.members.Trailer())
				return
			}
			silentTicks.Store(0)
			if !response.Heartbeat {
				onMembers(response.Members)
			}
			if shouldLeave(c.address) {
				c.cancel()
				ended <- errOtherZone
				return
			}
		}
	}()

	ticker := time.NewTicker(watchdogTick)
	defer ticker.Stop()
	for {
		select {
		case reason := <-ended:
			return reason
		case reason := <-c.unready:
			c.cancel()
			return reason
		case <-ticker.C:
			if silentTicks.Add(1) > silentTicksMax {
				return errSilentNode
			}
		}
	}
}

// report has the connection replaced if its node has rejected a request with NOT_READY. It returns failure.
func (c *connection) report(failure *Error) *Error {
	if failure.Code == ErrNotReady {
		select {
		case c.unready <- failure:
		default:
		}
	}
	return failure
}

// checkRejection has the connection replaced if a proxy rejects it. nginx completes the handshake with an expired
// certificate, and then responds to every request with 400, which grpc-go reports only as text.
func (c *connection) checkRejection(err error) {
	if status.Code(err) == codes.Internal && strings.Contains(err.Error(), "HTTP status code received from server: 400") {
		c.cancel()
	}
}

// close fails all calls of the connection.
func (c *connection) close() {
	c.cancel()
	// The only possible error is that the channel is already closed.
	_ = c.channel.Close()
}
