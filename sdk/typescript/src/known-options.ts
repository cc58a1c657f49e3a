// The names of all options, so that a misspelt one is reported. The compiler keeps each list equal to its type.

import type { GroupOptions, GroupSettingsOptions, TopicOptions, TruncateOptions } from "./admin.js";
import type { ConnectOptions } from "./connection/options.js";
import type { CallOptions, RpcOptions } from "./connection/requests.js";
import type { TlsOptions } from "./connection/tls.js";
import type { ConsumeOptions } from "./consumer/consumer.js";
import type { NackOptions, PublishingAck } from "./consumer/delivery.js";
import type { BatchOptions } from "./consumer/handlers.js";
import type { Output } from "./consumer/outputs.js";
import type { CancelDelayedOptions, ListDelayedOptions } from "./delayed.js";
import type { EventOptions } from "./event.js";
import { GroupSettingsSchema, RetentionSchema } from "./generated/weft/v1/events_pb.js";
import type { WatchOptions } from "./key-value.js";
import type { CloseOptions } from "./lifecycle.js";
import type { LockOptions } from "./lock.js";
import type { ObserveOptions } from "./observer.js";
import type { AckOptions, ProducerOptions, PublishOptions } from "./producer/types.js";
import type { RequestOptions } from "./request-reply.js";
import type { SubmitOptions } from "./services/calls.js";
import type { RegisterOptions } from "./services/registration.js";

type Names<Options> = Record<keyof Options, unknown>;

const call: Names<CallOptions> = { signal: 1, timeoutMs: 1 };
const ack: Names<AckOptions> = { ack: 1, groups: 1, handledTimeoutMs: 1 };
const event: Names<EventOptions> = {
    ...{ key: 1, id: 1, source: 1, type: 1, subject: 1, contentType: 1, timeMs: 1, headers: 1, rawHeaders: 1 },
    ...{ emptyKey: 1, ttlSeconds: 1, delayMs: 1, deliverAtMs: 1, replace: 1, traceparent: 1 },
};
const publish: Names<PublishOptions> = { ...event, ...call, ifOffset: 1, ifAbsent: 1 };
const groupSettings: Names<GroupSettingsOptions> = { ...GroupSettingsSchema.field, ...call };

const KNOWN = {
    call,
    reply: event,
    "producer.publish": publish,
    "groups.configure": groupSettings,
    retention: RetentionSchema.field,
    publish: { ...publish, ...ack },
    connect: {
        ...{ servers: 1, seedsOnly: 1, zone: 1, namespace: 1, token: 1, tokenFile: 1, tls: 1, timeoutMs: 1 },
        ...{ logger: 1, openTelemetry: 1, onStateChange: 1, compression: 1, ignoreRedirects: 1 },
    } satisfies Names<ConnectOptions>,
    tls: { ca: 1, cert: 1, key: 1 } satisfies Names<TlsOptions>,
    producer: {
        ...{ name: 1, lingerMs: 1, bufferBytes: 1, compression: 1 },
        ...{ ...ack, ...call },
    } satisfies Names<ProducerOptions>,
    consume: {
        ...{ group: 1, concurrency: 1, prefetch: 1, start: 1, ackDeadlineMs: 1, filter: 1, updateGroup: 1 },
        ...{ prioritize: 1, timeoutMs: 1, extendMsMax: 1, signal: 1 },
    } satisfies Names<ConsumeOptions>,
    runBatch: { maxEvents: 1, maxWaitMs: 1 } satisfies Names<BatchOptions>,
    ack: { publish: 1, result: 1 } satisfies Names<PublishingAck>,
    nack: { delayMs: 1, reason: 1 } satisfies Names<NackOptions>,
    output: { ...event, topic: 1, data: 1, namespace: 1 } satisfies Names<Output>,
    observe: { start: 1, untilEnd: 1, partition: 1, filter: 1, name: 1, signal: 1 } satisfies Names<ObserveOptions>,
    request: { ...event, ...call, ack: 1 } satisfies Names<RequestOptions>,
    register: {
        ...{ service: 1, address: 1, grpcServices: 1, ttlMs: 1, weight: 1, zone: 1, metadata: 1, check: 1, tls: 1 },
        ...{ thrift: 1, onSlotsGained: 1, onSlotsLost: 1 },
    } satisfies Names<RegisterOptions>,
    rpc: { ...call, idempotent: 1 } satisfies Names<RpcOptions>,
    close: { timeoutMs: 1 } satisfies Names<CloseOptions>,
    watch: { signal: 1 } satisfies Names<WatchOptions>,
    lock: { ...call, ttlSeconds: 1, holder: 1 } satisfies Names<LockOptions>,
    "calls.submit": { ...call, idempotencyKey: 1, key: 1, headers: 1, path: 1 } satisfies Names<SubmitOptions>,
    "topics.create": {
        ...{ partitions: 1, compacted: 1, eventBytesMax: 1, dedupWindowMs: 1, partitioner: 1, retention: 1 },
        ...{ ...call, ifNotExists: 1 },
    } satisfies Names<TopicOptions>,
    cancelDelayed: { ...call, source: 1 } satisfies Names<CancelDelayedOptions>,
    listDelayed: { ...call, pageToken: 1 } satisfies Names<ListDelayedOptions>,
    "topics.truncate": { ...call, partition: 1 } satisfies Names<TruncateOptions>,
    "groups.create": { ...groupSettings, start: 1, ifNotExists: 1 } satisfies Names<GroupOptions>,
};

export type OptionsKind = keyof typeof KNOWN;

/** Passes `warn` a message for each option that has no effect. Earlier releases accepted those, so they do not fail. */
export function reportUnknownOptions(kind: OptionsKind, options: unknown, warn: (message: string) => void): void {
    // An instance, such as a received event that is passed on as the options of its copy, has other properties too.
    if (typeof options !== "object" || options === null || options.constructor !== Object) return;
    const known = KNOWN[kind];
    for (const name in options) {
        if (name in known || name.startsWith("$") || Reflect.get(options, name) === undefined) continue;
        const names = Object.keys(known);
        const similar = names.filter((each) => each.toLowerCase().startsWith(name.toLowerCase().replaceAll("_", "")));
        const remedy = similar.length > 0 ? similar.join(" or ") : `one of ${names.join(", ")}`;
        warn(`the ${kind} option ${JSON.stringify(name)} is unknown and has no effect; use ${remedy}`);
    }
}
