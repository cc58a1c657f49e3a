import { toBinary } from "@bufbuild/protobuf";

import type { Connection } from "./connection/connection.js";
import { type CallOptions, unary } from "./connection/requests.js";
import { checkOptions, invalidArgument, WeftError } from "./errors.js";
import { type Bytes, isDeletion, StoredEvent, TOMBSTONE } from "./event.js";
import * as pb from "./generated/weft/v1/events_pb.js";
import type { Closeable } from "./lifecycle.js";
import { Lock, type LockOptions } from "./lock.js";
import { Observer } from "./observer.js";
import type { PublishOptions, Receipt } from "./producer/types.js";
import type { Payload, SerializedValue } from "./serializer.js";
import { checkBytes, decodeEvent } from "./wire/events.js";

/** A key's value, or its deletion. Pass its `offset` to {@link KeyValueStore.compareAndSet}. */
export type KeyValueEntry = StoredEvent & {
    /** Whether the key was deleted. Only a watch returns such entries. */
    readonly deleted: boolean;
};

/** The attributes and the condition of a write. With `ttlSeconds`, the key expires unless it is written again. */
export type PutOptions = Omit<PublishOptions, "key" | "emptyKey" | "delayMs" | "deliverAtMs" | "replace">;

/** Options of {@link KeyValueStore.watch}. */
export interface WatchOptions {
    /** Ends the iteration without an error. */
    signal?: AbortSignal;
}

/**
 * A compacted topic as a key-value store. Each write takes effect once, even across a failover, and returns its offset.
 *
 * @example
 * const settings = client.keyValue("settings");
 * const offset = await settings.create("theme", "dark");
 * await settings.compareAndSet("theme", "light", offset);
 */
export class KeyValueStore {
    /** @internal */
    constructor(
        private readonly connection: Connection,
        private readonly topic: string,
        private readonly publish: (data: Payload, options: PublishOptions) => Promise<Receipt>,
        private readonly owner: Set<Closeable>,
    ) {}

    /** Returns the key's latest value, or undefined if it has none. The read is linearizable. */
    async get(key: Bytes, options: CallOptions = {}): Promise<KeyValueEntry | undefined> {
        this.connection.warnOfUnknown("call", options);
        return this.entryOf(await this.lookUp(key, options));
    }

    /** Sets the key's value. */
    async put(key: Bytes, value: Bytes | SerializedValue, options: PutOptions = {}): Promise<bigint> {
        const { offset } = await this.publish(value, { ...options, key: checkKey(key) });
        if (offset === undefined) throw new WeftError("INTERNAL", "the receipt of the write has no offset");
        return offset;
    }

    /** Sets the key's value if it has none. Rejects with `CONDITION_FAILED` otherwise. */
    create(key: Bytes, value: Bytes | SerializedValue, options: PutOptions = {}): Promise<bigint> {
        return this.put(key, value, { ...options, ifAbsent: true });
    }

    /** Sets the key's value if its latest write has `offset`. Rejects with `CONDITION_FAILED` otherwise. */
    async compareAndSet(
        key: Bytes,
        value: Bytes | SerializedValue,
        offset: bigint,
        options: PutOptions = {},
    ): Promise<bigint> {
        if (offset === undefined) throw invalidArgument("offset is undefined; use create for a key without a value");
        return this.put(key, value, { ...options, ifOffset: offset });
    }

    /** Deletes the key. */
    delete(key: Bytes, options: Omit<PutOptions, "type"> = {}): Promise<bigint> {
        return this.put(key, "", { ...options, type: TOMBSTONE });
    }

    /**
     * Yields the key's value, if any, and then each change. Without a key, yields every retained and later write. A
     * watch that has fallen so far behind that it would miss a deletion fails with `OFFSET_TRIMMED`: discard what it
     * has yielded, and watch again.
     */
    async *watch(key?: Bytes, options: WatchOptions = {}): AsyncGenerator<KeyValueEntry, void> {
        this.connection.warnOfUnknown("watch", options);
        const { signal } = options;
        const { connection, topic, owner } = this;
        if (key === undefined) {
            const observer = new Observer(connection, topic, { start: "earliest", signal }, owner, 0, {});
            for await (const event of observer) yield toEntry(event);
            return;
        }

        const watchedKey = Buffer.from(checkKey(key));
        let found;
        try {
            found = await this.lookUp(watchedKey, { signal });
        } catch (error) {
            if (signal?.aborted) return;
            throw error;
        }
        const watch = { key: watchedKey };
        const start = { offsets: { [found.partition]: found.endOffset, ...found.endOffsets } };
        const observer = new Observer(connection, topic, { start, signal }, owner, found.topicId, watch);
        try {
            const current = this.entryOf(found);
            if (current) yield current;
            for await (const event of observer) {
                if (event.key.equals(watchedKey)) yield toEntry(event);
            }
        } finally {
            await observer.close();
        }
    }

    /**
     * Waits until the key has no value, and locks it.
     *
     * @example
     * const lock = await client.keyValue("locks").lock("leader");
     * await lead(lock.token, lock.signal).finally(() => lock.release());
     */
    async lock(key: Bytes, options: LockOptions = {}): Promise<Lock> {
        const lock = this.newLock(key, options);
        await lock.acquire(true, options);
        return lock;
    }

    /** Like {@link lock}, but returns undefined if the key has a value. `timeoutMs` defaults to the client's. */
    async tryLock(key: Bytes, options: LockOptions = {}): Promise<Lock | undefined> {
        const lock = this.newLock(key, options);
        const { signal, timeoutMs = this.connection.settings.timeoutMs } = options;
        return (await lock.acquire(false, { signal, timeoutMs })) ? lock : undefined;
    }

    private newLock(given: Bytes, options: LockOptions): Lock {
        checkOptions(options);
        this.connection.warnOfUnknown("lock", options);
        const key = Buffer.from(checkKey(given));
        return new Lock(
            this.connection,
            {
                name: `${JSON.stringify(key.toString())} in topic ${this.topic}`,
                lookUp: (limits, waitMs) => this.lookUp(key, limits, waitMs),
                put: (value, attributes) => this.put(key, value, attributes),
                delete: (ifOffset) => this.delete(key, { ifOffset }),
            },
            options,
        );
    }

    private lookUp(key: Bytes, options: CallOptions, waitAbsentMs = 0): Promise<pb.GetKeyResponse> {
        const { namespace } = this.connection.settings;
        const request = { topic: this.topic, namespace, key: Buffer.from(checkKey(key)), waitAbsentMs };
        return unary(this.connection, pb.Events.method.getKey, request, { ...options, idempotent: true });
    }

    private entryOf({ latest }: pb.GetKeyResponse): KeyValueEntry | undefined {
        if (!latest?.event) return undefined;
        const event = decodeEvent(toBinary(pb.EventSchema, latest.event), new StoredEvent());
        event.topic = this.topic;
        event.partition = latest.partition;
        event.offset = latest.offset;
        return toEntry(event);
    }
}

function toEntry(event: StoredEvent): KeyValueEntry {
    return Object.assign(event, { deleted: isDeletion(event) });
}

function checkKey(key: Bytes): Bytes {
    if (checkBytes("key", key).length === 0) throw invalidArgument("key is empty; use at least one byte");
    return key;
}
