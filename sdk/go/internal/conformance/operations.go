package main

import (
	"context"
	"encoding/base64"
	"encoding/json"
	"errors"
	"fmt"
	"strings"

	"weft.local/weft"
	"weft.local/weft/weftv1"
)

func (d *driver) executeWith(ctx context.Context, named *namedClient, cmd *command) (object, error) {
	client := named.Client
	switch cmd.Op {
	case "close":
		err := client.Close()
		<-named.closed
		return nil, err
	case "state":
		return named.states(), nil
	case "create_topic":
		return nil, createTopic(ctx, client, cmd)
	case "describe_topic":
		description, err := client.DescribeTopic(ctx, cmd.Topic)
		return object{"partitions": description.GetTopic().GetPartitions()}, err
	case "set_partitions":
		topic, err := client.SetPartitions(ctx, cmd.Topic, cmd.Partitions)
		return object{"partitions": topic.GetPartitions()}, err
	case "truncate":
		bound := weft.BeforeNow()
		if cmd.Offset != nil {
			bound = weft.BeforeOffset(*cmd.Offset).InPartition(cmd.Partition)
		}
		starts, err := client.TruncateTopic(ctx, cmd.Topic, bound)
		return object{"starts": starts}, err
	case "cancel_delayed":
		cancelled, err := client.CancelDelayed(ctx, cmd.Topic, cmd.Event.Source, cmd.Event.ID)
		return object{"cancelled": cancelled}, err
	case "list_delayed":
		page, err := client.ListDelayed(ctx, cmd.Topic, cmd.PageToken)
		ids := []string{}
		for _, event := range page.GetEvents() {
			ids = append(ids, event.Id)
		}
		return object{"ids": ids, "next_page_token": page.GetNextPageToken()}, err
	case "create_group":
		options := []weft.GroupOption{weft.WithMaxDeliveries(cmd.MaxDeliveries)}
		if cmd.AckDeadlineMs != 0 {
			options = append(options, weft.WithAckDeadline(millis(cmd.AckDeadlineMs)))
		}
		if cmd.KeepResultsMs != 0 {
			options = append(options, weft.WithKeepResults(millis(cmd.KeepResultsMs)))
		}
		_, err := client.CreateGroup(ctx, cmd.Topic, cmd.Group, options...)
		return nil, err
	case "describe_group":
		description, err := client.DescribeGroup(ctx, cmd.Topic, cmd.Group)
		return object{"ack_deadline_ms": description.GetGroup().GetAckDeadlineMs()}, err
	case "describe_job":
		return jobObject(jobOf(client, cmd).Describe(ctx))
	case "wait_job":
		return jobObject(jobOf(client, cmd).Wait(ctx, millis(cmd.WaitMs)))
	case "cancel_job":
		return jobObject(jobOf(client, cmd).Cancel(ctx))
	case "publish":
		return publish(ctx, named, cmd), nil
	case "send_unread":
		return nil, sendUnread(ctx, client, cmd)
	case "consume":
		return nil, d.consume(ctx, client, cmd)
	case "observe":
		return nil, d.observe(ctx, client, cmd)
	case "request":
		reply, err := client.Request(ctx, cmd.Topic, cmd.Event.event())
		return object{"event": toJSON(&weft.Record{Event: reply}, 0)}, err
	case "kv_get", "kv_put", "kv_delete", "kv_watch", "lock":
		return d.keyValue(ctx, client.KeyValue(cmd.Topic).WithTTL(millis(cmd.TTLMs)), cmd)
	case "submit_call", "get_call", "wait_call", "cancel_call":
		return queuedCall(ctx, client.Calls(), cmd)
	case "serve":
		return nil, d.serve(ctx, client, cmd)
	case "call":
		return call(ctx, client, cmd)
	}
	return nil, fmt.Errorf("unknown operation %q", cmd.Op)
}

func jobOf(client *weft.Client, cmd *command) *weft.JobHandle {
	switch {
	case cmd.Offset != nil:
		return client.Job(cmd.Topic, cmd.Group, weft.Receipt{Partition: cmd.Partition, Offset: *cmd.Offset, HasOffset: true})
	case cmd.Ticket != nil:
		return client.Job(cmd.Topic, cmd.Group, weft.Receipt{Partition: cmd.Partition, Ticket: *cmd.Ticket, Delayed: true})
	}
	return client.JobWithID(cmd.Topic, cmd.Group, cmd.Event.Source, cmd.Event.ID)
}

func jobObject(job *weftv1.Job, err error) (object, error) {
	return object{"state": strings.TrimPrefix(job.GetState().String(), "JOB_STATE_"), "result": encode(job.GetResult())}, err
}

func createTopic(ctx context.Context, client *weft.Client, cmd *command) error {
	options := []weft.TopicOption{weft.WithPartitions(cmd.Partitions), weft.WithEventBytesMax(cmd.EventBytesMax)}
	if cmd.DedupWindowMs != 0 {
		options = append(options, weft.WithDedupWindow(millis(cmd.DedupWindowMs)))
	}
	if cmd.Compacted {
		options = append(options, weft.WithCompaction())
	}
	switch cmd.Partitioner {
	case "murmur2":
		options = append(options, weft.WithMurmur2Partitioner())
	case "weft":
		options = append(options, weft.WithWeftPartitioner())
	}
	_, err := client.CreateTopic(ctx, cmd.Topic, options...)
	return err
}

func sendUnread(ctx context.Context, client *weft.Client, cmd *command) error {
	producer, err := client.NewProducer(cmd.Topic)
	if err != nil {
		return err
	}
	for _, given := range cmd.Events {
		if _, err := producer.PublishAsync(ctx, given.event()); err != nil {
			return err
		}
	}
	if cmd.Mode == "flush" {
		return producer.Flush(ctx)
	}
	return producer.Close()
}

func publish(ctx context.Context, client *namedClient, cmd *command) object {
	options := []weft.ProducerOption{weft.WithCompression(client.compression)}
	if cmd.Ack == "handled" {
		options = append(options, weft.WithAck(weft.AckHandled))
	}
	if cmd.predecessor != nil {
		<-cmd.predecessor
	}
	results := make([]object, len(cmd.Events))
	receipts := make([]*weft.PendingReceipt, len(cmd.Events))
	for index, given := range cmd.Events {
		event := given.event()
		var err error
		if given.JSON != nil {
			event, err = weft.Encode(weft.JSON[json.RawMessage](), given.JSON, event)
		}
		if err == nil {
			receipts[index], err = client.PublishAsync(ctx, cmd.Topic, event, options...)
		}
		if err != nil {
			results[index] = object{"error": errorObject(err)}
		}
	}
	close(cmd.submitted)

	for index, pending := range receipts {
		if pending != nil {
			results[index] = receiptObject(pending.Wait(ctx))
		}
	}
	return object{"results": results}
}

func (d *driver) observe(ctx context.Context, client *weft.Client, cmd *command) error {
	var options []weft.ObserverOption
	if cmd.Start == "earliest" {
		options = append(options, weft.FromEarliest())
	}
	if cmd.UntilEnd {
		options = append(options, weft.UntilEnd())
	}
	for record, err := range client.Observe(ctx, cmd.Topic, options...) {
		if err != nil {
			return err
		}
		d.report(cmd, "event", toJSON(record, 0))
	}
	return nil
}

func (d *driver) keyValue(ctx context.Context, store *weft.KeyValue, cmd *command) (object, error) {
	decoded, err := base64.StdEncoding.DecodeString(cmd.Key)
	if err != nil {
		return nil, err
	}
	key := string(decoded)

	var offset uint64
	switch {
	case cmd.Op == "kv_get":
		entry, err := store.Get(ctx, key)
		if errors.Is(err, weft.ErrNotFound) {
			return object{"found": false}, nil
		}
		return object{"found": true, "data": encode(entry.Value), "offset": entry.Offset}, err
	case cmd.Op == "kv_watch":
		changes := store.WatchAll(ctx)
		if key != "" {
			changes = store.Watch(ctx, key)
		}
		for entry, err := range changes {
			if err != nil {
				return nil, err
			}
			d.report(cmd, "change", object{"key": []byte(entry.Key), "data": encode(entry.Value), "offset": entry.Offset, "deleted": entry.Deleted})
		}
		return nil, nil
	case cmd.Op == "lock":
		return d.lock(ctx, store, key, cmd)
	case cmd.Op == "kv_delete":
		offset, err = store.Delete(ctx, key)
	case cmd.IfOffset != nil:
		offset, err = store.CompareAndSet(ctx, key, cmd.Data, *cmd.IfOffset)
	case cmd.IfAbsent:
		offset, err = store.Create(ctx, key, cmd.Data)
	default:
		offset, err = store.Put(ctx, key, cmd.Data)
	}
	return object{"offset": offset}, err
}

func (d *driver) lock(ctx context.Context, store *weft.KeyValue, key string, cmd *command) (object, error) {
	acquire := store.Lock
	if cmd.Try {
		acquire = store.TryLock
	}
	lock, err := acquire(ctx, key, weft.WithLockTTL(millis(cmd.TTLMs)))
	if errors.Is(err, weft.ErrLocked) {
		return object{"outcome": "busy"}, nil
	} else if err != nil {
		return nil, err
	}
	d.report(cmd, "locked", object{"token": lock.Token()})
	select {
	case <-ctx.Done():
	case <-lock.Context().Done():
	}
	outcome := "lost"
	if lock.Held() {
		outcome = "released"
	}
	return object{"outcome": outcome}, lock.Release(context.Background())
}
