package weft

import (
	"slices"
	"sync"
	"sync/atomic"
)

// failureTally counts the failures with one error code whose receipts the application has not read.
type failureTally struct {
	failure *Error
	unread  atomic.Int64
}

// unreadFailures holds a producer's failures since its last flush. It keeps one error per code, so its size is bounded.
type unreadFailures struct {
	mu      sync.Mutex
	tallies []*failureTally
}

func (u *unreadFailures) add(failure *Error) *failureTally {
	u.mu.Lock()
	defer u.mu.Unlock()
	u.tallies = slices.DeleteFunc(u.tallies, func(tally *failureTally) bool { return tally.unread.Load() == 0 })
	index := slices.IndexFunc(u.tallies, func(tally *failureTally) bool { return tally.failure.Code == failure.Code })
	if index < 0 {
		index = len(u.tallies)
		u.tallies = append(u.tallies, &failureTally{failure: failure})
	}
	u.tallies[index].unread.Add(1)
	return u.tallies[index]
}

// take returns the error of an unread failure, or nil, and forgets all failures.
func (u *unreadFailures) take() error {
	u.mu.Lock()
	defer u.mu.Unlock()
	tallies := u.tallies
	u.tallies = nil
	for _, tally := range tallies {
		if tally.unread.Load() > 0 {
			return tally.failure
		}
	}
	return nil
}
