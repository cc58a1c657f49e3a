package main

import (
	"context"
	"fmt"

	"weft.local/weft"
)

type weftBroker struct{ client *weft.Client }

func connectWeft(ctx context.Context, address string) (broker, error) {
	client, err := weft.Connect(ctx, weft.WithServers(address))
	return weftBroker{client}, err
}

func (b weftBroker) publish(ctx context.Context, events int) error {
	data := make([]byte, eventBytes)
	keys := make([][]byte, keyCount)
	for index := range keys {
		keys[index] = fmt.Appendf(nil, "key-%d", index)
	}
	return pipeline(events, func(index int) (*weft.PendingReceipt, error) {
		return b.client.PublishAsync(ctx, name, weft.Event{Key: keys[index%keyCount], Data: data})
	}, func(pending *weft.PendingReceipt) error {
		_, err := pending.Wait(ctx)
		return err
	})
}

func (b weftBroker) consume(ctx context.Context, events int) error {
	consumer, err := b.client.NewConsumer(ctx, name, name, weft.WithPrefetch(consumeWindow))
	if err != nil {
		return err
	}
	for delivery, err := range consumer.Deliveries(ctx) {
		if err == nil {
			err = delivery.Ack()
		}
		if err != nil {
			return err
		}
		if events--; events == 0 {
			break
		}
	}
	return consumer.Close()
}
