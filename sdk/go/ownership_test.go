package weft

import (
	"context"
	"reflect"
	"testing"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
)

func TestFenceRejectsEndedEpochs(t *testing.T) {
	var fence EpochFence
	fence.Apply(SlotChange{Lost: []SlotEpoch{{5, 8}}})
	for _, call := range []struct {
		slot, epoch string
		want        codes.Code
	}{
		{"3", "8", codes.OK}, {"3", "8", codes.OK}, {"3", "7", codes.Aborted}, {"4", "7", codes.OK},
		{"5", "8", codes.Aborted}, {"5", "9", codes.OK}, {"", "", codes.OK},
		{"4096", "7", codes.InvalidArgument}, {"3", "-1", codes.InvalidArgument}, {"3", "", codes.InvalidArgument},
	} {
		ctx := metadata.NewIncomingContext(t.Context(), metadata.Pairs("weft-slot", call.slot, "weft-epoch", call.epoch))
		_, err := fence.UnaryInterceptor(ctx, nil, nil, func(context.Context, any) (any, error) { return nil, nil })
		if status.Code(err) != call.want {
			t.Errorf("%+v: got %v", call, err)
		}
	}
}

func TestReportsOnlyTheDifferenceOfSlots(t *testing.T) {
	var changes []SlotChange
	reporter := slotReporter{ownedSlots{1: 7, 2: 7, 3: 7}, func(change SlotChange) { changes = append(changes, change) }}
	reporter.report(ownedSlots{2: 7, 3: 9, 4: 9})
	reporter.report(ownedSlots{2: 7, 3: 9, 4: 9})
	want := []SlotChange{{Lost: []SlotEpoch{{1, 7}, {3, 7}}, Gained: []SlotEpoch{{3, 9}, {4, 9}}}}
	if !reflect.DeepEqual(changes, want) {
		t.Fatalf("got %+v", changes)
	}
}
