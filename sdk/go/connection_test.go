package weft

import (
	"cmp"
	"context"
	"errors"
	"log/slog"
	"net"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/grpc/test/bufconn"

	"weft.local/weft/weftv1"
)

// fakeNode serves the member stream, its version and unreadyEvents, in memory, so that tests run on the fake clock of synctest.
type fakeNode struct {
	weftv1.UnimplementedClusterServer
	// version defaults to that of a finalized 0.6.0.
	version       *weftv1.Version
	rejectsTokens atomic.Bool
	wasWatched    atomic.Bool
	members       []*weftv1.Member
	// events takes nil to go silent, or the error that ends the stream.
	events   chan error
	server   *grpc.Server
	listener *bufconn.Listener
}

func (n *fakeNode) WatchMembers(request *weftv1.WatchMembersRequest, stream grpc.ServerStreamingServer[weftv1.WatchMembersResponse]) error {
	if n.rejectsTokens.Load() {
		return status.Error(codes.Unauthenticated, "the token is revoked")
	}
	n.wasWatched.Store(true)
	response := &weftv1.WatchMembersResponse{Members: n.members, HeartbeatMs: request.HeartbeatMs}
	for stream.Send(response) == nil {
		response = &weftv1.WatchMembersResponse{Heartbeat: true}
		select {
		case err := <-n.events:
			if err == nil {
				<-stream.Context().Done()
			}
			stream.SetTrailer(metadata.Pairs("weft-code", status.Convert(err).Message(), "weft-retry", "SAME"))
			return err
		case <-stream.Context().Done():
		case <-time.After(heartbeatInterval):
		}
	}
	return nil
}

func (n *fakeNode) GetVersion(context.Context, *weftv1.GetVersionRequest) (*weftv1.Version, error) {
	return cmp.Or(n.version, &weftv1.Version{Version: "0.6.0", FeatureLevel: 6}), nil
}

// unreadyEvents rejects every batch, subscription and lookup with NOT_READY.
type unreadyEvents struct {
	weftv1.UnimplementedEventsServer
}

func rejectAsUnready(ctx context.Context) error {
	_ = grpc.SetTrailer(ctx, metadata.Pairs("weft-code", "NOT_READY", "weft-retry", "SAME"))
	return status.Error(codes.Unavailable, "cut off")
}

func (unreadyEvents) OpenProducer(context.Context, *weftv1.OpenProducerRequest) (*weftv1.OpenProducerResponse, error) {
	return &weftv1.OpenProducerResponse{ProducerId: 1}, nil
}

func (unreadyEvents) PublishStream(stream weftv1.Events_PublishStreamServer) error {
	response := &weftv1.PublishStreamResponse{Opened: &weftv1.PublishOpened{Topic: &weftv1.Topic{Id: 1, Partitions: 1, EventBytesMax: 1000}}}
	rejection := &weftv1.PublishAnswer_Error{Error: &weftv1.Error{Code: weftv1.ErrorCode_ERROR_CODE_NOT_READY, Retry: weftv1.Retry_RETRY_SAME}}
	for stream.Send(response) == nil {
		request, err := stream.Recv()
		if err != nil {
			break
		}
		response = &weftv1.PublishStreamResponse{}
		for _, batch := range request.GetBatches().GetBatches() {
			response.Answers = append(response.Answers, &weftv1.PublishAnswer{RequestId: batch.RequestId, Result: rejection})
		}
	}
	return nil
}

func (unreadyEvents) Subscribe(stream weftv1.Events_SubscribeServer) error {
	return rejectAsUnready(stream.Context())
}

func (unreadyEvents) GetKey(ctx context.Context, _ *weftv1.GetKeyRequest) (*weftv1.GetKeyResponse, error) {
	return nil, rejectAsUnready(ctx)
}

func (n *fakeNode) start(t *testing.T) {
	n.events = make(chan error)
	n.listener = bufconn.Listen(1 << 16)
	n.server = grpc.NewServer(grpc.WaitForHandlers(true))
	weftv1.RegisterClusterServer(n.server, n)
	weftv1.RegisterEventsServer(n.server, unreadyEvents{})
	go n.server.Serve(n.listener)
	t.Cleanup(n.server.Stop)
}

func connectToFakes(t *testing.T, nodes map[string]*fakeNode, options ...Option) (*Client, error) {
	for _, node := range nodes {
		node.start(t)
	}
	dialer := grpc.WithContextDialer(func(ctx context.Context, address string) (net.Conn, error) {
		return nodes[address].listener.DialContext(ctx)
	})
	client, err := Connect(t.Context(), append(options, WithDialOptions(dialer), WithLogger(slog.New(slog.DiscardHandler)))...)
	if err == nil {
		t.Cleanup(func() { _ = client.Close() })
	}
	return client, err
}

func wantNode(t *testing.T, client *Client, address string) {
	t.Helper()
	if conn, failure := client.connector.acquire(t.Context()); failure != nil || conn.address != address {
		t.Fatalf("got %+v, %v; want %s", conn, failure, address)
	}
}

func TestLeavesASilentNodeForALearnedMember(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		seed := &fakeNode{members: []*weftv1.Member{{ClientAddress: "b:1", State: weftv1.MemberState_MEMBER_STATE_ALIVE}}}
		client, _ := connectToFakes(t, map[string]*fakeNode{"a:1": seed, "b:1": {}}, WithServers("a:1"))
		time.Sleep(time.Minute)
		wantNode(t, client, "a:1")
		seed.events <- nil
		time.Sleep(3 * time.Second)
		wantNode(t, client, "b:1")
	})
}

func TestLeavesADrainingNodeWithoutCuttingItsCalls(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		first := &fakeNode{members: []*weftv1.Member{{ClientAddress: "b:1", State: weftv1.MemberState_MEMBER_STATE_ALIVE}}}
		client, _ := connectToFakes(t, map[string]*fakeNode{"a:1": first, "b:1": {}}, WithServers("a:1"))
		old, _ := client.connector.acquire(t.Context())
		first.events <- status.Error(codes.Unavailable, "NOT_READY")
		time.Sleep(time.Second)
		wantNode(t, client, "b:1")
		if state := old.channel.GetState().String(); state != "READY" {
			t.Fatalf("the old channel is %s", state)
		}
	})
}

func TestLeavesANodeThatIsNotReady(t *testing.T) {
	for name, operation := range map[string]func(context.Context, *Client){
		"publish": func(ctx context.Context, c *Client) { _, _ = c.Publish(ctx, "orders", Event{}) },
		"consume": func(ctx context.Context, c *Client) { _, _ = c.NewConsumer(ctx, "orders", "billing") },
		"lookup":  func(ctx context.Context, c *Client) { _, _ = c.KeyValue("orders").Get(ctx, "key") },
		"stub":    func(ctx context.Context, c *Client) { _, _ = weftv1.NewEventsClient(c.Conn()).GetKey(ctx, nil) },
	} {
		synctest.Test(t, func(t *testing.T) {
			first := &fakeNode{members: []*weftv1.Member{{ClientAddress: "b:1", State: weftv1.MemberState_MEMBER_STATE_ALIVE}}}
			second := &fakeNode{}
			client, _ := connectToFakes(t, map[string]*fakeNode{"a:1": first, "b:1": second}, WithServers("a:1"))
			ctx, cancel := context.WithTimeout(t.Context(), time.Second)
			defer cancel()
			if operation(ctx, client); !second.wasWatched.Load() {
				t.Errorf("%s: the client has stayed at its node", name)
			}
		})
	}
}

func TestRejectsAClusterBelowLevel6(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		old := &weftv1.Version{Version: "0.6.0", FeatureLevel: 5}
		client, _ := connectToFakes(t, map[string]*fakeNode{"a:1": {version: old}, "b:1": {}}, WithServers("a:1", "b:1"))
		wantNode(t, client, "b:1")
		_, err := connectToFakes(t, map[string]*fakeNode{"a:1": {version: old}}, WithServers("a:1"))
		wantCode(t, err, ErrFeatureLevel)
		if !strings.Contains(err.Error(), "`weft cluster upgrade finalize`") {
			t.Errorf("got %v", err)
		}
	})
}

func TestWaitsForANodeThatDoesNotKnowItsLevel(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		_, err := connectToFakes(t, map[string]*fakeNode{"a:1": {version: &weftv1.Version{}}}, WithServers("a:1"))
		wantCode(t, err, ErrUnreachable)
	})
}

func TestBufferIsBoundedWhileTheClusterIsDown(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		node := &fakeNode{}
		client, _ := connectToFakes(t, map[string]*fakeNode{"a:1": node}, WithServers("a:1"))
		node.server.Stop()
		ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
		defer cancel()
		var queued []*PendingReceipt
		for len(queued) < 100 {
			pending, err := client.PublishAsync(ctx, "orders", Event{Data: make([]byte, 1<<20)})
			if errors.Is(err, context.DeadlineExceeded) {
				break
			}
			queued = append(queued, pending)
		}
		_, err := wantLen(t, queued, 31)[30].Wait(t.Context())
		wantCode(t, err, ErrUnreachable)

		abandoned, _ := client.PublishAsync(t.Context(), "orders", Event{})
		wantCode(t, client.Close(), ErrOutcomeUnknown)
		_, err = resultOf(t, abandoned)
		wantCode(t, err, ErrClosed)
		_, err = client.Publish(t.Context(), "other", Event{})
		wantCode(t, err, ErrClosed)
	})
}
