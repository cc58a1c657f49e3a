export {
    GroupAdmin,
    type GroupOptions,
    type GroupSettingsOptions,
    TopicAdmin,
    type TopicOptions,
    type TruncateOptions,
} from "./admin.js";
export { Client, connect } from "./client.js";
export type { ConnectionState, ConnectOptions } from "./connection/options.js";
export type { CallOptions, RpcOptions } from "./connection/requests.js";
export type { TlsOptions } from "./connection/tls.js";
export { type ConsumeOptions, Consumer } from "./consumer/consumer.js";
export type { Delivery, NackOptions, PublishingAck } from "./consumer/delivery.js";
export type { BatchHandler, BatchOptions, Handler, TypedHandler } from "./consumer/handlers.js";
export type { Output } from "./consumer/outputs.js";
export type { ReceiveOptions, WaitOptions } from "./deadline.js";
export type { CancelDelayedOptions, ListDelayedOptions } from "./delayed.js";
export { type ErrorCode, type ErrorDetails, fromStatus, type Retry, WeftError } from "./errors.js";
export { type Bytes, type EventOptions, type RawHeader, StoredEvent, WeftEvent } from "./event.js";
export { type CallResponse, CallState, type QueuedCall } from "./generated/weft/v1/calls_pb.js";
export {
    type Group,
    type GroupDescription,
    type Job,
    JobState,
    type Topic,
    type TopicDescription,
} from "./generated/weft/v1/events_pb.js";
export {
    type DelayedEvent,
    type ListDelayedEventsResponse,
    type Ticket,
    TicketState,
} from "./generated/weft/v1/schedules_pb.js";
export { JobHandle } from "./jobs.js";
export { type KeyValueEntry, KeyValueStore, type PutOptions, type WatchOptions } from "./key-value.js";
export type { CloseOptions } from "./lifecycle.js";
export { Lock, type LockOptions } from "./lock.js";
export type { Logger } from "./logging.js";
export { type ObserveOptions, Observer, type ObserveStart } from "./observer.js";
export { Producer } from "./producer/producer.js";
export type {
    AckLevel,
    AckOptions,
    Compression,
    HandledOutcome,
    ProducerOptions,
    PublishOptions,
    Receipt,
} from "./producer/types.js";
export type { RequestOptions } from "./request-reply.js";
export {
    jsonSerializer,
    type Payload,
    protobufSerializer,
    serialize,
    SerializedValue,
    type Serializer,
} from "./serializer.js";
export { CallQueue, type SubmitOptions } from "./services/calls.js";
export { EpochFence, type SlotCallbacks, type SlotEpoch } from "./services/ownership.js";
export { type RegisterOptions, Registration } from "./services/registration.js";
export type { OpenTelemetryApi } from "./tracing.js";
