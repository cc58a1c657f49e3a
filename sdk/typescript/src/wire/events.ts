// Encodes and decodes `weft.v1.Event`. The tests compare both directions with the generated code.

import { isUint8Array } from "node:util/types";

import { checkInteger, invalidArgument } from "../errors.js";
import type { Bytes, EventOptions, RawHeader, StoredEvent, WeftEvent } from "../event.js";
import { type Payload, SerializedValue } from "../serializer.js";
import { type OpenTelemetryApi, withActiveContext } from "../tracing.js";
import { fieldSize, WireReader, WireWriter } from "./primitives.js";

/** The tag of `Event.key`, and of the repeated field in `DeliveryFrame` and `ObservedFrame`. */
const FIRST_FIELD_TAG = 0x0a;
const TIME_MS_MAX = Number.MAX_SAFE_INTEGER;

const writer = new WireWriter();

export function checkBytes(name: string, value: Bytes): Bytes {
    if (typeof value === "string" || isUint8Array(value)) return value;
    throw invalidArgument(`${name} must be a string or a Uint8Array; convert other values, as with JSON.stringify`);
}

function checkString(name: string, value: string): string {
    if (typeof value === "string") return value;
    throw invalidArgument(`${name} must be a string, not ${typeof value}`);
}

/** The event's due time as Unix time in milliseconds, or 0 if it has no delay. */
export function dueTimeMs(options: EventOptions): number {
    const deliverAtMs = checkInteger("deliverAtMs", options.deliverAtMs ?? 0, 0, TIME_MS_MAX);
    const delayMs = checkInteger("delayMs", options.delayMs ?? 0, 0, 2 ** 48);
    if (deliverAtMs) return deliverAtMs;
    // Only an event with a delivery time replaces others.
    return delayMs || options.replace ? Date.now() + delayMs : 0;
}

function headersOf(options: EventOptions, tracing: OpenTelemetryApi | undefined): EventOptions["headers"] {
    const { headers, traceparent } = options;
    if (headers && (typeof headers !== "object" || Symbol.iterator in headers)) {
        throw invalidArgument("headers must be a plain object; convert a Map or Headers with Object.fromEntries");
    }
    let own = traceparent ? { ...headers, traceparent } : headers;
    if (options.replace) own = { ...own, "weft-replace": "true" };
    return tracing ? withActiveContext(tracing, own, options.rawHeaders) : own;
}

/** Encodes an event into a new buffer. Its key, if any, is the first field. */
export function encodeEvent(
    data: Payload,
    options: EventOptions,
    deliverAtMs: number,
    tracing?: OpenTelemetryApi,
): Buffer {
    if (data instanceof SerializedValue) {
        const typed = { ...options, contentType: options.contentType ?? data.contentType };
        return encodeEvent(checkBytes("the serializer's result", data.data), typed, deliverAtMs, tracing);
    }
    const headers = headersOf(options, tracing);
    writer.reset();
    if (options.key != null && checkBytes("key", options.key).length > 0) writer.bytes(1, options.key);
    if (data !== null && checkBytes("data", data).length > 0) writer.bytes(2, data);
    if (options.id) writer.bytes(3, checkString("id", options.id));
    if (options.source) writer.bytes(4, checkString("source", options.source));
    if (options.type) writer.bytes(5, checkString("type", options.type));
    if (options.subject) writer.bytes(6, checkString("subject", options.subject));
    if (options.contentType) writer.bytes(7, checkString("contentType", options.contentType));
    if (options.timeMs) writer.integer(8, checkInteger("timeMs", options.timeMs, -TIME_MS_MAX, TIME_MS_MAX));
    if (headers) {
        for (const [name, value] of Object.entries(headers)) writeHeader(9, name, checkString(`header ${name}`, value));
    }
    if (options.ttlSeconds) writer.integer(60, checkInteger("ttlSeconds", options.ttlSeconds, 0, 2 ** 32 - 1));
    if (deliverAtMs) writer.integer(61, deliverAtMs);
    if (options.emptyKey) writer.integer(130, 1);
    if (data === null) writer.integer(131, 1);
    for (const { name, value } of options.rawHeaders ?? []) {
        const checked = value === null ? null : checkBytes(`raw header ${name}`, value);
        writeHeader(132, checkString("the name of a raw header", name), checked);
    }
    return writer.take();
}

function writeHeader(field: number, name: string, value: Bytes | null): void {
    const valueSize = value === null ? 0 : fieldSize(Buffer.byteLength(value));
    writer.begin(field, fieldSize(Buffer.byteLength(name)) + valueSize);
    writer.bytes(1, name);
    if (value !== null) writer.bytes(2, value);
}

/** Returns the key of an event from {@link encodeEvent}, or undefined if it has none. */
export function encodedKey(encoded: Buffer): Buffer | undefined {
    if (encoded[0] !== FIRST_FIELD_TAG) return undefined;
    const reader = new WireReader(encoded);
    reader.position = 1;
    return reader.bytes();
}

/** Returns whether an event from {@link encodeEvent} has an ID, which follows its key and its data. */
export function hasEncodedId(encoded: Buffer): boolean {
    const reader = new WireReader(encoded);
    while (reader.position < encoded.length) {
        const tag = reader.varint();
        if (tag >>> 3 >= 3) return tag >>> 3 === 3;
        reader.skip(tag);
    }
    return false;
}

/** Reads the fields of an `Event` up to position `end`. Its key and data are views of the reader's buffer. */
export function readEvent<Target extends WeftEvent>(reader: WireReader, end: number, event: Target): Target {
    while (reader.position < end) {
        const tag = reader.varint();
        const field = tag >>> 3;
        if (field === 1) event.key = reader.bytes();
        else if (field === 2) event.data = reader.bytes();
        else if (field === 8) event.timeMs = reader.int64();
        else if (field === 3) event.id = reader.string();
        else if (field === 4) event.source = reader.string();
        else if (field === 5) event.type = reader.string();
        else if (field === 6) event.subject = reader.string();
        else if (field === 7) event.contentType = reader.string();
        else if (field === 9) setHeader(event.headers, readHeader(reader));
        else if (field === 60) event.ttlSeconds = reader.varint();
        else if (field === 61) event.deliverAtMs = reader.int64();
        else if (field === 130) event.emptyKey = reader.varint() !== 0;
        else if (field === 131) event.nullData = reader.varint() !== 0;
        else if (field === 132) event.rawHeaders.push(readHeader(reader));
        else reader.skip(tag);
    }
    return event;
}

export function decodeEvent<Target extends WeftEvent>(encoded: Uint8Array, event: Target): Target {
    const buffer = Buffer.from(encoded.buffer, encoded.byteOffset, encoded.length);
    return readEvent(new WireReader(buffer), buffer.length, event);
}

function readHeader(reader: WireReader): RawHeader {
    const header: RawHeader = { name: "", value: null };
    for (const end = reader.fieldEnd(); reader.position < end;) {
        const tag = reader.varint();
        if (tag >>> 3 === 1) header.name = reader.string();
        else if (tag >>> 3 === 2) header.value = reader.bytes();
        else reader.skip(tag);
    }
    return header;
}

function setHeader(headers: Record<string, string>, header: RawHeader): void {
    const value = header.value?.toString() ?? "";
    if (header.name !== "__proto__") headers[header.name] = value;
    else Object.defineProperty(headers, header.name, { value, enumerable: true, writable: true, configurable: true });
}

/** Reads a length-delimited `weft.v1.StoredEvent`. */
export function readStoredEvent(reader: WireReader, event: StoredEvent): StoredEvent {
    for (const end = reader.fieldEnd(); reader.position < end;) {
        const tag = reader.varint();
        if (tag >>> 3 === 1) event.partition = reader.varint();
        else if (tag >>> 3 === 2) event.offset = reader.uint64();
        else if (tag >>> 3 === 3) readEvent(reader, reader.fieldEnd(), event);
        else reader.skip(tag);
    }
    return event;
}

/**
 * If `response` consists of the field `frameField`, calls `readItem` at each item of that frame and returns true.
 */
export function readFrameItems(response: Buffer, frameField: number, readItem: (reader: WireReader) => void): boolean {
    if (response[0] !== ((frameField << 3) | 2)) return false;
    const reader = new WireReader(response);
    reader.position = 1;
    for (const end = reader.fieldEnd(); reader.position < end;) {
        const tag = reader.varint();
        if (tag === FIRST_FIELD_TAG) readItem(reader);
        else reader.skip(tag);
    }
    return true;
}
