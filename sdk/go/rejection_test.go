package weft

import (
	"bytes"
	"context"
	"io"
	"log/slog"
	"math/rand/v2"
	"net"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"

	"golang.org/x/net/http2"
	"google.golang.org/grpc"
	"google.golang.org/grpc/test/bufconn"
)

func rejectionFrames(code http2.ErrCode, reason string) []byte {
	var frames bytes.Buffer
	framer := http2.NewFramer(&frames, nil)
	_ = framer.WriteSettings()
	_ = framer.WriteGoAway(0, code, []byte(reason))
	return frames.Bytes()
}

// connectToRejectingNode returns the number of connections that Connect opened, and its error.
func connectToRejectingNode(t *testing.T, code http2.ErrCode, reason string) (int32, error) {
	listener := bufconn.Listen(1 << 16)
	defer listener.Close()
	var connections atomic.Int32
	go func() {
		// The limit ends a busy loop, during which the fake clock would not advance.
		for connections.Load() < 1000 {
			conn, err := listener.Accept()
			if err != nil {
				return
			}
			connections.Add(1)
			_, _ = conn.Write(rejectionFrames(code, reason))
			go io.Copy(io.Discard, conn)
		}
	}()
	dialer := grpc.WithContextDialer(func(ctx context.Context, _ string) (net.Conn, error) { return listener.DialContext(ctx) })
	_, err := Connect(t.Context(), WithServers("a:1"), WithDialOptions(dialer), WithLogger(slog.New(slog.DiscardHandler)))
	return connections.Load(), err
}

func TestDoesNotRetryWithoutRequiredTLS(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		connections, err := connectToRejectingNode(t, http2.ErrCodeInadequateSecurity, "this port requires TLS")
		wantCode(t, err, ErrUnreachable)
		if connections != 1 || !strings.Contains(err.Error(), "set WEFT_TLS_CA") {
			t.Fatalf("got %v after %d connections", err, connections)
		}
	})
}

func TestBacksOffFromANodeAtItsConnectionLimit(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		connections, err := connectToRejectingNode(t, http2.ErrCodeEnhanceYourCalm, "too many (api.connections_max)")
		wantCode(t, err, ErrUnreachable)
		// The backoff allows 14 to 24 attempts within the request timeout.
		if connections < 14 || connections > 24 || !strings.Contains(err.Error(), "api.connections_max") {
			t.Fatalf("got %v after %d connections", err, connections)
		}
	})
}

func TestOnlyACompleteGoAwayIsARejection(t *testing.T) {
	frames := rejectionFrames(http2.ErrCodeEnhanceYourCalm, "full")
	for length := range len(frames) + 1 {
		if found := parseRejection(frames[:length]) != nil; found != (length == len(frames)) {
			t.Fatalf("%d of %d bytes: found is %v", length, len(frames), found)
		}
	}
	random := rand.New(rand.NewPCG(1, 0))
	for range 10_000 {
		damaged := bytes.Clone(frames)
		damaged[random.IntN(len(damaged))] = byte(random.Uint32())
		failure := parseRejection(damaged)
		if failure != nil && (damaged[12] != byte(http2.FrameGoAway) || strings.ContainsAny(failure.Message, "\x1b\n")) {
			t.Fatalf("%x: got %q", damaged, failure.Message)
		}
	}
}
