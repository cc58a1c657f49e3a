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
	// drainGrace is how long calls may continue on a connection that has been replaced.
	drainGrace = 5 * time.Second
)

// connector keeps a client connected to one node at a time, until its context ends. No failure stops it, because
// certificates, tokens and permissions can all be corrected while the client runs.
type connector struct {
	ctx     context.Context
	config  *clientConfig
	token   *tokenSource
	tls     tlsSource
	metrics *clientMetrics
	state   stateTracker
	tasks   sync.WaitGroup

	mu      sync.Mutex
	current *connection
	// failure is the result of the latest round of attempts while there is no connection.
	failure *Error
	// changed is closed and replaced when current or failure changes.
	changed chan struct{}
	learned []string
	// learnedDown has the members that are suspect or down. They may be the first to return.
	learnedDown []string
	zone        zonePreference
}

func startConnector(ctx context.Context, config *clientConfig, token *tokenSource, metrics *clientMetrics) *connector {
	m := &connector{
		ctx:     ctx,
		config:  config,
		token:   token,
		tls:     tlsSource{config: config},
		metrics: metrics,
		state:   stateTracker{callback: config.onState, logger: config.logger},
		changed: make(chan struct{}),
	}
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
	// lost is nil until the first connection has ended.
	var lost *connection
	failedRounds := 0
	for m.ctx.Err() == nil {
		conn, failure := m.tryNodes(lost, min(dialTimeoutFirst*time.Duration(failedRounds+1), dialTimeoutMax))
		if failure != nil {
			failedRounds++
			failure.isFromConnector = true
			m.setState(nil, failure)
			if m.ctx.Err() == nil && shouldWarn(failedRounds) {
				m.config.logger.Warn("weft: cannot connect; retrying", "error", failure)
			}
			sleep(m.ctx, backoff(failedRounds, nil))
			continue
		}

		failedRounds = 0
		connectedAt := time.Now()
		m.serve(conn, lost == nil)
		lost = conn
		// A node that accepts connections and drops them at once must not cause a busy loop.
		sleep(m.ctx, 100*time.Millisecond-time.Since(connectedAt))
	}
	if lost != nil {
		m.state.set(StateClosed, nil)
	}
}

// serve offers a connection to callers until it ends.
func (m *connector) serve(conn *connection, isFirst bool) {
	if isFirst {
		m.config.logger.Debug("weft: connected", "node", conn.address)
	} else {
		m.config.logger.Info("weft: reconnected", "node", conn.address)
	}
	m.metrics.connected(isFirst)
	m.state.set(StateConnected, nil)
	m.setState(conn, nil)

	reason := conn.monitor(m.learn, m.shouldLeave)
	m.setState(nil, nil)
	close(conn.retired)
	m.metrics.disconnected()
	if m.ctx.Err() == nil {
		m.config.logger.Warn("weft: connection ended; reconnecting", "node", conn.address, "reason", reason)
		m.state.set(StateReconnecting, reason)
	}

	m.tasks.Go(func() {
		if reason != errSilentNode {
			sleep(m.ctx, drainGrace)
		}
		// Behind a proxy, consumers can have other nodes than the member stream had.
		for conn.streams.hasLiveConsumer() && sleep(m.ctx, watchdogTick) {
		}
		conn.close()
	})
}

// tryNodes tries each IP address of each known node once.
func (m *connector) tryNodes(lost *connection, timeout time.Duration) (*connection, *Error) {
	var failures []dialFailure
	for _, address := range m.candidates(lost) {
		dialer := &hostDialer{network: m.config.network, hostPort: address}
		if lost != nil {
			dialer.avoided = lost.remote
		}
		for isFirst := true; m.ctx.Err() == nil && (isFirst || dialer.hasUntried()); isFirst = false {
			conn, members, failure := m.dial(dialer, timeout)
			if failure == nil {
				m.learn(members)
				if m.shouldLeave(address) {
					conn.close()
					return m.tryNodes(lost, timeout)
				}
				return conn, nil
			}
			if failure.redirect != "" {
				m.learn(redirectedMembers(failure.redirect))
			}
			failures = append(failures, dialFailure{failure, slices.Contains(m.config.seeds, address)})
		}
	}
	return nil, explainRound(failures, lost != nil)
}

func redirectedMembers(addresses string) (members []*weftv1.Member) {
	for address := range strings.SplitSeq(addresses, ",") {
		members = append(members, &weftv1.Member{ClientAddress: address, State: weftv1.MemberState_MEMBER_STATE_ALIVE})
	}
	return members
}

type dialFailure struct {
	*Error
	isSeed bool
}

// explainRound returns the error of a round without a connection. If it is not retryable, operations fail with it
// instead of waiting, until a later round has another result.
func explainRound(failures []dialFailure, hasConnected bool) *Error {
	var misconfigured *Error
	var reasons []string
	isAnySeedDown := false
	oldNodes := 0
	for _, failure := range failures {
		switch {
		case failure.isAccessError():
			return failure.Error
		case failure.Code == ErrFeatureLevel:
			if oldNodes++; oldNodes == len(failures) {
				return failure.Error
			}
		// A certificate need not cover the address that a member advertises, so only a seed's TLS error counts.
		case !failure.isSeed:
		case failure.Retry == RetryNever:
			misconfigured = failure.Error
		default:
			isAnySeedDown = true
		}
		reasons = append(reasons, failure.Message)
	}
	// The settings have worked before, so a seed that is only restarting is worth waiting for.
	if misconfigured != nil && !(hasConnected && isAnySeedDown) {
		return misconfigured
	}
	summary := strings.Join(reasons[:min(len(reasons), 3)], "; ")
	return newError(ErrUnreachable, RetrySame, "no node is reachable; check WEFT_SERVER or WithServers: %s", summary)
}

// candidates lists the seeds and then the learned members, each in random order, which spreads clients over the
// nodes. Nodes in the client's zone go to the front, and the node that failed last to the end.
func (m *connector) candidates(lost *connection) []string {
	m.mu.Lock()
	defer m.mu.Unlock()
	addresses := m.zone.order(slices.Concat(shuffled(m.config.seeds), shuffled(m.learned), shuffled(m.learnedDown)))
	if lost == nil {
		return addresses
	}
	return moveToEnd(addresses, lost.address)
}

// isRecoverable reports whether a subscription that has opened before should wait for a failure to be corrected.
func (m *connector) isRecoverable(failure *Error) bool {
	if failure.Code == ErrUnauthenticated && failure.Retry == RetryNever {
		return m.config.credentialsCanChange()
	}
	return failure.Retry != RetryNever || failure.isFromConnector
}

func (m *connector) shouldLeave(address string) bool {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.zone.shouldLeave(address)
}

func (m *connector) learn(members []*weftv1.Member) {
	if m.config.seedsOnly {
		return
	}
	var alive, down []string
	for _, member := range members {
		address, err := parseAddress(member.ClientAddress)
		if err != nil || slices.Contains(m.config.seeds, address.hostPort) {
			continue
		}
		switch member.State {
		case weftv1.MemberState_MEMBER_STATE_ALIVE:
			alive = append(alive, address.hostPort)
		case weftv1.MemberState_MEMBER_STATE_SUSPECT, weftv1.MemberState_MEMBER_STATE_DOWN:
			down = append(down, address.hostPort)
		}
	}
	m.mu.Lock()
	defer m.mu.Unlock()
	m.zone.learn(m.config.zone, members)
	m.learned = alive[:min(len(alive), learnedMembersMax)]
	m.learnedDown = down[:min(len(down), learnedMembersMax-len(m.learned))]
}
