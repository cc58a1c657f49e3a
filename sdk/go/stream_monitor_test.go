package weft

import (
	"context"
	"testing"
	"testing/synctest"
	"time"
)

func TestSilenceLimitGrowsOnlyWhileStreamsEndEarly(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var monitor streamMonitor
		for _, step := range []struct{ unread, want time.Duration }{
			{0, 5 * time.Second}, {0, 10 * time.Second}, {time.Hour, 20 * time.Second}, {0, 5 * time.Second},
		} {
			var stream streamActivity
			readFrom := time.Now().Add(step.unread)
			time.AfterFunc(step.unread+time.Millisecond, func() { stream.isReading.Store(true) })
			if monitor.awaitSilence(context.Background(), &stream); time.Since(readFrom) != step.want {
				t.Fatalf("the stream ended after %v of silence, want %v", time.Since(readFrom), step.want)
			}
		}
	})
}
