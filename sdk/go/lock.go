package weft

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"sync"
	"time"

	"weft.local/weft/weftv1"
)

const (
	lockIDHeader   = "weft-lock-id"
	lockRetryDelay = 100 * time.Millisecond
	// lockWaitMs is how long a node holds the lookup of a locked key.
	lockWaitMs = 1000
)

// LockOption configures [KeyValue.Lock] and [KeyValue.TryLock].
type LockOption func(*Lock)

// WithLockTTL sets how soon the lock of a crashed holder expires: at least 1 second. Defaults to 10 seconds.
func WithLockTTL(ttl time.Duration) LockOption { return func(l *Lock) { l.event.TTL = ttl } }

// WithLockHolder sets the key's value while the lock is held, such as a host name.
func WithLockHolder(holder string) LockOption { return func(l *Lock) { l.event.Data = []byte(holder) } }

// lockStore is the part of [KeyValue] that a lock uses.
type lockStore interface {
	lookUp(ctx context.Context, key string, waitMs uint32) (*weftv1.GetKeyResponse, error)
	write(ctx context.Context, event Event, condition *weftv1.Condition) (uint64, error)
}

// Lock is a held lock. It is renewed until it is released or its client is closed. A holder that is paused or cut off
// can lose it at any moment, so pass [Lock.Token] to the resources that it guards.
type Lock struct {
	client *Client
	store  lockStore
	event  Event
	token  uint64
	ctx    context.Context
	end    context.CancelCauseFunc
	// offset is that of the last stored write. It belongs to the renewing goroutine until that closes stopped.
	offset  uint64
	stopped chan struct{}

	mu sync.Mutex
	// sentAt is when the last successful write was sent.
	sentAt time.Time
}

// Lock waits until a key has no value, and locks it. ctx bounds only this call.
func (kv *KeyValue) Lock(ctx context.Context, key string, options ...LockOption) (*Lock, error) {
	return acquireLock(ctx, kv.client, kv, key, true, options)
}

// TryLock is like [KeyValue.Lock], but fails with [ErrLocked] if the key has a value.
func (kv *KeyValue) TryLock(ctx context.Context, key string, options ...LockOption) (*Lock, error) {
	ctx, cancel := kv.client.withRequestTimeout(ctx)
	defer cancel()
	return acquireLock(ctx, kv.client, kv, key, false, options)
}

func acquireLock(ctx context.Context, client *Client, store lockStore, key string, waits bool, options []LockOption) (*Lock, error) {
	l := &Lock{client: client, store: store, stopped: make(chan struct{})}
	id := fmt.Sprintf("%016x%016x", rand.Uint64(), rand.Uint64())
	l.event = Event{Key: []byte(key), TTL: 10 * time.Second, Headers: map[string]string{lockIDHeader: id}}
	for _, option := range options {
		option(l)
	}
	if l.event.TTL < time.Second {
		return nil, invalidArgument("the lock's TTL is %v; use at least 1 second", l.event.TTL)
	}

	var waitMs uint32
	if waits {
		waitMs = lockWaitMs
	}
	for {
		err := l.tryWrite(ctx, waitMs)
		if err == nil && time.Now().Before(l.deadline()) {
			l.token = l.offset
			l.ctx, l.end = context.WithCancelCause(client.ctx)
			go l.renew()
			return l, nil
		}
		var failure *Error
		if errors.As(err, &failure) && (failure.Retry == RetryNever || failure.Code == ErrLocked && !waits) {
			return nil, err
		}
		if !sleep(ctx, lockRetryDelay/2+rand.N(lockRetryDelay)) {
			return nil, contextError(ctx, nil)
		}
	}
}

// Token returns the fencing token. Each later holder of the key has a larger one.
func (l *Lock) Token() uint64 { return l.token }

// Context returns a context that is cancelled when the lock is released or its client is closed, or with the cause
// [ErrLockLost].
func (l *Lock) Context() context.Context { return l.ctx }

// Held reports whether the lock is still valid by this process's clock. Once false, it stays false.
func (l *Lock) Held() bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.ctx.Err() == nil && time.Now().Before(l.deadline())
}

// Release deletes the key, unless the lock is already lost or released. After an error, the key expires instead.
func (l *Lock) Release(ctx context.Context) error {
	l.mu.Lock()
	wasHeld := l.ctx.Err() == nil && time.Now().Before(l.deadline())
	l.end(nil)
	l.mu.Unlock()
	if !wasHeld {
		return nil
	}
	<-l.stopped

	ctx, cancel := l.client.withRequestTimeout(ctx)
	defer cancel()
	for {
		_, err := l.store.write(ctx, Event{Key: l.event.Key, Type: tombstoneType}, offsetCondition(l.offset))
		if !errors.Is(err, ErrConditionFailed) {
			return err
		}
		// A renewal may have been in flight.
		if current, err := l.store.lookUp(ctx, string(l.event.Key), 0); err != nil || !l.adopt(current) {
			return err
		}
	}
}

// deadline is before the key's expiry, in case this clock runs slower than the cluster's.
func (l *Lock) deadline() time.Time { return l.sentAt.Add(l.event.TTL / 10 * 9) }

func (l *Lock) tryWrite(ctx context.Context, waitMs uint32) error {
	for {
		current, err := l.store.lookUp(ctx, string(l.event.Key), waitMs)
		if err != nil {
			return err
		}
		condition := absentCondition()
		if l.adopt(current) {
			condition = offsetCondition(l.offset)
		} else if current.Latest != nil {
			return newError(ErrLocked, RetrySame, "key %q is locked", l.event.Key)
		}

		l.sentAt = time.Now()
		if l.offset, err = l.store.write(ctx, l.event, condition); !errors.Is(err, ErrConditionFailed) {
			return err
		}
	}
}

// adopt reports whether this lock has written the key's value, possibly without receiving the receipt.
func (l *Lock) adopt(current *weftv1.GetKeyResponse) bool {
	if current.GetLatest().GetEvent().GetHeaders()[lockIDHeader] != l.event.Headers[lockIDHeader] {
		return false
	}
	l.offset = current.Latest.Offset
	return true
}

func (l *Lock) renew() {
	for l.Held() && l.renewOnce() {
	}
	l.end(newError(ErrLockLost, RetryNever, "the lock %q was lost", l.event.Key))
	close(l.stopped)
	if errors.Is(context.Cause(l.ctx), ErrLockLost) {
		l.client.config.logger.Warn("weft: lost a lock", "key", string(l.event.Key))
	}
}

// renewOnce returns by the deadline. It reports false if the key no longer belongs to this lock.
func (l *Lock) renewOnce() bool {
	ctx, cancel := context.WithDeadline(l.ctx, l.deadline())
	defer cancel()
	if !sleep(ctx, time.Until(l.sentAt.Add(l.event.TTL/3))) {
		return false
	}
	sentAt := time.Now()
	offset, err := l.store.write(ctx, l.event, offsetCondition(l.offset))
	if err != nil {
		current, err := l.store.lookUp(ctx, string(l.event.Key), 0)
		return (err != nil || l.adopt(current)) && sleep(ctx, lockRetryDelay)
	}

	l.offset = offset
	l.mu.Lock()
	defer l.mu.Unlock()
	// A late receipt must not revive a lock that has run out.
	if time.Now().Before(l.deadline()) {
		l.sentAt = sentAt
	}
	return true
}
