package weft

import (
	"context"
	"errors"
	"log/slog"
	"net"
	"net/http"
	"net/url"
	"os"
	"path/filepath"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/grpc/test/bufconn"
)

// withFakeNetwork resolves every name to the hosts of listeners, whose keys are ip:port.
func withFakeNetwork(listeners map[string]*bufconn.Listener) Option {
	return func(c *clientConfig) {
		c.logger = slog.New(slog.DiscardHandler)
		c.network = network{
			proxy: func(*http.Request) (*url.URL, error) { return nil, nil },
			lookUp: func(context.Context, string) (hosts []string, err error) {
				for address := range listeners {
					host, _, _ := net.SplitHostPort(address)
					hosts = append(hosts, host)
				}
				return hosts, nil
			},
			dial: func(ctx context.Context, _, address string) (net.Conn, error) {
				return listeners[address].DialContext(ctx)
			},
		}
	}
}

func TestTriesEveryAddressOfAName(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		healthy := &fakeNode{}
		healthy.start(t)
		// Nothing accepts the connections of the other addresses.
		listeners := map[string]*bufconn.Listener{"10.0.0.1:1": bufconn.Listen(1), "10.0.0.2:1": bufconn.Listen(1), "[::3]:1": healthy.listener}
		for range 10 {
			startedAt := time.Now()
			client, err := Connect(t.Context(), WithServers("weft.test:1"), withFakeNetwork(listeners))
			if err != nil || time.Since(startedAt) > 2*dialTimeoutFirst {
				t.Fatalf("got %v after %v", err, time.Since(startedAt))
			}
			_ = client.Close()
		}
	})
}

func TestShufflesSeedsAndTriesTheLostOneLast(t *testing.T) {
	m := &connector{config: &clientConfig{seeds: []string{"a:1", "b:1", "c:1"}}, learned: []string{"d:1"}}
	first := map[string]bool{}
	for range 200 {
		order := m.candidates(&connection{address: "a:1"})
		if first[order[0]] = true; !slices.Equal(order[2:], []string{"d:1", "a:1"}) {
			t.Fatalf("got %v", order)
		}
	}
	if len(first) != 2 {
		t.Fatalf("only %v came first", first)
	}
}

func TestConnectsPastANodeThatRejectsTheToken(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		for range 10 {
			rejecting := &fakeNode{}
			rejecting.rejectsTokens.Store(true)
			client, err := connectToFakes(t, map[string]*fakeNode{"a:1": rejecting, "b:1": {}}, WithServers("a:1", "b:1"))
			if err != nil {
				t.Fatal(err)
			}
			wantNode(t, client, "b:1")
		}
	})
}

func TestRecoversFromARejectedTokenAndReportsItsStates(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		node := &fakeNode{}
		states := make(chan State, 8)
		var client *Client
		connected := make(chan struct{})
		client, _ = connectToFakes(t, map[string]*fakeNode{"a:1": node}, WithServers("a:1"), OnStateChange(func(state State, cause error) {
			<-connected
			if states <- state; (cause != nil) != (state == StateReconnecting) {
				t.Errorf("%s has the cause %v", state, cause)
			}
			if len(states) == 3 {
				_ = client.Close()
			}
			panic("the next change must still be reported")
		}))
		close(connected)

		node.rejectsTokens.Store(true)
		node.events <- status.Error(codes.Unauthenticated, "UNAUTHENTICATED")
		time.Sleep(time.Hour)
		_, err := client.DescribeTopic(t.Context(), "orders")
		wantCode(t, err, ErrUnauthenticated)
		if state := client.State(); state != StateReconnecting {
			t.Fatalf("the client is %s", state)
		}

		node.rejectsTokens.Store(false)
		time.Sleep(2 * time.Second)
		for _, expected := range []State{StateConnected, StateReconnecting, StateConnected, StateClosed} {
			if state := <-states; state != expected {
				t.Fatalf("got %s, want %s", state, expected)
			}
		}
	})
}

func TestOneBadCertificateFailsCallsOnlyIfNoOtherSeedCanReturn(t *testing.T) {
	bad := dialFailure{newError(ErrUnreachable, RetryNever, "tls: bad certificate"), true}
	down := dialFailure{newError(ErrUnreachable, RetrySame, "connection refused"), true}
	for index, test := range []struct {
		failures     []dialFailure
		hasConnected bool
		retry        Retry
	}{
		{[]dialFailure{bad, down}, false, RetryNever},
		{[]dialFailure{bad, down}, true, RetrySame},
		{[]dialFailure{bad, bad}, true, RetryNever},
		{[]dialFailure{down, {bad.Error, false}}, false, RetrySame},
	} {
		if failure := explainRound(test.failures, test.hasConnected); failure.Retry != test.retry {
			t.Errorf("case %d: got %v", index, failure)
		}
	}
}

func TestMissingTLSFilesFailOnlyTheFirstConnection(t *testing.T) {
	config, _ := newClientConfig([]Option{WithTLSCA(""), WithServers("https://a:1"), WithLogger(slog.New(slog.DiscardHandler))})
	working := &tlsSource{config: config}
	if _, failure := working.transportCredentials(); failure != nil {
		t.Fatal(failure)
	}
	config.caFile = filepath.Join(t.TempDir(), "ca.pem")
	if err := os.WriteFile(config.caFile, []byte("-----BEGIN CERT"), 0o600); err != nil {
		t.Fatal(err)
	}
	if _, failure := working.transportCredentials(); failure != nil {
		t.Fatal(failure)
	}
	_, failure := (&tlsSource{config: config}).transportCredentials()
	wantCode(t, failure, ErrInvalidArgument)
}

func TestShutdownEndsAtItsDeadline(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		for _, timeout := range []time.Duration{time.Second, time.Minute} {
			node := &fakeNode{}
			client, _ := connectToFakes(t, map[string]*fakeNode{"a:1": node}, WithServers("a:1"))
			node.server.Stop()
			_, _ = client.PublishAsync(t.Context(), "orders", Event{})
			ctx, cancel := context.WithTimeout(t.Context(), timeout)
			startedAt := time.Now()
			if err := client.Shutdown(ctx); !errors.Is(err, ErrOutcomeUnknown) || time.Since(startedAt) != timeout {
				t.Fatalf("got %v after %v", err, time.Since(startedAt))
			}
			cancel()
		}
	})
}
