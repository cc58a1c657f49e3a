import { ignore, waitAtMost } from "../async.js";
import type { Connection } from "../connection/connection.js";
import { isCompressed } from "../connection/options.js";
import { type WaitOptions, withDeadline } from "../deadline.js";
import { checkInteger, checkName, choose, closedError, invalidArgument, type WeftError } from "../errors.js";
import { Ack } from "../generated/weft/v1/events_pb.js";
import { type CloseOptions, closeTimeoutMs } from "../lifecycle.js";
import type { Payload } from "../serializer.js";
import { dueTimeMs, encodeEvent } from "../wire/events.js";
import type { PendingEvent } from "./batch.js";
import { BufferedEvent, ProducerBuffer } from "./buffer.js";
import type { ProducerSession, SessionSettings } from "./session.js";
import type { SessionPool } from "./session-pool.js";
import type { ProducerOptions, PublishOptions, Receipt } from "./types.js";

const ACK_LEVELS = { accepted: Ack.ACCEPTED, committed: Ack.COMMITTED, handled: Ack.HANDLED };

/** What a producer tells its client. */
export interface ProducerHooks {
    /** The producer has no session and no events. */
    onIdle?(): void;
    onClosed?(): void;
}

/**
 * Publishes to one topic. It batches events, keeps each key's order, and retries without creating duplicates.
 *
 * A client's unnamed producers with equal topic and settings share one stream, unless they use `ack: "handled"`. Each
 * still has its own buffer, and is flushed and closed alone.
 *
 * @example
 * const producer = await client.producer("orders");
 * for (const order of orders) await producer.push(JSON.stringify(order), { key: order.customer });
 * await producer.close();
 */
export class Producer {
    private readonly connection: Connection;
    private readonly settings: SessionSettings;
    private readonly buffer: ProducerBuffer;
    private session: ProducerSession | undefined;
    private closing: Promise<void> | undefined;
    private pushFailure: WeftError | undefined;
    private readonly onPushFailed = (error: WeftError) => void (this.pushFailure ??= error);

    /** @internal */
    constructor(
        private readonly sessions: SessionPool,
        topic: string,
        options: ProducerOptions,
        private readonly hooks: ProducerHooks,
    ) {
        const connection = (this.connection = sessions.connection);
        this.settings = {
            topic: checkName("topic", topic),
            name: options.name ?? "",
            ack: choose("ack", options.ack ?? "committed", ACK_LEVELS),
            groups: [options.groups ?? []].flat(),
            handledTimeoutMs: checkInteger("handledTimeoutMs", options.handledTimeoutMs ?? 0, 0, 3_600_000),
            lingerMs: checkInteger("lingerMs", options.lingerMs ?? 20, 0),
            timeoutMs: checkInteger("timeoutMs", options.timeoutMs ?? 120_000, 1),
            compresses: options.compression ? isCompressed(options.compression) : connection.settings.compresses,
        };
        this.buffer = new ProducerBuffer(checkInteger("bufferBytes", options.bufferBytes ?? 32 * 1024 * 1024, 1));
    }

    /**
     * Publishes an event and resolves with its receipt. Events are stored in the order of the calls, whether or not
     * you await each one. The data is copied before this method returns.
     *
     * Rejects with `OUTCOME_UNKNOWN` if the producer gave up on an event that may be stored.
     */
    publish(data: Payload, options: PublishOptions = {}): Promise<Receipt> {
        this.connection.warnOfUnknown("producer.publish", options);
        return this.submit(data, options);
    }

    /** @internal */
    submit(data: Payload, options: PublishOptions): Promise<Receipt> {
        const receipt = () => new Promise<Receipt>((resolve, reject) => this.enqueue(data, options, resolve, reject));
        return withDeadline("publishing", options, receipt);
    }

    /** Buffers an event, and waits only while the buffer is full. `flush` and `close` report its failure. */
    async push(data: Payload, options: PublishOptions = {}): Promise<void> {
        this.connection.warnOfUnknown("producer.publish", options);
        await withDeadline("waiting for buffer capacity", options, () => {
            this.enqueue(data, options, ignore, this.onPushFailed);
            return this.buffer.ready();
        });
    }

    /** Resolves when the buffer has capacity. Await it between calls of `publish` whose receipts you await later. */
    ready(options: WaitOptions = {}): Promise<void> {
        this.connection.warnOfUnknown("call", options);
        return withDeadline("waiting for buffer capacity", options, () => this.buffer.ready());
    }

    /** Waits for all events published so far. Rejects with the first failure of `push` since the last flush. */
    async flush(options: WaitOptions = {}): Promise<void> {
        this.connection.warnOfUnknown("call", options);
        await withDeadline("flushing", options, () => this.buffer.flushed());
        const failure = this.pushFailure;
        this.pushFailure = undefined;
        if (failure) throw failure;
    }

    /** Flushes and closes the producer. Events that have no receipt when the timeout expires fail. */
    async close(options: CloseOptions = {}): Promise<void> {
        this.connection.warnOfUnknown("close", options);
        await (this.closing ??= this.shutDown(closeTimeoutMs(options)));
        await this.flush();
    }

    /** Closes the producer at the end of an `await using` block. */
    [Symbol.asyncDispose](): Promise<void> {
        return this.close();
    }

    /** @internal */
    open(): Promise<void> {
        return this.currentSession().opened.promise;
    }

    private async shutDown(timeoutMs: number): Promise<void> {
        await waitAtMost(timeoutMs, this.buffer.flushed());
        this.session?.leave(this.buffer);
        this.hooks.onClosed?.();
    }

    private enqueue(
        data: Payload,
        options: PublishOptions,
        resolve: (receipt: Receipt) => void,
        reject: (error: WeftError) => void,
    ): void {
        options.signal?.throwIfAborted();
        const deliverAtMs = dueTimeMs(options);
        const encoded = encodeEvent(data, options, deliverAtMs, this.connection.settings.openTelemetry);
        const condition = conditionOf(options);
        const session = this.currentSession();
        session.add(new BufferedEvent(this.buffer, encoded, deliverAtMs, condition, resolve, this.counted(reject)));
    }

    /** Counts the failure of an event. The session counts successes, once per batch. */
    private counted(reject: (error: WeftError) => void): (error: WeftError) => void {
        const { metrics } = this.connection.settings;
        if (!metrics) return reject;
        return (error) => {
            metrics.onSent(this.settings.topic, 1, error);
            reject(error);
        };
    }

    private currentSession(): ProducerSession {
        if (this.connection.failure) throw this.connection.failure;
        if (this.closing) throw closedError("producer");
        const previous = this.session;
        if (previous && !previous.endReason) return previous;
        if (this.settings.name && previous?.endReason?.code === "PRODUCER_FENCED") throw previous.endReason;

        const session = (this.session = this.sessions.acquire(this.settings, previous));
        session.join(this.buffer);
        // A session can outlive any number of producers, so only those that need it leave a callback there.
        if (this.hooks.onIdle) {
            void session.finished.promise.then(() => {
                if (this.session === session) this.hooks.onIdle?.();
            });
        }
        return session;
    }
}

function conditionOf({ ifOffset, ifAbsent }: PublishOptions): PendingEvent["condition"] {
    if (ifOffset === undefined) return ifAbsent ? { expected: { case: "absent", value: true } } : undefined;
    if (ifAbsent) throw invalidArgument("ifOffset and ifAbsent contradict each other; set only one");
    if (typeof ifOffset !== "bigint" || BigInt.asUintN(64, ifOffset) !== ifOffset) {
        throw invalidArgument("ifOffset must be a non-negative bigint, such as the offset of an entry");
    }
    return { expected: { case: "offset", value: ifOffset } };
}
