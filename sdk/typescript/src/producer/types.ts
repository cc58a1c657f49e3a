import type { EventOptions } from "../event.js";

/**
 * When a publish returns: when the partition's leader has the event in memory (`accepted`), when a majority has
 * fsynced it (`committed`), or when consumer groups have finished processing it (`handled`).
 */
export type AckLevel = "accepted" | "committed" | "handled";

/** How batches are compressed on their way to the node, which then also stores them compressed. */
export type Compression = "none" | "gzip";

/** The acknowledgement that a publish waits for. */
export interface AckOptions {
    /** Defaults to `committed`. */
    ack?: AckLevel;
    /** With `handled`, the groups to wait for. Defaults to all groups of the topic. */
    groups?: readonly string[];
    /** With `handled`, how long to wait for the groups, in milliseconds. Defaults to 30,000. */
    handledTimeoutMs?: number;
}

/** Options of `client.producer`. */
export interface ProducerOptions extends AckOptions {
    /** A stable identity. Opening a producer fences the previous one with that name. */
    name?: string;
    /** How long to gather events while their partition has a batch in flight, in milliseconds. Defaults to 20. */
    lingerMs?: number;
    /**
     * Unacknowledged bytes at which `push` and `ready` wait. Defaults to 32 MiB. If the application does not wait,
     * publishing fails with `OVERLOADED` at eight times this size.
     */
    bufferBytes?: number;
    /** How long a partition is retried without success, in milliseconds. Defaults to 120,000. */
    timeoutMs?: number;
    /** Defaults to the client's `compression`. Size limits apply before compression. */
    compression?: Compression;
    /** Stops opening the producer. It has no effect afterwards. */
    signal?: AbortSignal;
}

/** The attributes of an event, and the condition for storing it. Conditions require a compacted topic. */
export interface PublishOptions extends EventOptions {
    /** Fails with `CONDITION_FAILED` unless the key's latest event has this offset. */
    ifOffset?: bigint;
    /** Fails with `CONDITION_FAILED` if the key has a value. */
    ifAbsent?: boolean;
    /** Stops waiting for the receipt. An event that is already buffered is still published. */
    signal?: AbortSignal;
    /** Rejects with `DEADLINE` after this many milliseconds. The event may still be published. */
    timeoutMs?: number;
}

/** What one consumer group did with an event. */
export interface HandledOutcome {
    group: string;
    outcome: "ACKED" | "PARKED" | "EXPIRED" | "DELETED" | "UNSPECIFIED";
    /** The result that the consumer attached to its ack. */
    result: Buffer;
    /** Why the event was parked, or why the result was omitted. */
    reason: string;
}

/** A publish acknowledgement. */
export interface Receipt {
    partition: number;
    /** Undefined for a delayed event, and with `accepted`. */
    offset: bigint | undefined;
    /** The ID of a delayed event. */
    ticket: bigint | undefined;
    /** The level reached. A `handled` publish reports `committed` if the groups timed out. */
    ack: AckLevel;
    /** Whether the event was already stored, by a retry or under the same ID. */
    duplicate: boolean;
    /** With `handled`, the outcome in each group. */
    handled: readonly HandledOutcome[];
}
