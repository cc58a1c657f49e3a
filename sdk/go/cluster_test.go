package weft_test

import (
	"context"
	"errors"
	"log/slog"
	"net"
	"reflect"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"weft.local/weft"
	"weft.local/weft/wefttest"
	"weft.local/weft/weftv1"
)

// must fails the test through a panic, which keeps the scenarios readable.
func must[T any](value T, err error) T {
	if err != nil {
		panic(err)
	}
	return value
}

func want(t *testing.T, got, expected any) {
	t.Helper()
	if !reflect.DeepEqual(got, expected) {
		t.Fatalf("got %+v, want %+v", got, expected)
	}
}

func wantError(t *testing.T, err, target error) {
	t.Helper()
	if !errors.Is(err, target) {
		t.Fatalf("got %v, want %v", err, target)
	}
}

func TestWithCluster(t *testing.T) {
	cluster := wefttest.Start(t, wefttest.WithTLS(), wefttest.WithAccessControl())
	t.Run("plaintext", func(t *testing.T) { explainsMissingTLS(t, cluster.Servers[0]) })
	for name, scenario := range map[string]func(*testing.T, context.Context, *weft.Client){
		"attributes": preservesAttributes,
		"handled":    panicNacksAndResultReachesThePublisher,
		"results":    deadLettersAResultThatCannotBeKept,
		"request":    repliesToRequests,
		"keyvalue":   comparesSetsAndWatches,
		"shared":     closesProducersOfOneStreamAlone,
		"unread":     reportsUnreadFailuresOnce,
		"fenced":     fencesNamedProducers,
		"service":    callsRegisteredServices,
		"pause":      pausesAndResumes,
		"batches":    consumesCompressedEventsInBatches,
		"tickets":    cancelsDelayedEvents,
		"replace":    replacesDelayedEvents,
		"limits":     setsGroupLimits,
	} {
		t.Run(name, func(t *testing.T) {
			ctx, cancel := context.WithTimeout(t.Context(), 2*time.Minute)
			defer cancel()
			scenario(t, ctx, cluster.Connect(t, weft.WithLogger(slog.New(slog.DiscardHandler)), weft.WithCloseTimeout(time.Minute)))
		})
	}

	t.Run("broken connections", func(t *testing.T) { survivesBrokenConnections(t, cluster) })
	t.Run("final errors", func(t *testing.T) {
		options := append(cluster.Options(), weft.WithRequestTimeout(time.Minute))
		_, err := weft.Connect(t.Context(), append(options, weft.WithToken("weft_0_0"))...)
		wantError(t, err, weft.ErrUnauthenticated)
		_, err = weft.Connect(t.Context(), append(options, weft.WithServers("https://"+cluster.Servers[0]), weft.WithTLSCA(""))...)
		if failure := (*weft.Error)(nil); !errors.As(err, &failure) || failure.Retry != weft.RetryNever || !strings.Contains(failure.Message, "x509") {
			t.Fatalf("got %v", err)
		}
	})
}

func preservesAttributes(t *testing.T, ctx context.Context, client *weft.Client) {
	const traceparent = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-00"
	event := weft.Event{
		ID: "1", Source: "s", Type: "t", Subject: "u", ContentType: "text/plain", Time: time.UnixMilli(5), EmptyKey: true, NullData: true,
		RawHeaders: []weft.RawHeader{{Name: "a"}, {Name: "a", Value: []byte{}}, {Name: "b", Value: []byte{0xff}}},
	}
	_, err := client.Publish(ctx, "attributes", event)
	wantError(t, err, weft.ErrUnknownTopic)
	must(client.CreateTopic(ctx, "attributes"))
	must(client.Publish(weft.ContextWithTrace(ctx, traceparent, ""), "attributes", event))

	var observed []weft.Event
	for record, err := range client.Observe(ctx, "attributes", weft.FromEarliest(), weft.UntilEnd()) {
		observed = append(observed, must(record, err).Event)
	}
	event.Headers = map[string]string{"traceparent": traceparent}
	want(t, observed, []weft.Event{event})
}

// consume runs a handler in an existing group, and returns a function that stops it.
func consume(t *testing.T, ctx context.Context, client *weft.Client, topic string, handler weft.Handler) func() {
	consumer := must(client.NewConsumer(ctx, topic, "group"))
	ended := make(chan error)
	go func() { ended <- consumer.Handle(ctx, handler) }()
	return func() { want(t, errors.Join(consumer.Close(), <-ended), nil) }
}

func panicNacksAndResultReachesThePublisher(t *testing.T, ctx context.Context, client *weft.Client) {
	must(client.CreateTopic(ctx, "handled"))
	must(client.CreateGroup(ctx, "handled", "group", weft.WithMaxDeliveries(2)))
	defer consume(t, ctx, client, "handled", func(_ context.Context, d *weft.Delivery) error {
		if d.Attempt == 1 || d.Type == "poison" {
			panic("out of milk")
		}
		if d.Type == "verbose" {
			return d.AckWithResult(make([]byte, 4097))
		}
		return d.AckWithResult([]byte("served"))
	})()

	options := []weft.ProducerOption{weft.WithHandledBy("group"), weft.WithHandledTimeout(time.Minute)}
	served := must(client.Publish(ctx, "handled", weft.Event{}, options...))
	want(t, served.Handled, []weft.Handled{{Group: "group", Outcome: weft.OutcomeAcked, Result: []byte("served")}})
	verbose := must(client.Publish(ctx, "handled", weft.Event{Type: "verbose"}, options...))
	want(t, verbose.Handled, []weft.Handled{{Group: "group", Outcome: weft.OutcomeAcked}})
	parked := must(client.Publish(ctx, "handled", weft.Event{Type: "poison"}, options...)).Handled[0]
	if parked.Outcome != weft.OutcomeParked || !strings.Contains(parked.Reason, "out of milk") {
		t.Fatalf("got %+v", parked)
	}
}

func deadLettersAResultThatCannotBeKept(t *testing.T, ctx context.Context, client *weft.Client) {
	must(client.CreateTopic(ctx, "results"))
	must(client.CreateGroup(ctx, "results", "group", weft.WithKeepResults(time.Hour)))
	defer consume(t, ctx, client, "results", func(_ context.Context, d *weft.Delivery) error { return d.AckWithResult(d.Data) })()

	options := []weft.ProducerOption{weft.WithHandledBy("group"), weft.WithHandledTimeout(time.Minute)}
	largest := make([]byte, 4096)
	kept := must(client.Publish(ctx, "results", weft.Event{Data: largest}, options...))
	want(t, kept.Handled, []weft.Handled{{Group: "group", Outcome: weft.OutcomeAcked, Result: largest}})
	parked := must(client.Publish(ctx, "results", weft.Event{Data: make([]byte, 4097)}, options...)).Handled[0]
	if parked.Outcome != weft.OutcomeParked || !strings.Contains(parked.Reason, "cannot be kept") {
		t.Fatalf("got %+v", parked)
	}
}

func cancelsDelayedEvents(t *testing.T, ctx context.Context, client *weft.Client) {
	must(client.CreateTopic(ctx, "reminders", weft.WithPartitions(4)))
	reminder := weft.Event{Key: []byte("booking-7"), Delay: time.Hour}
	kept := must(client.Publish(ctx, "reminders", reminder))
	cancelled := must(client.Publish(ctx, "reminders", reminder))
	for range 2 {
		want(t, must(client.CancelTicket(ctx, "reminders", cancelled)).State, weftv1.TicketState_TICKET_STATE_CANCELLED)
	}

	// The receipt of an event without a delay has no ticket, which must not select ticket 0.
	_, err := client.CancelTicket(ctx, "reminders", must(client.Publish(ctx, "reminders", weft.Event{Key: reminder.Key})))
	wantError(t, err, weft.ErrInvalidArgument)
	want(t, must(client.DescribeTicket(ctx, "reminders", kept)).State, weftv1.TicketState_TICKET_STATE_WAITING)
	_, err = client.DescribeTicket(ctx, "reminders", weft.Receipt{Partition: kept.Partition, Ticket: 1000, Delayed: true})
	wantError(t, err, weft.ErrNotFound)
}

func replacesDelayedEvents(t *testing.T, ctx context.Context, client *weft.Client) {
	must(client.CreateTopic(ctx, "carts", weft.WithPartitions(4), weft.WithDedupWindow(time.Minute)))
	reminder := weft.Event{ID: "cart-7", Source: "shop", Headers: map[string]string{"tenant": "a"}, Delay: time.Hour, Replace: true}
	must(client.Publish(ctx, "carts", reminder))
	second := must(client.Publish(ctx, "carts", reminder))
	want(t, len(reminder.Headers), 1)

	waiting := must(client.ListDelayed(ctx, "carts", "")).Events
	want(t, len(waiting), 1)
	want(t, waiting[0].Ticket, second.Ticket)
	want(t, must(client.CancelDelayed(ctx, "carts", "", "cart-7")), false)
	want(t, must(client.CancelDelayed(ctx, "carts", "shop", "cart-7")), true)
}

func setsGroupLimits(t *testing.T, ctx context.Context, client *weft.Client) {
	must(client.CreateTopic(ctx, "limited", weft.WithPartitions(1)))
	limits := []weft.GroupOption{weft.WithMaxConcurrent(4), weft.WithRateLimit(100, time.Minute), weft.WithFairHeader("tenant")}
	settings := must(client.CreateGroup(ctx, "limited", "billing", limits...)).Settings
	want(t, settings.GetRateLimit(), uint32(100))
	want(t, settings.GetRatePeriodMs(), uint32(60_000))
	want(t, settings.GetFairHeader(), "tenant")

	settings = must(client.ConfigureGroup(ctx, "limited", "billing", weft.WithRateLimit(0, 0))).Settings
	want(t, settings.GetRateLimit(), uint32(0))
	want(t, settings.GetMaxConcurrent(), uint32(4))
}

func pausesAndResumes(t *testing.T, ctx context.Context, client *weft.Client) {
	must(client.CreateTopic(ctx, "paused", weft.WithPartitions(1)))
	paused := must(client.NewConsumer(ctx, "paused", "group"))
	for range 2 {
		must(client.Publish(ctx, "paused", weft.Event{}))
	}
	first := must(paused.Next(ctx))
	paused.Pause()
	want(t, errors.Join(first.Ack(), first.Confirm(ctx)), nil)

	other := must(client.NewConsumer(ctx, "paused", "group"))
	released := must(other.Next(ctx))
	want(t, released.Offset, uint64(1))
	want(t, errors.Join(released.Ack(), other.Close()), nil)

	must(client.Publish(ctx, "paused", weft.Event{}))
	paused.Resume()
	want(t, must(paused.Next(ctx)).Offset, uint64(2))
	paused.Pause()
	want(t, paused.Close(), nil)
}

func reportsUnreadFailuresOnce(t *testing.T, ctx context.Context, client *weft.Client) {
	// A compacted topic rejects events without a key.
	must(client.CreateTopic(ctx, "unread", weft.WithCompaction()))
	_, err := client.Publish(ctx, "unread", weft.Event{})
	wantError(t, err, weft.ErrInvalidArgument)
	_, err = must(client.PublishAsync(ctx, "unread", weft.Event{})).Wait(ctx)
	wantError(t, err, weft.ErrInvalidArgument)
	wantError(t, client.Flush(ctx), nil)

	read := must(client.PublishAsync(ctx, "unread", weft.Event{}))
	must(client.PublishAsync(ctx, "unread", weft.Event{}))
	for range 2 {
		_, err = read.Wait(ctx)
		wantError(t, err, weft.ErrInvalidArgument)
	}
	wantError(t, client.Flush(ctx), weft.ErrInvalidArgument)
	wantError(t, client.Flush(ctx), nil)

	producer := must(client.NewProducer("unread"))
	must(producer.PublishAsync(ctx, weft.Event{}))
	wantError(t, producer.Close(), weft.ErrInvalidArgument)
}

func consumesCompressedEventsInBatches(t *testing.T, ctx context.Context, client *weft.Client) {
	must(client.CreateTopic(ctx, "batches", weft.WithPartitions(1)))
	data := []byte(strings.Repeat("espresso ", 1000))
	for range 6 {
		must(client.Publish(ctx, "batches", weft.Event{Data: data}, weft.WithCompression(weft.CompressionGzip)))
	}
	consuming, stop := context.WithCancel(ctx)
	defer stop()
	var sizes []int
	want(t, client.ConsumeBatches(consuming, "batches", "group", func(_ context.Context, batch []*weft.Delivery) error {
		if sizes = append(sizes, len(batch), len(batch[0].Data)); len(sizes) == 4 {
			stop()
		}
		return nil
	}, weft.WithBatch(3, time.Hour), weft.WithPrefetch(1)), nil)
	want(t, sizes, []int{3, len(data), 3, len(data)})
}

func repliesToRequests(t *testing.T, ctx context.Context, client *weft.Client) {
	must(client.CreateTopic(ctx, "prices", weft.WithPartitions(1)))
	defer consume(t, ctx, client, "prices", func(ctx context.Context, d *weft.Delivery) error {
		if !d.ExpectsReply() {
			return nil
		}
		return client.Reply(ctx, d.Event, weft.Event{Data: []byte("2.80")})
	})()
	// A handled event proves that the consumer is attached to the partition.
	must(client.Publish(ctx, "prices", weft.Event{}, weft.WithHandledBy("group")))
	reply := must(client.Request(ctx, "prices", weft.Event{ID: "7"}))
	want(t, string(reply.Data)+" "+reply.Headers["weft-correlation-id"], "2.80 7")
}

func comparesSetsAndWatches(t *testing.T, ctx context.Context, client *weft.Client) {
	must(client.CreateTopic(ctx, "settings", weft.WithCompaction(), weft.WithPartitions(1)))
	store := client.KeyValue("settings")
	first := must(store.Create(ctx, "mode", []byte("a")))
	_, err := store.Create(ctx, "mode", []byte("b"))
	wantError(t, err, weft.ErrConditionFailed)
	want(t, must(store.Get(ctx, "mode")), weft.Entry{Key: "mode", Value: []byte("a"), Offset: first})

	var values []string
	for entry, err := range store.Watch(ctx, "mode") {
		if must(entry, err).Deleted {
			break
		}
		if values = append(values, string(entry.Value)); len(values) == 1 {
			must(store.Put(ctx, "other", []byte("x")))
			second := must(store.CompareAndSet(ctx, "mode", []byte("c"), first))
			_, err = store.CompareAndSet(ctx, "mode", []byte("d"), first)
			wantError(t, err, weft.ErrConditionFailed)
			must(store.CompareAndDelete(ctx, "mode", second))
		}
	}
	want(t, values, []string{"a", "c"})
	_, err = store.Get(ctx, "mode")
	wantError(t, err, weft.ErrNotFound)
}

func closesProducersOfOneStreamAlone(t *testing.T, ctx context.Context, client *weft.Client) {
	must(client.CreateTopic(ctx, "shared", weft.WithPartitions(1)))
	staying := must(client.NewProducer("shared"))
	expired, cancel := context.WithCancel(ctx)
	cancel()
	var stayed []*weft.PendingReceipt
	for range 20 {
		leaving := must(client.NewProducer("shared"))
		left := must(leaving.PublishAsync(ctx, weft.Event{}))
		stayed = append(stayed, must(staying.PublishAsync(ctx, weft.Event{})))
		shutdownErr := leaving.Shutdown(expired)
		if _, err := left.Wait(expired); errors.Is(err, context.Canceled) || err != nil && shutdownErr == nil {
			t.Fatalf("Shutdown returned %v, and the event %v", shutdownErr, err)
		}
		must(staying.Publish(ctx, weft.Event{}))
	}
	for index := 1; index < len(stayed); index++ {
		want(t, must(stayed[index].Wait(ctx)).Offset > must(stayed[index-1].Wait(ctx)).Offset, true)
	}
}

func fencesNamedProducers(t *testing.T, ctx context.Context, client *weft.Client) {
	must(client.CreateTopic(ctx, "ledger", weft.WithPartitions(1)))
	old := must(client.NewProducer("ledger", weft.WithProducerName("writer")))
	must(old.Publish(ctx, weft.Event{}))
	must(client.Publish(ctx, "ledger", weft.Event{}, weft.WithProducerName("writer")))
	for range 2 {
		_, err := old.Publish(ctx, weft.Event{})
		wantError(t, err, weft.ErrProducerFenced)
	}
}

func callsRegisteredServices(t *testing.T, ctx context.Context, client *weft.Client) {
	listener := must(net.Listen("tcp", "127.0.0.1:0"))
	server := grpc.NewServer(grpc.UnknownServiceHandler(func(any, grpc.ServerStream) error {
		return status.Error(codes.Unavailable, "sold out")
	}))
	go server.Serve(listener)
	defer server.Stop()
	call := func() error { return client.Conn().Invoke(ctx, "/shop.Cart/Get", &weftv1.Event{}, &weftv1.Event{}) }
	wantError(t, call(), weft.ErrUnknownService)

	check := &weftv1.HealthCheck{Kind: &weftv1.HealthCheck_Tcp{Tcp: true}, IntervalMs: 60_000, TimeoutMs: 60_000}
	registration := must(client.Register(ctx, "shop.Cart", listener.Addr().String(), weft.WithHealthCheck(check), weft.WithLease(time.Hour)))
	want(t, call().Error(), "rpc error: code = Unavailable desc = sold out")
	want(t, registration.Drain(ctx, server), nil)
	_, err := weftv1.NewServicesClient(client.Conn()).RenewInstance(ctx, &weftv1.RenewInstanceRequest{Instance: registration.ID()})
	wantError(t, err, weft.ErrNotFound)
}

func survivesBrokenConnections(t *testing.T, cluster *wefttest.Cluster) {
	const writers = 8
	const eventsPerWriter = 25
	ctx, cancel := context.WithTimeout(t.Context(), 2*time.Minute)
	defer cancel()
	var socket atomic.Value
	dialer := grpc.WithContextDialer(func(ctx context.Context, address string) (net.Conn, error) {
		conn, err := new(net.Dialer).DialContext(ctx, "tcp", address)
		if err == nil {
			socket.Store(conn)
		}
		return conn, err
	})
	client := cluster.Connect(t, weft.WithDialOptions(dialer), weft.WithLogger(slog.New(slog.DiscardHandler)), weft.WithCloseTimeout(time.Minute))
	must(client.CreateTopic(ctx, "broken", weft.WithPartitions(2)))

	var tasks sync.WaitGroup
	for writer := range byte(writers) {
		tasks.Go(func() {
			for number := range byte(eventsPerWriter) {
				pending := must(client.PublishAsync(ctx, "broken", weft.Event{Key: []byte{writer}, Data: []byte{number}}))
				if number%5 == 4 {
					must(pending.Wait(ctx))
				}
			}
		})
	}

	var mu sync.Mutex
	var next [writers]byte
	handled := 0
	consuming, stop := context.WithCancel(ctx)
	defer stop()
	want(t, client.Consume(consuming, "broken", "group", func(_ context.Context, d *weft.Delivery) error {
		mu.Lock()
		defer mu.Unlock()
		if d.Data[0] > next[d.Key[0]] {
			t.Errorf("key %d skipped to event %d", d.Key[0], d.Data[0])
		} else if d.Data[0] == next[d.Key[0]] {
			next[d.Key[0]]++
			if handled++; handled == writers*eventsPerWriter {
				stop()
			} else if handled%50 == 10 {
				socket.Load().(net.Conn).Close()
			}
		}
		return nil
	}, weft.WithConcurrency(4)), nil)
	tasks.Wait()

	stored := 0
	for record, err := range client.Observe(ctx, "broken", weft.FromEarliest(), weft.UntilEnd()) {
		must(record, err)
		stored++
	}
	want(t, []int{handled, stored}, []int{writers * eventsPerWriter, writers * eventsPerWriter})
}

func explainsMissingTLS(t *testing.T, address string) {
	_, err := weft.Connect(t.Context(), weft.WithServers("http://"+address), weft.WithRequestTimeout(time.Minute))
	if failure := (*weft.Error)(nil); !errors.As(err, &failure) || failure.Retry != weft.RetryNever || !strings.Contains(failure.Message, "set WEFT_TLS_CA") {
		t.Fatalf("got %v, want a final error with the remedy", err)
	}
}
