package weft

import (
	"context"
	"sort"
	"strings"
	"sync/atomic"

	"weft.local/weft/weftv1"
)

// AckLevel determines when a publish is complete.
type AckLevel int32

const (
	// AckAccepted means that the partition's leader has the event in memory. The event can still be lost.
	AckAccepted = AckLevel(weftv1.Ack_ACK_ACCEPTED)
	// AckCommitted means that a majority of replicas has fsynced the event.
	AckCommitted = AckLevel(weftv1.Ack_ACK_COMMITTED)
	// AckHandled means that consumer groups have handled the event.
	AckHandled = AckLevel(weftv1.Ack_ACK_HANDLED)
)

// String returns the level's name, such as "COMMITTED".
func (a AckLevel) String() string { return strings.TrimPrefix(weftv1.Ack(a).String(), "ACK_") }

// Receipt reports where an event is stored.
type Receipt struct {
	Partition int
	// Offset is valid if HasOffset is set, which it is not for delayed events and with AckAccepted.
	Offset    uint64
	HasOffset bool
	// Ticket identifies a delayed event, if Delayed is set.
	Ticket  uint64
	Delayed bool
	// Ack is the level reached. A publish with AckHandled reports AckCommitted if its groups timed out.
	Ack AckLevel
	// Duplicate reports that the event was already stored, by a retry or under the same ID.
	Duplicate bool
	// Handled has one entry per consumer group, with AckHandled.
	Handled []Handled
}

// Outcome is what a consumer group did with an event.
type Outcome string

// The outcomes of an event: acked, dead-lettered, expired, or left behind by a deleted group.
const (
	OutcomeAcked   Outcome = "ACKED"
	OutcomeParked  Outcome = "PARKED"
	OutcomeExpired Outcome = "EXPIRED"
	OutcomeDeleted Outcome = "DELETED"
)

// Handled is the outcome of an event in one consumer group.
type Handled struct {
	Group   string
	Outcome Outcome
	// Result is what the consumer passed to [Delivery.AckWithResult].
	Result []byte
	// Reason explains why the event was parked, or why the result was omitted.
	Reason string
}

// PendingReceipt is the future result of an asynchronous publish.
type PendingReceipt struct {
	done chan struct{}
	// receipt covers the event's batch, and position is the event's index among the stored events of that batch.
	receipt  *weftv1.Receipt
	position uint32
	err      *Error
	// tally counts err until the application has read it.
	tally atomic.Pointer[failureTally]
}

// Done returns a channel that is closed when the result is known.
func (p *PendingReceipt) Done() <-chan struct{} { return p.done }

// Wait returns the result. If ctx ends first, the event may still be stored, and Wait can be called again.
func (p *PendingReceipt) Wait(ctx context.Context) (Receipt, error) {
	select {
	case <-p.done:
	default:
		select {
		case <-p.done:
		case <-ctx.Done():
			return Receipt{}, contextError(ctx, nil)
		}
	}
	if p.err != nil {
		if tally := p.tally.Swap(nil); tally != nil {
			tally.unread.Add(-1)
		}
		return Receipt{}, p.err
	}

	batch := p.receipt
	receipt := Receipt{Partition: int(batch.Partition), Ack: AckLevel(batch.Ack), Duplicate: batch.Duplicate}
	if batch.Offset != nil {
		receipt.Offset = *batch.Offset + uint64(p.position)
		receipt.HasOffset = true
	}
	if batch.Ticket != nil {
		receipt.Ticket = *batch.Ticket + uint64(p.position)
		receipt.Delayed = true
	}
	first := sort.Search(len(batch.Handled), func(i int) bool { return batch.Handled[i].Event >= p.position })
	for _, handled := range batch.Handled[first:] {
		if handled.Event != p.position {
			break
		}
		outcome := Outcome(strings.TrimPrefix(handled.Outcome.String(), "HANDLED_AS_"))
		receipt.Handled = append(receipt.Handled, Handled{handled.Group, outcome, handled.Result, handled.Reason})
	}
	return receipt, nil
}
