package weft

import (
	"context"
	"strconv"
	"sync"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
)

const slotsMax = 4096

// EpochFence remembers the newest epoch that this process has seen for each slot of one service, and rejects calls
// with an older one. The zero value is ready to use.
//
// It does not provide mutual exclusion. It checks a call only when the call starts, and admits an old epoch until this
// process learns that the slot has moved. Pass the epoch from [SlotFromContext] to the database with each write, and
// have the database reject lower ones.
type EpochFence struct {
	mu        sync.Mutex
	epochsMin map[uint32]uint64
}

// Admit fails with [ErrStaleEpoch] if the fence has seen the assignment end. Otherwise it ends the slot's older epochs.
func (f *EpochFence) Admit(assignment SlotEpoch) error {
	if assignment.Slot >= slotsMax {
		return invalidArgument("slot %d is not below %d; call the service through a Weft node", assignment.Slot, slotsMax)
	}
	if f.raise(assignment.Slot, assignment.Epoch) > assignment.Epoch {
		failure := newError(ErrStaleEpoch, RetrySame, "epoch %d of slot %d has ended; retry the call", assignment.Epoch, assignment.Slot)
		failure.status = status.New(codes.Aborted, failure.Message)
		return failure
	}
	return nil
}

// Apply ends the epochs of lost slots. Call it from [OnSlots].
func (f *EpochFence) Apply(change SlotChange) {
	for _, lost := range change.Lost {
		f.raise(lost.Slot, lost.Epoch+1)
	}
}

func (f *EpochFence) raise(slot uint32, epoch uint64) uint64 {
	f.mu.Lock()
	defer f.mu.Unlock()
	if f.epochsMin == nil {
		f.epochsMin = map[uint32]uint64{}
	}
	f.epochsMin[slot] = max(f.epochsMin[slot], epoch)
	return f.epochsMin[slot]
}

// UnaryInterceptor rejects stale calls with ABORTED. Pass it to grpc.UnaryInterceptor. Calls without an epoch, such as
// health checks, are admitted.
func (f *EpochFence) UnaryInterceptor(ctx context.Context, request any, _ *grpc.UnaryServerInfo, handler grpc.UnaryHandler) (any, error) {
	if err := f.admitCall(ctx); err != nil {
		return nil, err
	}
	return handler(ctx, request)
}

// StreamInterceptor is like UnaryInterceptor, for grpc.StreamInterceptor. It checks a stream when it starts.
func (f *EpochFence) StreamInterceptor(server any, stream grpc.ServerStream, _ *grpc.StreamServerInfo, handler grpc.StreamHandler) error {
	if err := f.admitCall(stream.Context()); err != nil {
		return err
	}
	return handler(server, stream)
}

func (f *EpochFence) admitCall(ctx context.Context) error {
	if assignment, found := SlotFromContext(ctx); found {
		return f.Admit(assignment)
	}
	if incomingHeader(ctx, "weft-slot") != "" || incomingHeader(ctx, "weft-epoch") != "" {
		return invalidArgument("the weft-slot or weft-epoch header is invalid; call the service through a Weft node")
	}
	return nil
}

// SlotFromContext returns the slot and epoch of an incoming gRPC call, if it has them.
func SlotFromContext(ctx context.Context) (SlotEpoch, bool) {
	slot, slotErr := strconv.ParseUint(incomingHeader(ctx, "weft-slot"), 10, 32)
	epoch, epochErr := strconv.ParseUint(incomingHeader(ctx, "weft-epoch"), 10, 64)
	if slotErr != nil || epochErr != nil {
		return SlotEpoch{}, false
	}
	return SlotEpoch{Slot: uint32(slot), Epoch: epoch}, true
}

func incomingHeader(ctx context.Context, name string) string {
	if values := metadata.ValueFromIncomingContext(ctx, name); len(values) > 0 {
		return values[0]
	}
	return ""
}
