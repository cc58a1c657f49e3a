// Package weft is the Go client of Weft, a service mesh and event bus.
//
// [Connect] returns a [Client], which holds one connection and moves to another node when its node fails. Producers,
// consumers, observers and registrations continue across the failover.
//
//   - Events: [Client.Publish], [Client.Consume], [Client.Observe], [Client.Request]
//   - Typed events and batches: [Encode], [TypedHandler], [Client.ConsumeBatches]
//   - Readiness: [Client.State], [OnStateChange]
//   - Key-value: [Client.KeyValue]
//   - Services: [Client.Register], [Client.Conn], [EpochFence]
//
// Failures are of type [*Error]. Test for a code with errors.Is(err, weft.ErrUnknownTopic). If a context ends, the
// error also matches context.Canceled or context.DeadlineExceeded.
//
// Metrics and trace context use the global meter provider and propagator of OpenTelemetry.
//
// All methods are safe for concurrent use.
package weft
