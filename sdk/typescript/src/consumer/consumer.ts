import { inspect, types } from "node:util";

import { Deferred, ignore, onAbort, waitAtMost } from "../async.js";
import type { Connection } from "../connection/connection.js";
import { checkInteger, checkName, checkOptions, choose, invalidArgument, messageOf, type WeftError } from "../errors.js";
import { StartAt } from "../generated/weft/v1/events_pb.js";
import { type Closeable, type CloseOptions, closeTimeoutMs } from "../lifecycle.js";
import { runInTrace } from "../tracing.js";
import type { Delivery, HeldDelivery } from "./delivery.js";
import { Inbox } from "./inbox.js";
import { type DeliverySink, Subscription, type SubscriptionSettings } from "./subscription.js";

const PREFETCH_MAX = 10_000;
/** Handlers that never wait for I/O would starve acks and extensions, so the event loop runs at least this often. */
const TIME_SLICE_MS = 10;

/** Options of `client.consume`. */
export interface ConsumeOptions {
    /** The consumer group, which is created if it does not exist. */
    group: string;
    /** How many handlers run at a time. Defaults to 1. Events with the same key never run together. */
    concurrency?: number;
    /** The maximum number of unsettled deliveries per topic. Defaults to 256, and is at least `concurrency`. */
    prefetch?: number;
    /** Where a new group starts. Defaults to `earliest`. */
    start?: "earliest" | "now";
    /** The ack deadline of a new group, in milliseconds. Defaults to 30,000. */
    ackDeadlineMs?: number;
    /** The filter of a new group, such as `type = order.placed`. */
    filter?: string;
    /** How long a delivery is extended before it becomes stale, in milliseconds. Defaults to one hour. */
    extendMsMax?: number;
    /** Closes the consumer gracefully. */
    signal?: AbortSignal;
}

/** Processes one delivery. Returning acks it and throwing nacks it, unless the handler has settled it itself. */
export type Handler = (delivery: Delivery) => unknown;

/** Calling a generator function runs none of its code, so its events would be acked without being processed. */
export function checkHandler(handler: Handler): void {
    if (typeof handler !== "function" || types.isGeneratorFunction(handler)) {
        throw invalidArgument("handler must be a function, and not a generator");
    }
}

/**
 * A member of a consumer group. Either iterate over it and settle each delivery, or call {@link Consumer.run}.
 *
 * @example
 * for await (const delivery of client.consume("orders", { group: "billing" })) {
 *     console.log(delivery.text());
 *     delivery.ack();
 * }
 */
export class Consumer implements AsyncIterable<Delivery> {
    private readonly inbox = new Inbox();
    private readonly subscriptions: Subscription[];
    private readonly concurrency: number;
    private readonly closed = new Deferred();
    private readonly readers: Deferred<IteratorResult<Delivery, undefined>>[] = [];
    private handler: Handler | undefined;
    /** The delivery that the body of a `for await` loop is processing. */
    private iterated: HeldDelivery | undefined;
    private isClosing = false;
    private failure: WeftError | undefined;
    private becameIdle: Deferred | undefined;
    private sliceEndsAt: number | undefined;
    private removeAbortListener: () => void = ignore;

    /** @internal */
    constructor(
        private readonly connection: Connection,
        topics: string | readonly string[],
        options: ConsumeOptions,
        private readonly owner: Set<Closeable>,
    ) {
        const names = [...new Set([topics].flat())].map((topic) => checkName("topic", topic));
        if (names.length === 0) throw invalidArgument("topics is empty; name at least one topic");
        checkName("group", options?.group);
        checkOptions(options);
        this.concurrency = checkInteger("concurrency", options.concurrency ?? 1, 1, PREFETCH_MAX);
        const settings = subscriptionSettings(options, this.concurrency);
        const sink: DeliverySink = {
            onDelivery: (delivery) => this.inbox.add(delivery),
            onStale: (delivery) => this.inbox.onStale(delivery),
            onSettled: () => this.checkIdle(),
            onChanged: () => {
                this.inbox.dropStale();
                this.dispatch();
            },
            onFailure: (error) => {
                this.failure ??= error;
                void this.close();
            },
        };
        this.subscriptions = names.map((topic) => new Subscription(connection, topic, settings, sink));
        owner.add(this);
        this.removeAbortListener = onAbort(options.signal, () => void this.close());
    }

    /** Resolves when the consumer has joined its group on every topic. */
    async ready(): Promise<void> {
        await Promise.all(this.subscriptions.map((subscription) => subscription.opened.promise));
    }

    /** Runs `handler` for each delivery until the consumer is closed. Rejects on an error such as `UNKNOWN_TOPIC`. */
    async run(handler: Handler): Promise<void> {
        checkHandler(handler);
        if (this.handler) throw invalidArgument("the consumer already has a handler; create another consumer");
        this.handler = handler;
        this.dispatch();
        await this.finish();
    }

    /** Leaving the loop closes the consumer. */
    [Symbol.asyncIterator](): AsyncIterator<Delivery, undefined> {
        return {
            next: () => this.next(),
            return: async () => {
                this.endIteration();
                await this.close();
                return { done: true, value: undefined };
            },
        };
    }

    /**
     * Lets running handlers finish, commits their acks, and returns the other deliveries to the group. A handler must
     * not await this, because it would wait for itself until the timeout.
     */
    close(options: CloseOptions = {}): Promise<void> {
        if (!this.isClosing) void this.shutDown(closeTimeoutMs(options));
        return this.closed.promise;
    }

    /** Closes the consumer at the end of an `await using` block. */
    [Symbol.asyncDispose](): Promise<void> {
        return this.close();
    }

    private async shutDown(timeoutMs: number): Promise<void> {
        this.isClosing = true;
        this.removeAbortListener();
        this.becameIdle = new Deferred();
        this.checkIdle();
        await waitAtMost(timeoutMs, this.becameIdle.promise);
        await Promise.all(this.subscriptions.map((subscription) => subscription.close()));
        this.owner.delete(this);
        this.closed.resolve();
        for (const reader of this.readers.splice(0)) this.finish().then(reader.resolve, reader.reject);
    }

    private async finish(): Promise<IteratorReturnResult<undefined>> {
        await this.closed.promise;
        if (this.failure) throw this.failure;
        return { done: true, value: undefined };
    }

    private next(): Promise<IteratorResult<Delivery, undefined>> {
        this.endIteration();
        if (this.isClosing) return this.finish();
        if (this.readers.length === 0 && (this.iterated = this.take())) {
            return Promise.resolve({ done: false, value: this.iterated });
        }
        const reader = new Deferred<IteratorResult<Delivery, undefined>>();
        this.readers.push(reader);
        return reader.promise;
    }

    private endIteration(): void {
        this.iterated = undefined;
        this.checkIdle();
    }

    private checkIdle(): void {
        if (this.becameIdle && this.inbox.running.size === 0 && this.iterated?.state !== "held") {
            this.becameIdle.resolve();
        }
    }

    /** Returns the next delivery, unless the consumer is closing or its time slice is used up. */
    private take(): HeldDelivery | undefined {
        if (this.isClosing) return undefined;
        if (this.sliceEndsAt !== undefined) return performance.now() < this.sliceEndsAt ? this.inbox.take() : undefined;
        const delivery = this.inbox.take();
        if (delivery) {
            this.sliceEndsAt = performance.now() + TIME_SLICE_MS;
            setImmediate(() => {
                this.sliceEndsAt = undefined;
                this.dispatch();
            });
        }
        return delivery;
    }

    private dispatch(): void {
        const { handler } = this;
        for (let delivery; handler && this.inbox.running.size < this.concurrency && (delivery = this.take());) {
            this.inbox.running.add(delivery);
            void this.handle(handler, delivery);
        }
        for (let delivery; this.readers.length > 0 && (delivery = this.take());) {
            this.iterated = delivery;
            this.readers.shift()?.resolve({ done: false, value: delivery });
        }
        this.checkIdle();
    }

    private async handle(handler: Handler, delivery: HeldDelivery): Promise<void> {
        const tracing = this.connection.settings.openTelemetry;
        try {
            await (tracing ? runInTrace(tracing, delivery.headers, () => handler(delivery)) : handler(delivery));
            delivery.ack();
        } catch (error) {
            const reason = messageOf(error);
            delivery.nack({ reason });
            if (delivery.state !== "stale") {
                const event = `${delivery.topic}/${delivery.partition}/${delivery.offset}`;
                this.connection.warn(`the handler failed on ${event}, attempt ${delivery.attempt}: ${inspect(reason)}`);
            }
            // A handler that throws synchronously would otherwise recurse through `dispatch`.
            await Promise.resolve();
        }
        this.inbox.onHandlerReturned(delivery);
        this.dispatch();
    }
}

function subscriptionSettings(options: ConsumeOptions, concurrency: number): SubscriptionSettings {
    return {
        group: options.group,
        start: choose("start", options.start ?? "earliest", { earliest: StartAt.EARLIEST, now: StartAt.NOW }),
        prefetch: Math.max(concurrency, checkInteger("prefetch", options.prefetch ?? 256, 1, PREFETCH_MAX)),
        ackDeadlineMs: checkInteger("ackDeadlineMs", options.ackDeadlineMs ?? 0, 0),
        filter: options.filter ?? "",
        extendMsMax: checkInteger("extendMsMax", options.extendMsMax ?? 3_600_000, 0),
    };
}
