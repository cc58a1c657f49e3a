package weft

import (
	"log/slog"
	"runtime/debug"
	"sync"
)

// State is the connection state of a [Client].
type State string

const (
	// StateConnected means that the client has a node that responds.
	StateConnected State = "connected"
	// StateReconnecting means that the client has lost its node and is trying others, without a time limit.
	StateReconnecting State = "reconnecting"
	// StateClosed means that the application has closed the client.
	StateClosed State = "closed"
)

// stateChangesMax bounds the changes that wait for a blocked callback.
const stateChangesMax = 1024

// State returns the connection state without blocking, for example for a readiness probe.
func (c *Client) State() State { return c.connector.state.get() }

// OnStateChange calls a function for each change of the connection state, beginning with [StateConnected]. cause is
// the reason for [StateReconnecting], and otherwise nil.
//
// Calls run in order on a goroutine of their own, so they may use and close the client. Close does not wait for them.
func OnStateChange(callback func(state State, cause error)) Option {
	return func(c *clientConfig) { c.onState = callback }
}

type stateChange struct {
	state State
	cause error
}

// stateTracker holds the connection state, and reports its changes to the application.
type stateTracker struct {
	callback func(State, error)
	logger   *slog.Logger

	mu sync.Mutex
	// state is empty until the first connection.
	state       State
	unreported  []stateChange
	isReporting bool
}

func (t *stateTracker) get() State {
	t.mu.Lock()
	defer t.mu.Unlock()
	return t.state
}

func (t *stateTracker) set(state State, cause error) {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.state = state
	if t.callback == nil {
		return
	}
	if len(t.unreported) == stateChangesMax {
		// Dropping a pair keeps the states alternating.
		t.unreported = t.unreported[2:]
	}
	t.unreported = append(t.unreported, stateChange{state, cause})
	if !t.isReporting {
		t.isReporting = true
		go t.reportNext()
	}
}

// reportNext reports one change, and starts its successor even if the callback panics or exits the goroutine.
func (t *stateTracker) reportNext() {
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.isReporting = len(t.unreported) > 0; !t.isReporting {
		return
	}
	change := t.unreported[0]
	t.unreported = t.unreported[1:]

	t.mu.Unlock()
	defer func() {
		if reason := recover(); reason != nil {
			t.logger.Error("weft: state callback panicked", "reason", reason, "stack", string(debug.Stack()))
		}
		t.mu.Lock()
		go t.reportNext()
	}()
	t.callback(change.state, change.cause)
}
