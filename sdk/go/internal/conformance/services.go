package main

import (
	"cmp"
	"context"
	"net"
	"strings"

	"google.golang.org/grpc"

	"weft.local/weft"
	"weft.local/weft/weftv1"
)

// rawCodec passes messages of type *[]byte unchanged.
type rawCodec struct{}

func (rawCodec) Name() string { return "proto" }

func (rawCodec) Marshal(message any) ([]byte, error) { return *message.(*[]byte), nil }

func (rawCodec) Unmarshal(data []byte, message any) error {
	*message.(*[]byte) = append([]byte{}, data...)
	return nil
}

func echo(_ any, _ context.Context, decode func(any) error, _ grpc.UnaryServerInterceptor) (any, error) {
	var data []byte
	return &data, decode(&data)
}

func (d *driver) serve(ctx context.Context, client *weft.Client, cmd *command) error {
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		return err
	}
	server := grpc.NewServer(grpc.ForceServerCodec(rawCodec{}))
	server.RegisterService(&grpc.ServiceDesc{ServiceName: cmd.Service, Methods: []grpc.MethodDesc{{MethodName: "Echo", Handler: echo}}}, nil)
	go server.Serve(listener)
	defer server.Stop()

	lease := weft.WithLease(millis(cmp.Or(cmd.TTLMs, 10_000)))
	registration, err := client.Register(ctx, cmd.Service, cmp.Or(cmd.Address, listener.Addr().String()), lease, weft.OnSlots(func(change weft.SlotChange) {
		d.report(cmd, "slots", object{"gained": slotNumbers(change.Gained), "lost": slotNumbers(change.Lost)})
	}))
	if err != nil {
		return err
	}
	d.report(cmd, "registered", true)
	<-ctx.Done()
	return registration.Drain(context.Background(), server)
}

func slotNumbers(assignments []weft.SlotEpoch) []uint32 {
	numbers := []uint32{}
	for _, assignment := range assignments {
		numbers = append(numbers, assignment.Slot)
	}
	return numbers
}

func call(ctx context.Context, client *weft.Client, cmd *command) (object, error) {
	if cmd.Key != "" {
		ctx = weft.ContextWithKey(ctx, cmd.Key)
	}
	if cmd.IdempotencyKey != "" {
		ctx = weft.ContextWithIdempotencyKey(ctx, cmd.IdempotencyKey)
	}
	var response []byte
	err := client.Conn().Invoke(ctx, "/"+cmd.Service+"/Echo", &cmd.Data, &response, grpc.ForceCodec(rawCodec{}))
	return object{"data": encode(response)}, err
}

func queuedCall(ctx context.Context, calls *weft.CallQueue, cmd *command) (object, error) {
	var call *weftv1.QueuedCall
	var err error
	switch cmd.Op {
	case "submit_call":
		call, err = calls.Submit(ctx, weft.Call{Service: cmd.Service, Method: "Echo", Body: cmd.Data, IdempotencyKey: cmd.IdempotencyKey})
	case "get_call":
		call, err = calls.Get(ctx, cmd.CallID)
	case "wait_call":
		waiting, cancel := context.WithTimeout(ctx, millis(cmd.WaitMs))
		defer cancel()
		call, err = calls.Wait(waiting, cmd.CallID)
	default:
		call, err = calls.Cancel(ctx, cmd.CallID)
	}
	state := strings.TrimPrefix(call.GetState().String(), "CALL_STATE_")
	return object{"call_id": call.GetId(), "state": state, "data": encode(call.GetResponse().GetBody())}, err
}
