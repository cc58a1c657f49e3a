package weft

import (
	"context"
	"errors"
	"fmt"
	"strconv"
	"strings"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	"weft.local/weft/weftv1"
)

// Code identifies the cause of an [Error], such as "UNKNOWN_TOPIC". Use it as the target of [errors.Is].
type Code string

// Error returns the code's name.
func (c Code) Error() string { return string(c) }

// The codes of Weft's error reference, and ErrClosed, ErrStaleDelivery, ErrLocked and ErrLockLost, which only the
// SDK returns.
const (
	ErrInvalidArgument      Code = "INVALID_ARGUMENT"
	ErrUnknownTopic         Code = "UNKNOWN_TOPIC"
	ErrUnknownGroup         Code = "UNKNOWN_GROUP"
	ErrTopicExists          Code = "TOPIC_EXISTS"
	ErrUnknownPartition     Code = "UNKNOWN_PARTITION"
	ErrTooLarge             Code = "TOO_LARGE"
	ErrSequenceGap          Code = "SEQUENCE_GAP"
	ErrProducerFenced       Code = "PRODUCER_FENCED"
	ErrOffsetTrimmed        Code = "OFFSET_TRIMMED"
	ErrNotOwner             Code = "NOT_OWNER"
	ErrNoOwner              Code = "NO_OWNER"
	ErrOutcomeUnknown       Code = "OUTCOME_UNKNOWN"
	ErrOverloaded           Code = "OVERLOADED"
	ErrDiskFull             Code = "DISK_FULL"
	ErrStaleEpoch           Code = "STALE_EPOCH"
	ErrCorrupt              Code = "CORRUPT"
	ErrNotReady             Code = "NOT_READY"
	ErrFeatureLevel         Code = "FEATURE_LEVEL"
	ErrNotFound             Code = "NOT_FOUND"
	ErrFailedPrecondition   Code = "FAILED_PRECONDITION"
	ErrDeadline             Code = "DEADLINE"
	ErrInternal             Code = "INTERNAL"
	ErrUnknownService       Code = "UNKNOWN_SERVICE"
	ErrNoInstance           Code = "NO_INSTANCE"
	ErrUnreachable          Code = "UNREACHABLE"
	ErrLoop                 Code = "LOOP"
	ErrNodeRefused          Code = "NODE_REFUSED"
	ErrNoResponder          Code = "NO_RESPONDER"
	ErrSchemaMismatch       Code = "SCHEMA_MISMATCH"
	ErrUnauthenticated      Code = "UNAUTHENTICATED"
	ErrPermissionDenied     Code = "PERMISSION_DENIED"
	ErrConditionFailed      Code = "CONDITION_FAILED"
	ErrCallInProgress       Code = "CALL_IN_PROGRESS"
	ErrIdempotencyKeyReused Code = "IDEMPOTENCY_KEY_REUSED"
	ErrClosed               Code = "CLOSED"
	ErrStaleDelivery        Code = "STALE_DELIVERY"
	ErrLocked               Code = "LOCKED"
	ErrLockLost             Code = "LOCK_LOST"
)

// Retry reports whether a failed operation may be repeated.
type Retry string

const (
	// RetryNever means that the same operation will fail again.
	RetryNever Retry = "NEVER"
	// RetrySame means that the operation had no effect, so a retry is safe.
	RetrySame Retry = "SAME"
	// RetryIfIdempotent means that the operation may have taken effect.
	RetryIfIdempotent Retry = "IF_IDEMPOTENT"
)

// Error is a failure reported by Weft or by the SDK. Get it with [errors.As].
type Error struct {
	Code    Code
	Message string
	Retry   Retry
	// Limit names the limit behind ErrTooLarge or ErrOverloaded, if it has a name.
	Limit string
	// LimitMax is the value of that limit.
	LimitMax uint64
	// RetryAfter is the time until a retry can succeed, or 0 if it is unknown.
	RetryAfter time.Duration

	cause  error
	status *status.Status
	// isFromConnector marks the result of a round of connection attempts, which a later round can replace.
	isFromConnector bool
	// redirect has the addresses of the cluster that has taken over, separated by commas.
	redirect string
}

// Error returns the message and the code.
func (e *Error) Error() string { return fmt.Sprintf("weft: %s (%s)", e.Message, e.Code) }

// Is reports whether target is the error's [Code].
func (e *Error) Is(target error) bool { return target == e.Code }

// Unwrap returns the error that led to this one, if any.
func (e *Error) Unwrap() error { return e.cause }

// GRPCStatus returns the gRPC status that the node sent, or the closest equivalent.
func (e *Error) GRPCStatus() *status.Status {
	if e.status != nil {
		return e.status
	}
	code := codes.Unknown
	switch e.Code {
	case ErrUnreachable, ErrNotReady, ErrNoOwner:
		code = codes.Unavailable
	case ErrDeadline:
		code = codes.DeadlineExceeded
	case ErrClosed:
		code = codes.Canceled
	case ErrInvalidArgument, ErrTooLarge:
		code = codes.InvalidArgument
	case ErrNotFound:
		code = codes.NotFound
	}
	return status.New(code, e.Error())
}

func newError(code Code, retry Retry, format string, args ...any) *Error {
	return &Error{Code: code, Retry: retry, Message: fmt.Sprintf(format, args...)}
}

func invalidArgument(format string, args ...any) *Error {
	return newError(ErrInvalidArgument, RetryNever, format, args...)
}

func closedError(object string) *Error {
	return newError(ErrClosed, RetryNever, "the %s is closed", object)
}

// isAccessError excludes the rejection of a token that has been replaced, which is retryable.
func (e *Error) isAccessError() bool {
	return e.Code == ErrUnauthenticated && e.Retry == RetryNever || e.Code == ErrPermissionDenied
}

// contextError explains why an operation ended with its context. last is the latest failure of its retries, or nil.
func contextError(ctx context.Context, last *Error) error {
	if errors.Is(ctx.Err(), context.Canceled) {
		return ctx.Err()
	}
	result := *newError(ErrDeadline, RetryIfIdempotent, "the deadline passed before the outcome was known")
	if last != nil {
		result = *last
	}
	result.cause = context.DeadlineExceeded
	return &result
}

func errorFromProto(message *weftv1.Error) *Error {
	result := &Error{
		Code:       ErrInternal,
		Message:    message.GetMessage(),
		Retry:      RetryNever,
		Limit:      message.GetLimit(),
		LimitMax:   message.GetLimitMax(),
		RetryAfter: time.Duration(message.GetRetryAfterMs()) * time.Millisecond,
	}
	if name, known := strings.CutPrefix(message.GetCode().String(), "ERROR_CODE_"); known && message.GetCode() != 0 {
		result.Code = Code(name)
	}
	switch message.GetRetry() {
	case weftv1.Retry_RETRY_SAME:
		result.Retry = RetrySame
	case weftv1.Retry_RETRY_IF_IDEMPOTENT:
		result.Retry = RetryIfIdempotent
	}
	return result
}

// errorFromStatus converts the error of a gRPC call to a node.
func errorFromStatus(err error, trailer metadata.MD) *Error {
	received := status.Convert(err)
	result := &Error{Message: received.Message(), Retry: RetryNever, status: received}
	if code := firstValue(trailer, "weft-code"); code != "" {
		result.Code = Code(code)
		if retry := Retry(firstValue(trailer, "weft-retry")); retry == RetrySame || retry == RetryIfIdempotent {
			result.Retry = retry
		}
		result.redirect = firstValue(trailer, "weft-redirect")
		result.Limit = firstValue(trailer, "weft-limit")
		result.LimitMax, _ = strconv.ParseUint(firstValue(trailer, "weft-limit-max"), 10, 64)
		retryAfterMs, _ := strconv.ParseUint(firstValue(trailer, "weft-retry-after-ms"), 10, 32)
		result.RetryAfter = time.Duration(retryAfterMs) * time.Millisecond
		return result
	}

	// grpc-go reports its local failures only as text.
	switch code := received.Code(); {
	case code == codes.Unauthenticated:
		result.Code = ErrUnauthenticated
	case code == codes.PermissionDenied:
		result.Code = ErrPermissionDenied
	case code == codes.Unimplemented:
		result.Code = ErrFeatureLevel
	case code == codes.OutOfRange, code == codes.ResourceExhausted && strings.Contains(result.Message, "larger than max"):
		result.Code = ErrTooLarge
	case code == codes.Internal && strings.Contains(result.Message, "error while marshaling"):
		result.Code = ErrInvalidArgument
	case code == codes.DeadlineExceeded:
		result.Code = ErrDeadline
		result.Retry = RetryIfIdempotent
		result.cause = context.DeadlineExceeded
	default:
		result.Code = ErrUnreachable
		result.Retry = RetryIfIdempotent
		result.Message = "the connection to the node failed: " + result.Message
		result.status = nil
	}
	return result
}

func firstValue(values metadata.MD, name string) string {
	if found := values[name]; len(found) > 0 {
		return found[0]
	}
	return ""
}
