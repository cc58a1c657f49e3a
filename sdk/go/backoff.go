package weft

import (
	"context"
	"math/rand/v2"
	"time"
)

// backoff returns the pause after a number of consecutive failures: 50 ms, doubling to 1 s, with jitter.
func backoff(failures int, cause *Error) time.Duration {
	limit := min(50*time.Millisecond<<min(max(failures-1, 0), 5), time.Second)
	pause := limit/2 + rand.N(limit/2)
	if cause != nil {
		return max(pause, cause.RetryAfter)
	}
	return pause
}

// sleep reports false if ctx ended first.
func sleep(ctx context.Context, duration time.Duration) bool {
	timer := time.NewTimer(duration)
	defer timer.Stop()
	select {
	case <-timer.C:
		return ctx.Err() == nil
	case <-ctx.Done():
		return false
	}
}

// shouldWarn selects the consecutive failures that are logged: an ordinary failover stays quiet, and a long outage is
// reported about every 20 seconds.
func shouldWarn(failures int) bool { return failures%30 == 8 }

// notify wakes the receiver of a channel with capacity 1, without blocking.
func notify(signal chan<- struct{}) {
	select {
	case signal <- struct{}{}:
	default:
	}
}
