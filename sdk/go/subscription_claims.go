package weft

import (
	"maps"
	"slices"
	"time"

	"weft.local/weft/weftv1"
)

const (
	// claimTimeout is how long a node keeps the deliveries of a consumer that has no stream.
	claimTimeout = 10 * time.Second
	claimsMax    = 20_000
)

// The methods in this file keep running deliveries across streams and shard leaders. They require the consumer's mutex.

// streamLost keeps the started deliveries for the next stream to claim. The node releases the others.
func (s *subscription) streamLost() {
	s.invalidate(isUnstarted)
	clear(s.generations)
	s.nacks = slices.DeleteFunc(s.nacks, (*weftv1.NackFrame).GetRelease)
	s.isHalfClosed = false
	s.acks.resendAll()

	lost := s.streamsOpened
	s.abandonTimer = time.AfterFunc(claimTimeout, func() {
		s.consumer.mu.Lock()
		defer s.consumer.mu.Unlock()
		if s.streamsOpened == lost {
			s.abandon()
		}
	})
}

func (s *subscription) stopAbandonTimer() {
	if s.abandonTimer != nil {
		s.abandonTimer.Stop()
	}
}

// abandon makes all deliveries stale, because the group has given them to other consumers by now.
func (s *subscription) abandon() {
	s.nacks = nil
	s.invalidate(func(*Delivery) bool { return true })
}

// claims lists the deliveries of lost streams that are running, or whose outcome the node may not have.
func (s *subscription) claims() *weftv1.Claims {
	ranges := slices.Concat(toRanges(slices.Collect(maps.Values(s.held))), s.acks.unsentRanges())
	for _, nack := range s.nacks {
		ranges = append(ranges, nack.Ranges...)
	}
	var events uint64
	ranges = slices.DeleteFunc(ranges, func(r *weftv1.OffsetRange) bool {
		events += r.Last - r.First + 1
		return events > claimsMax
	})
	s.streamsStarted++
	return &weftv1.Claims{ConsumerId: s.consumerID, Stream: s.streamsStarted, Ranges: ranges}
}

// beginEpoch makes a partition's deliveries stale, except those that its leader has kept for this consumer.
func (s *subscription) beginEpoch(frame *weftv1.EpochFrame) {
	s.generations[frame.Partition] = generation{frame.Epoch, frame.Dispatch}
	isLost := func(claimed *weftv1.OffsetRange) bool {
		return claimed.Partition == frame.Partition && !slices.ContainsFunc(frame.Kept, func(kept *weftv1.OffsetRange) bool {
			return kept.Epoch == claimed.Epoch && kept.Dispatch == claimed.Dispatch && kept.First <= claimed.Last && claimed.First <= kept.Last
		})
	}
	s.invalidate(func(d *Delivery) bool { return isLost(d.offsetRange()) })
	s.nacks = slices.DeleteFunc(s.nacks, func(nack *weftv1.NackFrame) bool {
		nack.Ranges = slices.DeleteFunc(nack.Ranges, isLost)
		return len(nack.Ranges) == 0
	})
	notify(s.wake)
}

// takeNacks returns the nacks to send. Until its partition's epoch frame shows that a claimed delivery was kept, its
// nack waits, because it could hit a redelivery.
func (s *subscription) takeNacks() (frames []*weftv1.SubscribeRequest) {
	s.nacks = slices.DeleteFunc(s.nacks, func(nack *weftv1.NackFrame) bool {
		for _, r := range nack.Ranges {
			if _, isAnnounced := s.generations[r.Partition]; !isAnnounced {
				return false
			}
		}
		frames = append(frames, &weftv1.SubscribeRequest{Frame: &weftv1.SubscribeRequest_Nack{Nack: nack}})
		return true
	})
	return frames
}
