import { basename } from "node:path";
import { types } from "node:util";

import { invalidArgument, messageOf } from "../errors.js";
import { isDeletion } from "../event.js";
import type { Serializer } from "../serializer.js";
import type { Delivery } from "./delivery.js";

const REASON_BYTES_MAX = 1024;
const LIBRARY_PATH = /^node:|[\\/]node_modules[\\/]/;

/**
 * Processes one delivery. Returning acks it and throwing nacks it, unless the handler has settled it itself. If the
 * group keeps results, returned text or bytes of at most 4 KiB are the result, and other values dead-letter the job.
 */
export type Handler = (delivery: Delivery) => unknown;

/** Like a {@link Handler}, but also receives the event's decoded value. */
export type TypedHandler<Value> = (value: Value, delivery: Delivery) => unknown;

/**
 * Processes a non-empty batch. Returning acks, and throwing nacks, each delivery that it has not settled itself.
 *
 * If a batch fails after a redelivery, or in a group that allows only one delivery, the handler is called again with
 * each half, so that only an event that fails alone is dead-lettered.
 */
export type BatchHandler = (deliveries: Delivery[]) => unknown;

/** Options of `consumer.runBatch`. */
export interface BatchOptions {
    /** The maximum size of a batch: 1 to 10,000. Defaults to 100. */
    maxEvents?: number;
    /** How long a delivery waits for its batch to fill, in milliseconds. Defaults to 100. */
    maxWaitMs?: number;
}

/** Calling a generator function runs none of its code, so its events would be acked without being processed. */
export function checkHandler(handler: unknown): void {
    if (typeof handler !== "function" || types.isGeneratorFunction(handler)) {
        throw invalidArgument("handler must be a function, and not a generator");
    }
}

/** Returns a handler that decodes each event for `handler`, and parks those that cannot be decoded. */
export function decoding<Value>(
    serializer: Serializer<Value>,
    handler: TypedHandler<Value>,
    onDelete: Handler | undefined,
): Handler {
    checkHandler(handler);
    if (onDelete !== undefined) checkHandler(onDelete);
    if (typeof serializer?.deserialize !== "function") {
        throw invalidArgument("serializer has no deserialize method; pass one such as jsonSerializer()");
    }
    return (delivery) => {
        if (onDelete && isDeletion(delivery)) return onDelete(delivery);
        let value: Value;
        try {
            if (isDeletion(delivery)) {
                throw invalidArgument("the event is a key's deletion, which has no value; pass onDelete to runTyped");
            }
            value = delivery.decode(serializer);
        } catch (error) {
            delivery.park(messageOf(error));
            // The nack of a settled delivery has no effect, but the consumer logs and counts the error.
            throw error;
        }
        return handler(value, delivery);
    };
}

/** Returns the reason for a nack, such as `TypeError: card is missing (billing.js:12 in charge)`. */
export function describeFailure(thrown: unknown): string {
    if (!types.isNativeError(thrown) && !(thrown instanceof Error)) return messageOf(thrown);
    const type = thrown.name === "Error" ? thrown.constructor.name : thrown.name;
    // The message can have lines that look like frames.
    const frames = String(thrown.stack).replace(String(thrown.message), "");
    const calls = [...frames.matchAll(/^ +at (?:async )?(?:(.+?) \()?(.+?):(\d+):\d+\)?$/gm)];
    // A location in a library, such as a database driver, is the same for all its callers.
    const [, caller, file, line] = calls.find((call) => !LIBRARY_PATH.test(call[2] ?? "")) ?? calls[0] ?? [];
    const location = file ? ` (${basename(file)}:${line}${caller ? ` in ${caller}` : ""})` : "";
    const text = Buffer.from(thrown.message ? `${type}: ${thrown.message}` : type);
    // The node keeps 1,024 bytes, which must include the location. A cut character becomes one of 3 bytes.
    return text.toString("utf8", 0, REASON_BYTES_MAX - 2 - Buffer.byteLength(location)) + location;
}
