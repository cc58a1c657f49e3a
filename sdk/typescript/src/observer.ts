import { fromBinary } from "@bufbuild/protobuf";

import { Deferred, ignore, onAbort } from "./async.js";
import type { Connection } from "./connection/connection.js";
import type { NodeCall, NodeChannel } from "./connection/node.js";
import { encode, keepStreaming } from "./connection/requests.js";
import { STREAM_HEARTBEAT_MS } from "./connection/stream-monitor.js";
import { pollUntil, type ReceiveOptions, type WaitOptions, withDeadline } from "./deadline.js";
import {
    checkInteger,
    checkName,
    checkOptions,
    choose,
    closedError,
    invalidArgument,
    type WeftError,
} from "./errors.js";
import { StoredEvent } from "./event.js";
import * as pb from "./generated/weft/v1/events_pb.js";
import type { Closeable } from "./lifecycle.js";
import { Queue } from "./queue.js";
import { readFrameItems, readStoredEvent } from "./wire/events.js";

const EVENTS_FIELD = 7;

/**
 * Where an observer starts: at the first retained event, at the end, at a time, at the last events of each partition,
 * or at the given offset of each listed partition. Partitions that `offsets` does not list are not read.
 */
export type ObserveStart = "earliest" | "now" | Date | { last: number } | { offsets: Readonly<Record<number, bigint>> };

/** Options of `client.observe`. */
export interface ObserveOptions {
    /** Defaults to `now`. */
    start?: ObserveStart;
    /** Ends after the events that existed when the stream opened. A failover moves that end forward. */
    untilEnd?: boolean;
    /** Reads only this partition. */
    partition?: number;
    /** Reads only matching events, such as `type = order.placed`. */
    filter?: string;
    /** A name under which the observer is listed. */
    name?: string;
    /** Ends the iteration without an error. */
    signal?: AbortSignal;
}

type StartFields = Pick<pb.SubscribeOpen, "start"> &
    Partial<Pick<pb.SubscribeOpen, "partition" | "offset" | "offsets" | "timeMs">>;

/**
 * Reads a topic without a group, as fast as the application iterates. It resumes after a failover without gaps or
 * repeats.
 *
 * @example
 * for await (const event of client.observe("orders", { start: "earliest" })) console.log(event.offset, event.text());
 */
export class Observer implements AsyncIterable<StoredEvent> {
    private readonly stopping = new AbortController();
    private readonly opened = new Deferred();
    private readonly received = new Queue<StoredEvent>();
    private readonly start: StartFields;
    private readonly running: Promise<void>;
    /** The offset at which each partition resumes; empty until the first stream is open. */
    private readonly nextOffsets = new Map<number, bigint>();
    private call: NodeCall | undefined;
    /** Wakes the callers that wait for an event. */
    private readonly receivers = new Set<() => void>();
    private hasEnded = false;
    private failure: WeftError | undefined;
    private removeAbortListener: () => void = ignore;

    /** @internal */
    constructor(
        private readonly connection: Connection,
        private readonly topic: string,
        private readonly options: ObserveOptions,
        private readonly owner: Set<Closeable>,
        private topicId = 0,
        /** Set for a watch, which must not miss a deletion. */
        private watch?: Partial<Pick<pb.Watch, "deletionsFrom" | "key">>,
    ) {
        checkName("topic", topic);
        checkOptions(options);
        this.start = { ...startFields(options.start ?? "now"), partition: options.partition };
        owner.add(this);
        this.running = this.run();
        this.removeAbortListener = onAbort(options.signal, () => void this.close());
    }

    /** Resolves when the start position is fixed, so that the observer receives every event published afterwards. */
    ready(options: WaitOptions = {}): Promise<void> {
        return withDeadline("opening the observer", options, () => this.opened.promise);
    }

    /** Returns the next event, or undefined after `timeoutMs`. Rejects if the observer has ended. */
    async receive(options: ReceiveOptions = {}): Promise<StoredEvent | undefined> {
        const result = await pollUntil(options, () => this.poll(), this.receivers);
        if (result?.done) throw closedError("observer");
        return result?.value;
    }

    /** Leaving the loop closes the observer. */
    [Symbol.asyncIterator](): AsyncIterator<StoredEvent, undefined> {
        return {
            next: () => this.next(),
            return: async () => {
                await this.close();
                return { done: true, value: undefined };
            },
        };
    }

    /** Ends the stream and the iteration. */
    close(): Promise<void> {
        this.received.drain();
        this.stop();
        return this.running;
    }

    /** Closes the observer at the end of an `await using` block. */
    [Symbol.asyncDispose](): Promise<void> {
        return this.close();
    }

    private async next(): Promise<IteratorResult<StoredEvent, undefined>> {
        return this.poll() ?? (await pollUntil({}, () => this.poll(), this.receivers))!;
    }

    private poll(): IteratorResult<StoredEvent, undefined> | undefined {
        const event = this.received.shift();
        if (event) {
            this.connection.settings.metrics?.onConsumed(this.topic);
            return { done: false, value: event };
        }
        if (this.failure) throw this.failure;
        if (this.hasEnded) return { done: true, value: undefined };
        this.call?.resume();
        return undefined;
    }

    private stop(): void {
        this.stopping.abort();
        this.call?.cancel();
    }

    private wake(): void {
        for (const wake of this.receivers) wake();
    }

    private async run(): Promise<void> {
        this.failure = await keepStreaming(this.connection, {
            description: `observer of topic ${this.topic}`,
            stop: this.stopping.signal,
            open: (node, onOpened) => this.openStream(node, onOpened),
            onLost: ignore,
            awaitsCredentials: () => this.topicId !== 0,
        });
        this.hasEnded = true;
        this.opened.reject(this.failure ?? closedError("observer"));
        this.owner.delete(this);
        this.removeAbortListener();
        this.wake();
    }

    private openStream(node: NodeChannel, onOpened: () => void): NodeCall {
        const { untilEnd, filter, name } = this.options;
        const { topic, topicId } = this;
        const { namespace, ignoreRedirects: ignoresRedirect } = this.connection.settings;
        const resumed = { start: pb.StartAt.OFFSET, offsets: Object.fromEntries(this.nextOffsets) };
        const start = this.nextOffsets.size > 0 ? resumed : this.start;
        const isWholeTopic = !untilEnd && !this.start.offsets && this.start.partition === undefined;
        const state = { topicId, watch: this.watch, allPartitions: start.offsets && isWholeTopic, ignoresRedirect };
        const heartbeatMs = STREAM_HEARTBEAT_MS;
        const value = { topic, namespace, untilEnd, filter, name, plain: true, heartbeatMs, ...start, ...state };
        const open = encode(pb.SubscribeRequestSchema, { frame: { case: "open", value } });
        const call = node.start(pb.Events.method.subscribe, open, (message) => {
            const hasEvents = readFrameItems(message, EVENTS_FIELD, (reader) => {
                const event = readStoredEvent(reader, new StoredEvent());
                event.topic = topic;
                this.nextOffsets.set(event.partition, event.offset + 1n);
                this.received.push(event);
            });
            if (hasEvents) {
                call.pause();
                return this.wake();
            }
            const { frame } = fromBinary(pb.SubscribeResponseSchema, message);
            if (frame.case === "end") this.stop();
            if (frame.case !== "opened") return;
            onOpened();
            frame.value.warnings.forEach(this.connection.warnOnce);
            this.topicId = frame.value.topic?.id ?? 0;
            if (this.watch && !this.watch.deletionsFrom) this.watch = frame.value.watch ?? {};
            for (const [partition, offset] of Object.entries(frame.value.offsets)) {
                this.nextOffsets.set(Number(partition), offset);
            }
            this.opened.resolve();
            if (this.received.length > 0) call.pause();
        });
        return (this.call = call);
    }
}

function startFields(start: ObserveStart): StartFields {
    if (typeof start !== "object") {
        return { start: choose("start", start, { earliest: pb.StartAt.EARLIEST, now: pb.StartAt.NOW }) };
    }
    if (start instanceof Date) {
        return { start: pb.StartAt.TIME, timeMs: BigInt(checkInteger("start", start.getTime(), 0, 2 ** 53)) };
    }
    if ("last" in start) return { start: pb.StartAt.LAST, offset: BigInt(checkInteger("start.last", start.last, 0)) };
    if (Object.keys(start.offsets ?? {}).length === 0) {
        throw invalidArgument("start.offsets is empty; list at least one partition, as in { offsets: { 0: 17n } }");
    }
    return { start: pb.StartAt.OFFSET, offsets: { ...start.offsets } };
}
