package weft

import (
	"context"
	"log/slog"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"weft.local/weft/weftv1"
)

// memoryKey is one key in memory, which never expires.
type memoryKey struct {
	mu  sync.Mutex
	log []Event
	// afterWrite runs between storing the write with an offset and returning its receipt.
	afterWrite func(ctx context.Context, offset int) error
}

func (m *memoryKey) lookUp(ctx context.Context, _ string, _ uint32) (*weftv1.GetKeyResponse, error) {
	m.mu.Lock()
	defer m.mu.Unlock()
	response := &weftv1.GetKeyResponse{}
	if last := len(m.log) - 1; last >= 0 && m.log[last].Type != tombstoneType {
		response.Latest = &weftv1.StoredEvent{Offset: uint64(last), Event: m.log[last].toProto()}
	}
	return response, ctx.Err()
}

func (m *memoryKey) write(ctx context.Context, event Event, condition *weftv1.Condition) (uint64, error) {
	current, _ := m.lookUp(ctx, "", 0)
	if condition != nil && (condition.GetAbsent() != (current.Latest == nil) || condition.GetOffset() != current.GetLatest().GetOffset()) {
		return 0, newError(ErrConditionFailed, RetryNever, "the key has changed")
	}
	m.mu.Lock()
	m.log = append(m.log, event)
	offset := len(m.log) - 1
	m.mu.Unlock()
	if m.afterWrite != nil {
		if err := m.afterWrite(ctx, offset); err != nil {
			return 0, err
		}
	}
	return uint64(offset), nil
}

func (m *memoryKey) lock(t *testing.T, ctx context.Context) (*Lock, error) {
	config := &clientConfig{logger: slog.New(slog.DiscardHandler), requestTimeout: time.Minute}
	return acquireLock(ctx, &Client{ctx: t.Context(), config: config}, m, "leader", true, nil)
}

// hangAt withholds the receipt of one write.
func hangAt(hanging int) func(context.Context, int) error {
	return func(ctx context.Context, offset int) error {
		if offset != hanging {
			return nil
		}
		<-ctx.Done()
		return ctx.Err()
	}
}

func TestLockSurvivesLostReceipts(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		key := &memoryKey{afterWrite: func(_ context.Context, offset int) error {
			if offset == 0 || offset == 2 {
				return newError(ErrOutcomeUnknown, RetryIfIdempotent, "lost")
			}
			return nil
		}}
		lock, err := key.lock(t, t.Context())
		time.Sleep(time.Minute)
		if err != nil || !lock.Held() || lock.Token() != 1 || lock.Release(t.Context()) != nil || lock.Held() {
			t.Fatalf("got %+v, %v", lock, err)
		}
		writes := len(key.log)
		time.Sleep(time.Minute)
		if last := wantLen(t, key.log, writes)[writes-1]; last.Type != tombstoneType {
			t.Fatalf("the last write is %+v", last)
		}
	})
}

func TestLockIsLostBeforeItsKeyExpiresIfARenewalHangs(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		began := time.Now()
		lock, _ := (&memoryKey{afterWrite: hangAt(1)}).lock(t, t.Context())
		<-lock.Context().Done()
		wantCode(t, context.Cause(lock.Context()), ErrLockLost)
		if held := time.Since(began); held != 9*time.Second || lock.Held() {
			t.Fatalf("lost after %v", held)
		}
	})
}

func TestLockIsNotReturnedAfterALateReceipt(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		lock, err := (&memoryKey{afterWrite: func(_ context.Context, offset int) error {
			if offset == 0 {
				time.Sleep(time.Minute)
			}
			return nil
		}}).lock(t, t.Context())
		if err != nil || !lock.Held() || lock.Token() != 1 {
			t.Fatalf("got %+v, %v", lock, err)
		}
	})
}

func TestAbandonedAcquisitionIsNotRenewed(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		key := &memoryKey{afterWrite: hangAt(0)}
		ctx, cancel := context.WithTimeout(t.Context(), time.Second)
		defer cancel()
		_, err := key.lock(t, ctx)
		wantCode(t, err, ErrDeadline)
		time.Sleep(time.Minute)
		wantLen(t, key.log, 1)
	})
}

func TestReleaseDeletesARenewalInFlightButNoOtherValue(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		key := &memoryKey{afterWrite: hangAt(1)}
		first, _ := key.lock(t, t.Context())
		time.Sleep(4 * time.Second)
		if err := first.Release(t.Context()); err != nil || wantLen(t, key.log, 3)[2].Type != tombstoneType {
			t.Fatalf("got %v, %+v", err, key.log)
		}
		second, _ := key.lock(t, t.Context())
		_, _ = key.write(t.Context(), Event{Data: []byte("other")}, nil)
		if err := second.Release(t.Context()); err != nil {
			t.Fatal(err)
		}
		wantLen(t, key.log, 5)
	})
}
