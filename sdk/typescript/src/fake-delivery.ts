import { create, toBinary } from "@bufbuild/protobuf";

import { type AckContent, type Delivery, type DeliverySource, HeldDelivery } from "./consumer/delivery.js";
import { encodeOutputs } from "./consumer/outputs.js";
import { type EventOptions, StoredEvent, WeftEvent } from "./event.js";
import * as pb from "./generated/weft/v1/events_pb.js";
import { reportUnknownOptions } from "./known-options.js";
import { defaultLogger, log } from "./logging.js";
import type { Payload } from "./serializer.js";
import { decodeEvent, dueTimeMs, encodeEvent } from "./wire/events.js";
import { WireReader } from "./wire/primitives.js";

/** Options of {@link fakeDelivery}. */
export interface FakeDeliveryOptions extends EventOptions {
    /** Defaults to `test`. */
    topic?: string;
    /** Defaults to 1. */
    attempt?: number;
}

/** How a handler has settled a {@link FakeDelivery}. */
export interface Settlement {
    /** Undefined until the handler itself settles the delivery. */
    outcome?: "acked" | "nacked" | "postponed" | "parked";
    /** The result of the ack. */
    result?: Uint8Array;
    /** The events that the ack publishes. */
    outputs: StoredEvent[];
    /** The events passed to `reply`. */
    replies: WeftEvent[];
    /** The delay of the nack or postponement, in milliseconds. */
    delayMs?: number;
    /** The reason of the nack or park. */
    reason?: string;
}

/** A delivery that records what a handler does with it. As with a real one, only the first settlement counts. */
export type FakeDelivery = Delivery & Readonly<Settlement>;

/**
 * Returns a delivery for a unit test of a handler, which needs no cluster.
 *
 * @example
 * const order = fakeDelivery("one espresso", { key: "customer-7" });
 * await bill(order);
 * assert.equal(order.outputs[0].topic, "invoices");
 */
export function fakeDelivery(data: Payload = "", options: FakeDeliveryOptions = {}): FakeDelivery {
    const ack = (_: HeldDelivery, { result, publish }: AckContent) => {
        const outputs = encodeOutputs(publish ?? [], undefined).outputs.map(toStoredEvent);
        Object.assign(fake, { state: "settled", outcome: "acked", result, outputs });
    };
    const source: DeliverySource = {
        maxDeliveries: 0,
        warnOfUnknown: (kind, given) => reportUnknownOptions(kind, given, (text) => log(defaultLogger, "warn", text)),
        ack,
        ackConfirmed: async (delivery, content) => ack(delivery, content),
        nack: (_, { delayMs, park, postpone, reason }) => {
            const outcome = postpone ? "postponed" : park ? "parked" : "nacked";
            Object.assign(fake, { state: "settled", outcome, delayMs, reason });
        },
        reply: async (_, reply, attributes = {}) => {
            fake.replies.push(decodeEvent(encodeEvent(reply, attributes, 0), new WeftEvent()));
        },
    };

    const deliveries = [{ attempt: options.attempt ?? 1, event: encodeEvent(data, options, dueTimeMs(options)) }];
    const frame = toBinary(pb.DeliveryFrameSchema, create(pb.DeliveryFrameSchema, { deliveries }));
    const reader = new WireReader(Buffer.from(frame));
    // The delivery follows the tag of its field.
    reader.varint();
    const settlement: Settlement = { outputs: [], replies: [] };
    const fake = Object.assign(new HeldDelivery(source, reader), settlement, { topic: options.topic ?? "test" });
    return fake;
}

function toStoredEvent({ topic, event }: pb.Output): StoredEvent {
    const encoded = toBinary(pb.EventSchema, event ?? create(pb.EventSchema));
    return Object.assign(decodeEvent(encoded, new StoredEvent()), { topic });
}
