package weft

import (
	"context"
	"sync"
	"sync/atomic"
	"time"

	"weft.local/weft/weftv1"
)

const (
	// streamHeartbeatMs is the heartbeat interval that every long-lived stream requests.
	streamHeartbeatMs = 1000
	keepAliveInterval = 2 * time.Second
	// Ticks are counted instead of elapsed time, so that a paused process does not blame the node.
	streamTick          = 500 * time.Millisecond
	streamLiveTicks     = 4
	streamSilentTicks   = 10
	silenceDoublingsMax = 6
)

// keepAlives has a request without effect for each method with a request stream.
var keepAlives = map[string]any{
	weftv1.Events_Subscribe_FullMethodName: &weftv1.SubscribeRequest{
		Frame: &weftv1.SubscribeRequest_Extend{Extend: &weftv1.ExtendFrame{}},
	},
	weftv1.Events_PublishStream_FullMethodName: &weftv1.PublishStreamRequest{
		Frame: &weftv1.PublishStreamRequest_Batches{Batches: &weftv1.PublishBatches{}},
	},
}

// streamActivity is what the monitor knows about one stream.
type streamActivity struct {
	// isReading is false while the stream's owner is busy, when flow control can stop the heartbeats.
	isReading   atomic.Bool
	silentTicks atomic.Int32
	// keepsConnection is set if a replaced connection stays open for this stream.
	keepsConnection atomic.Bool
}

// streamMonitor finds the silent streams of one connection. Behind a proxy, each can reach another node.
type streamMonitor struct {
	// streams is a set of *streamActivity.
	streams sync.Map
	// doublings raises the limit of silence for new streams.
	doublings atomic.Int32
}

// awaitSilence reports true once the stream has gone silent, or false when ctx ends.
func (m *streamMonitor) awaitSilence(ctx context.Context, stream *streamActivity) bool {
	m.streams.Store(stream, nil)
	defer m.streams.Delete(stream)
	doublings := m.doublings.Load()
	limit := int32(streamSilentTicks) << doublings
	for ticks := int32(1); sleep(ctx, streamTick); ticks++ {
		if !stream.isReading.Load() || stream.silentTicks.Add(1) < limit {
			continue
		}
		// On a slow network, a large message looks like silence, and would end each new stream in the same way.
		if ticks < 2*limit {
			m.doublings.Store(min(doublings+1, silenceDoublingsMax))
		} else {
			m.doublings.Store(0)
		}
		return true
	}
	return false
}

func (m *streamMonitor) hasLiveConsumer() bool {
	for key := range m.streams.Range {
		if stream := key.(*streamActivity); stream.keepsConnection.Load() && stream.silentTicks.Load() < streamLiveTicks {
			return true
		}
	}
	return false
}

// monitor keeps the stream from looking idle to a proxy, and cancels it if it goes silent.
func (s *nodeStream[Response]) monitor(ctx context.Context, method string) {
	go func() {
		if s.conn.streams.awaitSilence(ctx, &s.activity) {
			s.isSilent.Store(true)
			s.cancel()
		}
	}()
	// Flow control can block a send, so it has a goroutine of its own.
	if keepAlive := keepAlives[method]; keepAlive != nil {
		go func() {
			for sleep(ctx, keepAliveInterval) && s.send(keepAlive) == nil {
			}
		}()
	}
}
