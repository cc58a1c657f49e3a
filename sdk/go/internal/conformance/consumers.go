package main

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"strconv"
	"time"

	"weft.local/weft"
)

func (d *driver) consume(ctx context.Context, client *weft.Client, cmd *command) error {
	options := []weft.ConsumerOption{weft.WithTopics(cmd.Topics[1:]...), weft.WithConcurrency(max(cmd.Concurrency, 1))}
	if cmd.HandlerTimeoutMs > 0 {
		options = append(options, weft.WithHandlerTimeout(millis(cmd.HandlerTimeoutMs)))
	}
	if cmd.Prioritize {
		options = append(options, weft.WithPriorities())
	}
	if cmd.UpdateGroup {
		options = append(options, weft.WithGroupUpdate(weft.WithFilter(cmd.Filter)))
	}
	if cmd.Mode == "batch" {
		wait := 100 * time.Millisecond
		if cmd.MaxWaitMs != nil {
			wait = millis(*cmd.MaxWaitMs)
		}
		options = append(options, weft.WithBatch(cmp.Or(cmd.MaxEvents, 100), wait))
	}
	consumer, err := client.NewConsumer(ctx, cmd.Topics[0], cmd.Group, options...)
	if err != nil {
		return err
	}
	cmd.running.consumer = consumer
	close(cmd.running.joined)

	switch cmd.Mode {
	case "iterator":
		return d.iterate(ctx, consumer, cmd)
	case "batch":
		return consumer.HandleBatches(ctx, func(_ context.Context, batch []*weft.Delivery) error { return d.handleBatch(cmd, batch) })
	case "typed", "deletions":
		handler := weft.TypedHandler(weft.JSON[json.RawMessage](), func(_ context.Context, delivery *weft.Delivery, value json.RawMessage) error {
			d.print(object{"id": cmd.ID, "value": value, "content_type": delivery.ContentType})
			return nil
		})
		if cmd.Mode == "deletions" {
			handler = weft.RouteDeletions(handler, func(_ context.Context, delivery *weft.Delivery) error {
				d.report(cmd, "deleted", toJSON(&delivery.Record, delivery.Attempt))
				return nil
			})
		}
		return consumer.Handle(ctx, handler)
	}
	return consumer.Handle(ctx, func(ctx context.Context, delivery *weft.Delivery) error { return d.handle(ctx, client, cmd, delivery) })
}

func setPaused(target *runningCommand, paused bool) error {
	if target == nil {
		return errors.New("the target is not running")
	}
	select {
	case <-target.joined:
	case <-target.done:
		return errors.New("the target has ended")
	}
	if paused {
		target.consumer.Pause()
	} else {
		target.consumer.Resume()
	}
	return nil
}

func (d *driver) handleBatch(cmd *command, batch []*weft.Delivery) error {
	var events []jsonEvent
	var failure error
	for _, delivery := range batch {
		events = append(events, toJSON(&delivery.Record, delivery.Attempt))
		if mustFail(delivery) {
			failure = fmt.Errorf("attempt %d fails", delivery.Attempt)
		}
	}
	d.report(cmd, "batch", events)
	return failure
}

func mustFail(delivery *weft.Delivery) bool {
	failing, _ := strconv.Atoi(delivery.Headers["fail-attempts"])
	return delivery.Attempt <= failing
}

func (d *driver) iterate(ctx context.Context, consumer *weft.Consumer, cmd *command) error {
	for delivery, err := range consumer.Deliveries(ctx) {
		if errors.Is(err, context.Canceled) {
			break
		} else if err != nil {
			return errors.Join(err, consumer.Close())
		}
		d.report(cmd, "started", toJSON(&delivery.Record, delivery.Attempt))
		if mustFail(delivery) {
			break
		}
		// A stale delivery is delivered again.
		_ = delivery.Ack()
		d.report(cmd, "finished", positionOf(delivery))
	}
	return consumer.Close()
}

func (d *driver) handle(ctx context.Context, client *weft.Client, cmd *command, delivery *weft.Delivery) error {
	d.report(cmd, "started", toJSON(&delivery.Record, delivery.Attempt))
	if sleepMs, _ := strconv.ParseInt(delivery.Headers["sleep-ms"], 10, 64); sleepMs > 0 && delivery.Attempt == 1 {
		select {
		case <-time.After(millis(sleepMs)):
		case <-ctx.Done():
			d.report(cmd, "cancelled", positionOf(delivery))
			return ctx.Err()
		}
	}
	if mustFail(delivery) {
		panic(fmt.Sprintf("attempt %d fails", delivery.Attempt))
	}
	if delayMs, _ := strconv.ParseInt(delivery.Headers["postpone-ms"], 10, 64); delayMs > 0 {
		return delivery.Postpone(millis(delayMs))
	}
	if delivery.ExpectsReply() {
		if err := client.Reply(ctx, delivery.Event, weft.Event{Data: delivery.Data}); err != nil {
			return err
		}
	}
	if topic, found := delivery.Headers["output-topic"]; found {
		output := weft.Output{Topic: topic, Event: weft.Event{Key: delivery.Key, Data: delivery.Data}}
		if err := delivery.AckAndPublish(output); err != nil {
			return err
		}
		if _, found := delivery.Headers["ack-again"]; found {
			outcome := object{}
			if err := delivery.AckAndPublish(output); err != nil {
				outcome["error"] = errorObject(err)
			}
			d.report(cmd, "acked_again", outcome)
		}
	}
	d.report(cmd, "finished", positionOf(delivery))
	if result, found := delivery.Headers["result"]; found {
		return delivery.AckWithResult([]byte(result))
	}
	if size, _ := strconv.Atoi(delivery.Headers["result-bytes"]); size > 0 {
		return delivery.AckWithResult(make([]byte, size))
	}
	return nil
}

func positionOf(delivery *weft.Delivery) object {
	return object{"topic": delivery.Topic, "partition": delivery.Partition, "offset": delivery.Offset}
}
