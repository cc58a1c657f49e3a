// Command bench measures publish and consume-with-ack throughput with the Weft SDK or with NATS's JetStream client.
//
// Usage: bench weft|nats ADDRESS EVENTS
package main

import (
	"context"
	"fmt"
	"log"
	"os"
	"strconv"
	"time"
)

const (
	// name is the topic and group, or the stream, subject and durable consumer.
	name       = "bench"
	eventBytes = 128
	keyCount   = 1000
	// Both clients keep this many publishes and deliveries in flight.
	publishWindow = 16_384
	consumeWindow = 4096
)

// broker's methods return when the server has confirmed every event or ack.
type broker interface {
	publish(ctx context.Context, events int) error
	consume(ctx context.Context, events int) error
}

func main() {
	if err := run(os.Args[1:]); err != nil {
		log.Fatal(err)
	}
}

func run(arguments []string) error {
	connectors := map[string]func(context.Context, string) (broker, error){"weft": connectWeft, "nats": connectNATS}
	if len(arguments) != 3 || connectors[arguments[0]] == nil {
		return fmt.Errorf("usage: bench weft|nats ADDRESS EVENTS")
	}
	events, err := strconv.Atoi(arguments[2])
	if err != nil || events < 1 {
		return fmt.Errorf("EVENTS must be a positive number, not %q", arguments[2])
	}
	ctx, cancel := context.WithTimeout(context.Background(), 10*time.Minute)
	defer cancel()
	target, err := connectors[arguments[0]](ctx, arguments[1])
	if err != nil {
		return err
	}

	var rates []float64
	for _, phase := range []func(context.Context, int) error{target.publish, target.consume} {
		started := time.Now()
		if err := phase(ctx, events); err != nil {
			return err
		}
		rates = append(rates, float64(events)/time.Since(started).Seconds())
	}
	fmt.Printf("{\"publish_per_s\":%.0f,\"consume_per_s\":%.0f}\n", rates[0], rates[1])
	return nil
}

// pipeline submits events with publishWindow in flight, and awaits each result.
func pipeline[Future any](events int, submit func(index int) (Future, error), await func(Future) error) error {
	window := make([]Future, publishWindow)
	for index := range events + publishWindow {
		slot := &window[index%publishWindow]
		var err error
		if index >= publishWindow {
			err = await(*slot)
		}
		if err == nil && index < events {
			*slot, err = submit(index)
		}
		if err != nil {
			return err
		}
	}
	return nil
}
