package weft

import (
	"context"
	"slices"
	"strings"
	"sync"
	"time"

	"weft.local/weft/weftv1"
)

const (
	learnedMembersMax = 256
	dialTimeoutFirst  = time.Second
	dialTimeoutMax    = 5 * time.Second
	// drainGrace is how long calls may continue on a node that is shutting down.
	drainGrace = 5 * time.Second
)

// connector keeps a client connected to one node at a time, until its context ends.
type connector struct {
	ctx    context.Context
	config *clientConfig
	token  *tokenSource
	// demand receives a signal when an operation has failed with a final error.
	demand chan struct{}
	tasks  sync.WaitGroup

	mu      sync.Mutex
	current *connection
	// failure is the result of the latest round of attempts while there is no connection.
	failure *Error
	// changed is closed and replaced when current or failure changes.
	changed chan struct{}
	learned []string
}

func startConnector(ctx context.Context, config *clientConfig, token *tokenSource) *connector {
	m := &connector{ctx: ctx, config: config, token: token, demand: make(chan struct{}, 1), changed: make(chan struct{})}
	m.tasks.Go(m.run)
	return m
}

// acquire waits for a connection. If ctx ends first, it returns the latest reason for having none.
func (m *connector) acquire(ctx context.Context) (*connection, *Error) {
	for m.ctx.Err() == nil {
		m.mu.Lock()
		current := m.current
		failure := m.failure
		changed := m.changed
		m.mu.Unlock()
		if current != nil {
			return current, nil
		}
		if failure != nil && failure.Retry == RetryNever {
			notify(m.demand)
			return nil, failure
		}

		select {
		case <-changed:
		case <-m.ctx.Done():
		case <-ctx.Done():
			if failure == nil {
				failure = newError(ErrUnreachable, RetrySame, "no node has responded yet")
			}
			return nil, failure
		}
	}
	return nil, closedError("client")
}

func (m *connector) setState(current *connection, failure *Error) {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.current = current
	m.failure = failure
	close(m.changed)
	m.changed = make(chan struct{})
}

func (m *connector) run() {
	lastFailed := ""
	failedRounds := 0
	for m.ctx.Err() == nil {
		conn, failure := m.tryNodes(lastFailed, min(dialTimeoutFirst*time.Duration(failedRounds+1), dialTimeoutMax))
		if failure != nil {
			failedRounds++
			m.setState(nil, failure)
			m.pauseAfter(failedRounds, failure)
			continue
		}

		failedRounds = 0
		lastFailed = conn.address
		connectedAt := time.Now()
		m.serve(conn)
		// A node that accepts connections and drops them at once must not cause a busy loop.
		sleep(m.ctx, 100*time.Millisecond-time.Since(connectedAt))
	}
}

func (m *connector) pauseAfter(failedRounds int, failure *Error) {
	if failure.Retry != RetryNever {
		if shouldWarn(failedRounds) {
			m.config.logger.Warn("weft: cannot connect; retrying", "error", failure)
		}
		sleep(m.ctx, backoff(failedRounds, nil))
		return
	}
	// Only a new token or certificate file can fix a final error, so the next attempt waits until it is needed.
	sleep(m.ctx, time.Second)
	select {
	case <-m.demand:
	case <-m.ctx.Done():
	}
}

// serve offers a connection to callers until it ends.
func (m *connector) serve(conn *connection) {
	m.config.logger.Debug("weft: connected", "node", conn.address)
	m.setState(conn, nil)
	reason := conn.monitor(m.learn)
	m.setState(nil, nil)
	close(conn.retired)
	if m.ctx.Err() == nil {
		m.config.logger.Info("weft: connection ended; reconnecting", "node", conn.address, "reason", reason)
	}

	if reason.Code != ErrNotReady && !reason.isAccessError() {
		conn.close()
		return
	}
	m.tasks.Go(func() {
		sleep(m.ctx, drainGrace)
		conn.close()
	})
}

// tryNodes tries each known node once.
func (m *connector) tryNodes(lastFailed string, timeout time.Duration) (*connection, *Error) {
	candidates := m.candidates(lastFailed)
	var final *Error
	var reasons []string
	oldNodes := 0
	for _, address := range candidates {
		conn, members, failure := m.dial(address, timeout)
		switch {
		case failure == nil:
			m.learn(members)
			return conn, nil
		case failure.Code == ErrFeatureLevel:
			oldNodes++
			if oldNodes == len(candidates) {
				return nil, failure
			}
		case failure.isAccessError():
			return nil, failure
		// A certificate need not cover the address that a member advertises, so only a seed's TLS error is final.
		case failure.Retry == RetryNever && slices.Contains(m.config.seeds, address):
			final = failure
		}
		reasons = append(reasons, failure.Message)
	}
	if final != nil {
		return nil, final
	}
	summary := strings.Join(reasons[:min(len(reasons), 3)], "; ")
	return nil, newError(ErrUnreachable, RetrySame, "no node is reachable; check WEFT_SERVER or WithServers: %s", summary)
}

// candidates lists the seeds in their order, then the learned members. The node that failed last goes to the end.
func (m *connector) candidates(lastFailed string) []string {
	m.mu.Lock()
	defer m.mu.Unlock()
	addresses := slices.Concat(m.config.seeds, m.learned)
	if index := slices.Index(addresses, lastFailed); index >= 0 {
		addresses = append(slices.Delete(addresses, index, index+1), lastFailed)
	}
	return addresses
}

func (m *connector) learn(members []*weftv1.Member) {
	if m.config.seedsOnly {
		return
	}
	var learned []string
	// Members that are down come last. They stay in the list because they may be the first to return.
	for _, state := range []weftv1.MemberState{
		weftv1.MemberState_MEMBER_STATE_ALIVE, weftv1.MemberState_MEMBER_STATE_SUSPECT, weftv1.MemberState_MEMBER_STATE_DOWN,
	} {
		for _, member := range members {
			if member.State != state || len(learned) == learnedMembersMax {
				continue
			}
			if address, err := parseAddress(member.ClientAddress); err == nil && !slices.Contains(m.config.seeds, address.hostPort) {
				learned = append(learned, address.hostPort)
			}
		}
	}
	m.mu.Lock()
	defer m.mu.Unlock()
	m.learned = learned
}
