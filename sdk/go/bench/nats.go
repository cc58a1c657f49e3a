package main

import (
	"context"
	"errors"

	"github.com/nats-io/nats.go"
	"github.com/nats-io/nats.go/jetstream"
)

// natsBroker sends no keys, because JetStream has none.
type natsBroker struct{ stream jetstream.JetStream }

func connectNATS(_ context.Context, address string) (broker, error) {
	conn, err := nats.Connect(address)
	if err != nil {
		return nil, err
	}
	stream, err := jetstream.New(conn, jetstream.WithPublishAsyncMaxPending(2*publishWindow))
	return natsBroker{stream}, err
}

func (b natsBroker) publish(ctx context.Context, events int) error {
	data := make([]byte, eventBytes)
	return pipeline(events, func(int) (jetstream.PubAckFuture, error) {
		return b.stream.PublishAsync(name, data)
	}, func(future jetstream.PubAckFuture) error {
		select {
		case <-future.Ok():
			return nil
		case err := <-future.Err():
			return err
		case <-ctx.Done():
			return ctx.Err()
		}
	})
}

func (b natsBroker) consume(ctx context.Context, events int) error {
	consumer, err := b.stream.Consumer(ctx, name, name)
	if errors.Is(err, jetstream.ErrConsumerNotFound) {
		config := jetstream.ConsumerConfig{Durable: name, AckPolicy: jetstream.AckExplicitPolicy, MaxAckPending: -1}
		consumer, err = b.stream.CreateConsumer(ctx, name, config)
	}
	if err != nil {
		return err
	}
	messages, err := consumer.Messages(jetstream.PullMaxMessages(consumeWindow))
	if err != nil {
		return err
	}
	defer messages.Stop()
	defer context.AfterFunc(ctx, messages.Stop)()
	for ; ; events-- {
		message, err := messages.Next()
		if err != nil {
			return err
		}
		// The server processes acks in order, so confirming the last one confirms all.
		if events == 1 {
			return message.DoubleAck(ctx)
		}
		if err := message.Ack(); err != nil {
			return err
		}
	}
}
