import { deserialize, type Serializer } from "./serializer.js";

/** Bytes, or a string that is encoded as UTF-8. */
export type Bytes = string | Uint8Array;

/** A header that keeps its position, may repeat a name, and has a binary or null value. */
export interface RawHeader<Value = Buffer> {
    name: string;
    value: Value | null;
}

/** The attributes of an event to send. */
export interface EventOptions {
    /** Selects the partition. Events with the same key are delivered in order. */
    key?: Bytes;
    /** With `source`, identifies the event on a topic that deduplicates. */
    id?: string;
    source?: string;
    type?: string;
    subject?: string;
    /** The media type of the data, such as `application/json`. */
    contentType?: string;
    /** When the event occurred, as Unix time in milliseconds. Defaults to when the node receives it. */
    timeMs?: number;
    headers?: Readonly<Record<string, string>>;
    rawHeaders?: readonly RawHeader<Bytes>[];
    /** Marks the key as zero-length rather than missing, a distinction that Kafka clients make. */
    emptyKey?: boolean;
    /** Consumer groups skip the event this many seconds after it is stored. A compacted topic deletes its key. */
    ttlSeconds?: number;
    /** Delays the event by this many milliseconds. Its receipt has a ticket instead of an offset. */
    delayMs?: number;
    /** Delays the event until this Unix time in milliseconds. Overrides `delayMs`. */
    deliverAtMs?: number;
    /** Replaces the waiting delayed events with the same `key`, `source` and `id`. The topic must deduplicate. */
    replace?: boolean;
    /** W3C trace context, sent as the `traceparent` header. */
    traceparent?: string;
}

const EMPTY = Buffer.alloc(0);

/** A received event. Attributes that were not set are empty. */
export class WeftEvent {
    key: Buffer = EMPTY;
    data: Buffer = EMPTY;
    id = "";
    source = "";
    type = "";
    subject = "";
    contentType = "";
    /** When the event occurred, as Unix time in milliseconds. */
    timeMs = 0;
    headers: Record<string, string> = {};
    rawHeaders: RawHeader[] = [];
    /** Whether the key is zero-length rather than missing. */
    emptyKey = false;
    /** Whether the data was published as `null`. */
    nullData = false;
    ttlSeconds = 0;
    deliverAtMs = 0;

    /** The W3C trace context of the publisher, if it sent one. */
    get traceparent(): string | undefined {
        return this.headers.traceparent;
    }

    /** Decodes the data as UTF-8. */
    text(): string {
        return this.data.toString();
    }

    /** Parses the data as JSON. The type is not validated. */
    json<T = unknown>(): T {
        return JSON.parse(this.text()) as T;
    }

    /** Decodes the data with a serializer. Throws `INVALID_ARGUMENT` if the serializer fails. */
    decode<Value>(serializer: Serializer<Value>): Value {
        return deserialize(serializer, this.data);
    }
}

/** An event with its position in a topic. */
export class StoredEvent extends WeftEvent {
    topic = "";
    partition = 0;
    offset = 0n;
}

/** The type of an event that deletes its key. */
export const TOMBSTONE = "weft.tombstone";

export function isDeletion(event: WeftEvent): boolean {
    return event.type === TOMBSTONE && event.data.length === 0;
}
