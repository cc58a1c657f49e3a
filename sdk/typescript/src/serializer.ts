import { create, type DescMessage, fromBinary, type MessageShape, toBinary } from "@bufbuild/protobuf";

import { messageOf, WeftError } from "./errors.js";
import type { Bytes } from "./event.js";

/** Converts between values and the data of events. Either method may throw. */
export interface Serializer<Value> {
    /** The media type of the data, such as `application/json`. */
    readonly contentType: string;
    serialize(value: Value): Bytes;
    deserialize(data: Buffer): Value;
}

/** The result of {@link serialize}. Pass it in place of an event's data. */
export class SerializedValue {
    readonly data: Bytes;
    readonly contentType: string;

    /** @internal */
    constructor(data: Bytes, contentType: string) {
        this.data = data;
        this.contentType = contentType;
    }
}

/** The data of an event to send. */
export type Payload = Bytes | SerializedValue | null;

/**
 * Returns a serializer for JSON. `validate` checks each parsed value and throws if it is invalid, as the `parse`
 * function of a schema library does. Without it, the type is not checked.
 */
export function jsonSerializer<Value = unknown>(validate?: (parsed: unknown) => Value): Serializer<Value> {
    const decoder = new TextDecoder("utf-8", { fatal: true });
    return {
        contentType: "application/json",
        serialize(value) {
            const text: string | undefined = JSON.stringify(value);
            if (text === undefined) throw new TypeError(`${typeof value} has no JSON form`);
            return text;
        },
        deserialize(data) {
            const parsed: unknown = JSON.parse(decoder.decode(data));
            return validate ? validate(parsed) : (parsed as Value);
        },
    };
}

/** Returns a serializer for a message that `protoc-gen-es` has generated, such as `OrderSchema`. */
export function protobufSerializer<Schema extends DescMessage>(schema: Schema): Serializer<MessageShape<Schema>> {
    return {
        contentType: "application/protobuf",
        serialize: (value) => toBinary(schema, create(schema, value)),
        deserialize: (data) => fromBinary(schema, data),
    };
}

/**
 * Serializes a value as the data and content type of an event. Throws `INVALID_ARGUMENT` if the serializer fails.
 *
 * @example
 * await client.publish("orders", serialize(jsonSerializer<Order>(), order), { key: order.customer });
 */
export function serialize<Value>(serializer: Serializer<Value>, value: Value): SerializedValue {
    try {
        return new SerializedValue(serializer.serialize(value), serializer.contentType);
    } catch (cause) {
        throw new WeftError("INVALID_ARGUMENT", `the value cannot be serialized: ${messageOf(cause)}`, { cause });
    }
}

export function deserialize<Value>(serializer: Serializer<Value>, data: Buffer): Value {
    try {
        return serializer.deserialize(data);
    } catch (cause) {
        const message = `the event is not valid ${serializer.contentType}: ${messageOf(cause)}`;
        throw new WeftError("INVALID_ARGUMENT", message, { cause });
    }
}
