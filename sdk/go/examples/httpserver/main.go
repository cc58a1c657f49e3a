// Command httpserver is a net/http service that publishes and consumes orders, reports its readiness, and shuts down
// gracefully on SIGTERM. Start `weft dev`, and then:
//
//	go run ./examples/httpserver
//	curl localhost:8080/readyz
//	curl localhost:8080/orders -d '{"customer": "customer-7", "item": "espresso"}'
package main

import (
	"context"
	"encoding/json"
	"errors"
	"flag"
	"log"
	"net"
	"net/http"
	"os"
	"os/signal"
	"syscall"
	"time"

	"weft.local/weft"
)

const (
	publishTimeout = 5 * time.Second
	// shutdownTimeout is below the 30 seconds that Kubernetes waits before it kills a pod.
	shutdownTimeout = 25 * time.Second
)

type order struct {
	Customer string `json:"customer"`
	Item     string `json:"item"`
}

var orders = weft.JSON[order]()

func main() {
	address := flag.String("listen", "127.0.0.1:8080", "the address of the HTTP server")
	flag.Parse()
	if err := run(*address); err != nil {
		log.Fatal(err)
	}
}

func run(address string) error {
	ctx, stop := signal.NotifyContext(context.Background(), syscall.SIGTERM, os.Interrupt)
	defer stop()
	client, err := weft.Connect(ctx, weft.OnStateChange(func(state weft.State, _ error) { log.Println("Weft is", state) }))
	if err != nil {
		return err
	}
	defer client.Close()
	if _, err := client.CreateTopic(ctx, "orders"); err != nil && !errors.Is(err, weft.ErrTopicExists) {
		return err
	}
	consumer, err := client.NewConsumer(ctx, "orders", "billing", weft.WithConcurrency(8))
	if err != nil {
		return err
	}
	listener, err := net.Listen("tcp", address)
	if err != nil {
		return err
	}

	server := &http.Server{Handler: routes(client), ReadHeaderTimeout: 10 * time.Second}
	failed := make(chan error, 2)
	go func() { failed <- server.Serve(listener) }()
	// The consumer runs until the client shuts down.
	go func() { failed <- consumer.Handle(context.Background(), weft.TypedHandler(orders, bill)) }()
	log.Println("listening on", listener.Addr())
	select {
	case <-ctx.Done():
	case err = <-failed:
	}

	// Requests in progress still publish, so the server stops before the client.
	stopping, cancel := context.WithTimeout(context.Background(), shutdownTimeout)
	defer cancel()
	return errors.Join(err, server.Shutdown(stopping), client.Shutdown(stopping))
}

func routes(client *weft.Client) http.Handler {
	mux := http.NewServeMux()
	mux.HandleFunc("GET /readyz", func(w http.ResponseWriter, _ *http.Request) {
		if state := client.State(); state != weft.StateConnected {
			http.Error(w, "Weft is "+string(state), http.StatusServiceUnavailable)
		}
	})
	mux.HandleFunc("POST /orders", func(w http.ResponseWriter, r *http.Request) {
		var placed order
		if err := json.NewDecoder(http.MaxBytesReader(w, r.Body, 64<<10)).Decode(&placed); err != nil {
			http.Error(w, err.Error(), http.StatusBadRequest)
		} else if err := publish(r.Context(), client, placed); err != nil {
			http.Error(w, err.Error(), http.StatusServiceUnavailable)
		} else {
			w.WriteHeader(http.StatusAccepted)
		}
	})
	return mux
}

func publish(ctx context.Context, client *weft.Client, placed order) error {
	event, err := weft.Encode(orders, placed, weft.Event{Key: []byte(placed.Customer)})
	if err != nil {
		return err
	}
	ctx, cancel := context.WithTimeout(ctx, publishTimeout)
	defer cancel()
	_, err = client.Publish(ctx, "orders", event)
	return err
}

func bill(ctx context.Context, _ *weft.Delivery, placed order) error {
	log.Printf("billing %q", placed.Item)
	select {
	case <-time.After(500 * time.Millisecond): // Stands for a call to a payment provider.
		log.Printf("billed %q", placed.Item)
		return nil
	case <-ctx.Done():
		return context.Cause(ctx)
	}
}
