package weft

import (
	"context"
	"maps"
	"slices"

	"weft.local/weft/weftv1"
)

// SlotEpoch is one assignment of a slot. The epoch is its fencing token.
type SlotEpoch struct {
	Slot  uint32
	Epoch uint64
}

// SlotChange lists the slots that an instance has lost and gained. Handle Lost first: a slot that stays under a new
// epoch is in both lists, because another instance may have owned it in between.
type SlotChange struct {
	Lost   []SlotEpoch
	Gained []SlotEpoch
}

// ownedSlots maps each slot to its epoch.
type ownedSlots map[uint32]uint64

// missingFrom returns the assignments that other does not have, sorted by slot.
func (s ownedSlots) missingFrom(other ownedSlots) []SlotEpoch {
	var missing []SlotEpoch
	for _, slot := range slices.Sorted(maps.Keys(s)) {
		if epoch, found := other[slot]; !found || epoch != s[slot] {
			missing = append(missing, SlotEpoch{slot, s[slot]})
		}
	}
	return missing
}

// slotReporter turns snapshots into changes, so that a reconnect reports only the difference.
type slotReporter struct {
	owned    ownedSlots
	callback func(SlotChange)
}

func (r *slotReporter) report(next ownedSlots) {
	change := SlotChange{Lost: r.owned.missingFrom(next), Gained: next.missingFrom(r.owned)}
	r.owned = maps.Clone(next)
	if len(change.Lost)+len(change.Gained) > 0 {
		r.callback(change)
	}
}

// watchSlots reports slot changes until the instance is deregistered or ctx ends. It then reports all slots as lost.
func (r *Registration) watchSlots(ctx context.Context) {
	defer close(r.slotsDone)
	if r.config.onSlots == nil {
		return
	}
	reporter := &slotReporter{}
	reporter.callback = func(change SlotChange) {
		r.ownsSlots.Store(len(reporter.owned) > 0)
		r.config.onSlots(change)
	}
	defer reporter.report(nil)
	instance := r.config.request
	request := &weftv1.WatchSlotsRequest{Service: instance.Service, Namespace: instance.Namespace, Address: instance.Address, HeartbeatMs: streamHeartbeatMs}

	for failures := 1; ; failures++ {
		stream, failure := openStream[weftv1.SlotsUpdate](ctx, r.client, r.client.config.requestTimeout, weftv1.Ownership_WatchSlots_FullMethodName, request, CompressionNone)
		if failure == nil {
			failures = 1
			failure = readSlots(stream, reporter)
		}
		if isUnregistered(failure) {
			reporter.report(nil)
		}
		if r.deregistered.Load() || !sleep(ctx, backoff(failures, failure)) {
			return
		}
		if shouldWarn(failures) {
			r.client.config.logger.Warn("weft: cannot watch slots; retrying", "service", instance.Service, "error", failure)
		}
	}
}

func readSlots(stream *nodeStream[weftv1.SlotsUpdate], reporter *slotReporter) *Error {
	defer stream.cancel()
	owned := ownedSlots{}
	for update := stream.first; ; {
		for _, lost := range update.Lost {
			delete(owned, lost.Slot)
		}
		for _, gained := range update.Gained {
			owned[gained.Slot] = gained.Epoch
		}
		if !update.Heartbeat {
			reporter.report(owned)
		}

		var failure *Error
		if update, failure = stream.receive(); failure != nil {
			return failure
		}
	}
}
