import { Deferred, ignore, onAbort, waitAtMost } from "../async.js";
import type { Connection } from "../connection/connection.js";
import { pollUntil, type ReceiveOptions, type WaitOptions, withDeadline } from "../deadline.js";
import {
    checkInteger,
    checkName,
    checkOptions,
    choose,
    closedError,
    invalidArgument,
    messageOf,
    WeftError,
} from "../errors.js";
import type { Bytes } from "../event.js";
import { StartAt } from "../generated/weft/v1/events_pb.js";
import { type Closeable, type CloseOptions, closeTimeoutMs } from "../lifecycle.js";
import { describeThrown } from "../logging.js";
import { errorTypeOf } from "../metrics.js";
import type { Serializer } from "../serializer.js";
import { runInTrace } from "../tracing.js";
import { type Delivery, type HeldDelivery, resultBytes } from "./delivery.js";
import { HandlerMarker, SELF_CLOSE_GRACE_MS } from "./handler-marker.js";
import {
    type BatchHandler,
    type BatchOptions,
    checkHandler,
    decoding,
    describeFailure,
    type Handler,
    type TypedHandler,
} from "./handlers.js";
import { Inbox } from "./inbox.js";
import { Prefetch } from "./prefetch.js";
import { addWorker, isSigtermReceived, removeWorker, type RunningWorker, waitIfTerminating } from "./sigterm.js";
import { type DeliverySink, Subscription, type SubscriptionSettings } from "./subscription.js";

const PREFETCH_MAX = 10_000;
const TIMEOUT_MS_MAX = 2 ** 31 - 1;
/** Handlers that never wait for I/O would starve acks and extensions, so the event loop runs at least this often. */
const TIME_SLICE_MS = 10;
/** After a slice this long, the event loop gets several turns, because each write takes more than one. */
const LONG_SLICE_MS = 50;
const CATCH_UP_TURNS = 16;
/** How long a handler that has timed out may take to return, before another takes its place. */
const CANCELLATION_GRACE_MS = 1000;
/** How many more handlers than the concurrency may hang, before the consumer fails. */
const EXTRA_HUNG_MAX = 16;
const HUNG_REASON = "an earlier attempt is still running";

/** Options of `client.consume`. */
export interface ConsumeOptions {
    /** The consumer group, which is created if it does not exist. */
    group: string;
    /** How many handlers run at a time. Defaults to 1. Events with the same key never run together. */
    concurrency?: number;
    /**
     * The maximum number of unsettled deliveries per topic. Defaults to 256, and is at least `concurrency`. Within this
     * limit, the consumer fetches only about 100 ms of work ahead.
     */
    prefetch?: number;
    /** Prefers the topics in the order in which they are listed. By default, they take turns. */
    prioritize?: boolean;
    /** Where a new group starts. Defaults to `earliest`. */
    start?: "earliest" | "now";
    /** The ack deadline of a new group, in milliseconds. Defaults to 30,000. */
    ackDeadlineMs?: number;
    /** The filter of a new group, such as `type = order.placed`. */
    filter?: string;
    /** Applies a wider `filter` and a longer `ackDeadlineMs` to an existing group, on joining. Defaults to false. */
    updateGroup?: boolean;
    /**
     * Milliseconds after which an unsettled delivery is nacked, and its signal is aborted. Defaults to one hour. A
     * handler that does not return then is replaced. The consumer fails with `DEADLINE` if too many accumulate.
     */
    timeoutMs?: number;
    /** Another name for `timeoutMs`. */
    extendMsMax?: number;
    /** Closes the consumer gracefully. */
    signal?: AbortSignal;
}

type Batch = [HeldDelivery, ...HeldDelivery[]];

/** A handler with the size of its batches. A handler of single deliveries has batches of one. */
interface Runner extends Required<BatchOptions> {
    call(batch: Batch): unknown;
    returnsResult?: boolean;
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
    private readonly inbox: Inbox;
    private readonly marker = new HandlerMarker();
    private readonly settings: SubscriptionSettings;
    private subscriptions: Subscription[] = [];
    private readonly concurrency: number;
    private readonly closed = new Deferred();
    private readonly readers: Deferred<IteratorResult<Delivery, undefined>>[] = [];
    /** Wakes the callers of `receive`. */
    private readonly receivers = new Set<() => void>();
    private runner: Runner | undefined;
    /** The running calls of the handler, except the hung ones. */
    private readonly calls = new Set<Batch>();
    private hungCalls = 0;
    private readonly timeoutMs: number;
    private readonly watchdog: NodeJS.Timeout;
    private batchTimer: NodeJS.Timeout | undefined;
    private isPaused = false;
    /** Set from when the consumer starts to leave its group for a pause until it joins again. */
    private suspension: Deferred | undefined;
    private readonly prefetch: Prefetch;
    private readonly worker: RunningWorker;
    /** Whether a loop's last request for a delivery got none, even if it has timed out since. */
    private isStarved = false;
    /** When a loop got its last delivery, until it asks for the next one. */
    private takenAt: number | undefined;
    private isAdjustScheduled = false;
    private adjustTimer: NodeJS.Timeout | undefined;
    private adjustAt = Infinity;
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
        closeClient: () => Promise<void>,
    ) {
        const names = [...new Set([topics].flat())].map((topic) => checkName("topic", topic));
        if (names.length === 0) throw invalidArgument("topics is empty; name at least one topic");
        checkName("group", options?.group);
        checkOptions(options);
        connection.warnOfUnknown("consume", options);
        this.concurrency = checkInteger("concurrency", options.concurrency ?? 1, 1, PREFETCH_MAX);
        this.settings = subscriptionSettings(options, this.concurrency);
        this.timeoutMs = checkInteger("timeoutMs", options.timeoutMs ?? options.extendMsMax ?? 3_600_000, 1);
        const priorities = options.prioritize ? names : undefined;
        this.inbox = new Inbox(priorities);
        this.prefetch = new Prefetch(this.settings.prefetch, priorities);
        this.worker = { finishJobs: () => this.leave({ timeoutMs: TIMEOUT_MS_MAX }), closeClient };
        const sink: DeliverySink = {
            spare: (topic) => {
                const spare = this.prefetch.spare(topic, this.free(), performance.now());
                return this.isPaused || this.isClosing ? undefined : spare + this.inbox.blockedCount;
            },
            onDelivery: (delivery) => {
                this.prefetch.onArrived(delivery.topic);
                this.inbox.add(delivery);
            },
            onStale: (delivery) => this.inbox.onStale(delivery),
            onSettled: () => this.checkIdle(),
            onChanged: () => {
                this.inbox.tidy();
                this.dispatch();
            },
            onFailure: (error) => this.fail(error),
        };
        this.subscriptions = names.map((topic) => new Subscription(connection, topic, this.settings, sink));
        const checkMs = Math.min(Math.max(this.timeoutMs / 10, 10), 1000);
        this.watchdog = setInterval(() => this.enforceTimeout(), checkMs).unref();
        owner.add(this);
        this.removeAbortListener = onAbort(options.signal, () => void this.close());
    }

    /** Whether {@link pause} is in effect. */
    get paused(): boolean {
        return this.isPaused;
    }

    /** Resolves when the consumer has joined its group on every topic. */
    async ready(options: WaitOptions = {}): Promise<void> {
        const joined = () => Promise.all(this.subscriptions.map((subscription) => subscription.opened.promise));
        await withDeadline("joining the group", options, joined);
    }

    /**
     * Runs `handler` for each delivery until the consumer is closed. Rejects on an error such as `UNKNOWN_TOPIC`.
     * Unless the application listens for SIGTERM, that signal ends the process only after the running handlers finish.
     */
    async run(handler: Handler): Promise<void> {
        checkHandler(handler);
        const tracing = this.connection.settings.openTelemetry;
        const call = ([delivery]: Batch) =>
            tracing ? runInTrace(tracing, delivery.headers, () => handler(delivery)) : handler(delivery);
        await this.start({ call, maxEvents: 1, maxWaitMs: 0, returnsResult: true });
    }

    /**
     * Like {@link run}, but passes each event's decoded value to `handler`. An event that cannot be decoded is moved to
     * the dead-letter topic, because a retry cannot help. A key's deletion has no value, and goes to `onDelete`.
     * Without that, it is dead-lettered too.
     *
     * @example
     * await client.consume("orders", { group: "billing" }).runTyped(jsonSerializer<Order>(), charge);
     */
    async runTyped<Value>(
        serializer: Serializer<Value>,
        handler: TypedHandler<Value>,
        onDelete?: Handler,
    ): Promise<void> {
        await this.run(decoding(serializer, handler, onDelete));
    }

    /**
     * Like {@link run}, but passes batches to `handler`. A batch has at most one event per key and topic.
     * `concurrency` counts batches, and `prefetch` is raised to fill them.
     *
     * @example
     * await client.consume("clicks", { group: "warehouse" }).runBatch(insertRows, { maxEvents: 500 });
     */
    async runBatch(handler: BatchHandler, options: BatchOptions = {}): Promise<void> {
        checkHandler(handler);
        checkOptions(options);
        this.connection.warnOfUnknown("runBatch", options);
        await this.start({
            // The handler may modify its array.
            call: (batch) => handler([...batch]),
            maxEvents: checkInteger("maxEvents", options.maxEvents ?? 100, 1, PREFETCH_MAX),
            maxWaitMs: checkInteger("maxWaitMs", options.maxWaitMs ?? 100, 0),
        });
    }

    /** Returns the next delivery, or undefined after `timeoutMs`. Rejects if the consumer is closed or has failed. */
    receive(options: ReceiveOptions = {}): Promise<Delivery | undefined> {
        this.connection.warnOfUnknown("call", options);
        const poll = () => {
            if (this.isClosing) throw this.failure ?? closedError("consumer");
            return this.ask();
        };
        return pollUntil(options, poll, this.receivers);
    }

    /**
     * Stops passing deliveries to the application. Prefetched events go to other members. Once the application has
     * settled the deliveries that it has, the consumer leaves the group. A handler may call this.
     */
    pause(): void {
        this.isPaused = true;
        this.checkIdle();
    }

    /** Ends a pause. */
    resume(): void {
        this.isPaused = false;
        this.suspension?.resolve();
        this.dispatch();
    }

    /** Leaving the loop closes the consumer. */
    [Symbol.asyncIterator](): AsyncIterator<Delivery, undefined> {
        if (!this.isClosing) addWorker(this.worker);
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
     * Lets running handlers finish, and commits their acks. Nacks the deliveries that the application got and has not
     * settled, and returns the others to the group. If one of its handlers awaits this, it resolves early, and `run`
     * resolves when the consumer has left.
     */
    close(options: CloseOptions = {}): Promise<void> {
        this.connection.warnOfUnknown("close", options);
        return this.unlessAwaitedByHandler(this.leave(options));
    }

    /** @internal */
    leave(options: CloseOptions): Promise<void> {
        if (!this.isClosing) void this.shutDown(closeTimeoutMs(options), options.timeoutMs === undefined);
        return this.closed.promise;
    }

    /**
     * Waits for a shutdown that includes this consumer, unless one of its handlers would wait for itself.
     *
     * @internal
     */
    async unlessAwaitedByHandler(closing: Promise<void>): Promise<void> {
        if (this.calls.size > 0 && this.marker.isOnStack) {
            await waitAtMost(SELF_CLOSE_GRACE_MS, closing);
            if (this.calls.size > 0) return;
        }
        await closing;
    }

    /** Closes the consumer at the end of an `await using` block. */
    [Symbol.asyncDispose](): Promise<void> {
        return this.close();
    }

    private start(runner: Runner): Promise<unknown> {
        if (this.runner) throw invalidArgument("the consumer already has a handler; create another consumer");
        this.runner = runner;
        const prefetch = Math.min(runner.maxEvents * this.concurrency, PREFETCH_MAX);
        if (prefetch > this.settings.prefetch) this.settings.prefetch = this.prefetch.limit = prefetch;
        if (!this.isClosing) addWorker(this.worker);
        this.dispatch();
        return this.finish();
    }

    private fail(error: WeftError): void {
        this.failure ??= error;
        void this.close();
    }

    /** Nacks the deliveries that have timed out, and replaces the handlers that have not reacted to that. */
    private enforceTimeout(): void {
        const now = performance.now();
        const startedBefore = now - this.timeoutMs;
        for (const batch of this.calls) {
            const isOverdue = (batch[0].startedAt ?? 0) < startedBefore - CANCELLATION_GRACE_MS;
            if (!isOverdue || !batch.some((delivery) => delivery.state === "stale")) continue;
            this.connection.warn(`the handler of ${batch[0].position} has not returned, so another takes its place`);
            this.calls.delete(batch);
            this.inbox.onHung(batch);
            if (++this.hungCalls > this.concurrency + EXTRA_HUNG_MAX) {
                const message = `${this.hungCalls} handlers have not returned after their timeout; restart the process`;
                this.fail(new WeftError("DEADLINE", message));
            }
        }
        this.inbox.failHungRedeliveries(now, this.timeoutMs, (redelivery) => {
            this.connection.warn(`nacking ${redelivery.position}: ${HUNG_REASON}`);
            redelivery.nack({ reason: HUNG_REASON });
        });
        const reason = `the handler timed out after ${this.timeoutMs} ms`;
        for (const subscription of this.subscriptions) subscription.timeOut(startedBefore, reason);
        this.dispatch();
    }

    /** Leaves the group, and joins it again when the consumer is not paused. */
    private async suspend(): Promise<void> {
        if (this.suspension) return;
        this.suspension = new Deferred();
        await Promise.all(this.subscriptions.map((subscription) => subscription.close()));
        while (this.isPaused && !this.isClosing) await (this.suspension = new Deferred()).promise;
        if (this.isClosing) return;
        this.subscriptions = this.subscriptions.map((subscription) => subscription.reopen());
        this.suspension = undefined;
    }

    private async shutDown(timeoutMs: number, isDefaultTimeout: boolean): Promise<void> {
        this.isClosing = true;
        this.removeAbortListener();
        clearTimeout(this.batchTimer);
        this.becameIdle = new Deferred();
        this.dispatch();
        await waitAtMost(timeoutMs, this.becameIdle.promise);
        if (isDefaultTimeout && isSigtermReceived()) {
            await waitAtMost(Math.min(this.timeoutMs, TIMEOUT_MS_MAX), this.becameIdle.promise);
        }
        if (this.calls.size > 0 || this.iterated?.state === "held") this.warnOfInterruptedJobs();
        await Promise.all(this.subscriptions.map((subscription) => subscription.close()));
        for (const { opened } of this.subscriptions) opened.reject(this.failure ?? closedError("consumer"));
        clearTimeout(this.adjustTimer);
        clearInterval(this.watchdog);
        removeWorker(this.worker);
        this.owner.delete(this);
        this.closed.resolve();
        for (const reader of this.readers.splice(0)) this.finish().then(reader.resolve, reader.reject);
    }

    private warnOfInterruptedJobs(): void {
        if (!this.subscriptions.some((subscription) => subscription.hasStartedDelivery)) return;
        this.connection.warn(
            `the consumer of group ${this.settings.group} closed before its running jobs finished, so they will run ` +
                "again; to let them finish, call close() with a longer timeoutMs",
        );
    }

    private async finish(): Promise<IteratorReturnResult<undefined>> {
        await this.closed.promise;
        await waitIfTerminating();
        if (this.failure) throw this.failure;
        return { done: true, value: undefined };
    }

    private next(): Promise<IteratorResult<Delivery, undefined>> {
        this.endIteration();
        if (this.isClosing) return this.finish();
        if (this.readers.length === 0 && (this.iterated = this.ask())) {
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

    /** Takes a delivery for a loop, which has thereby finished its previous one. */
    private ask(): HeldDelivery | undefined {
        const now = performance.now();
        if (this.takenAt !== undefined) this.prefetch.onFinished(1, now - this.takenAt, 1);
        this.takenAt = undefined;
        this.isStarved = true;
        this.scheduleAdjust();
        return this.take(now);
    }

    /** Returns how many deliveries the idle handlers can take. */
    private idleSlots(): number {
        return (this.runner?.maxEvents ?? 0) * (this.concurrency - this.calls.size);
    }

    /** Returns how many deliveries the application can start now. */
    private free(): number {
        if (this.runner) return this.idleSlots();
        const isAsking = this.isStarved || this.readers.length > 0 || this.receivers.size > 0;
        return Number(isAsking || !this.subscriptions.some((subscription) => subscription.hasStartedDelivery));
    }

    private scheduleAdjust(): void {
        if (this.isAdjustScheduled) return;
        this.isAdjustScheduled = true;
        setImmediate(() => {
            this.isAdjustScheduled = false;
            this.adjust();
        });
    }

    /** Releases the deliveries that have waited too long, and resizes the windows. */
    private adjust(): void {
        const now = performance.now();
        const overdue = this.inbox.overdue(this.idleSlots(), now);
        for (const topic of new Set(overdue.map((delivery) => delivery.topic))) {
            this.prefetch.onOverdue(topic, this.free());
        }
        for (const subscription of this.subscriptions) {
            subscription.adjust();
            const own = overdue.filter(({ topic, state }) => topic === subscription.topic && state === "held");
            subscription.release(own);
        }
        this.inbox.tidy();

        const adjustAt = Math.min(this.inbox.releaseAt(this.idleSlots()), this.prefetch.turnEndsAt ?? Infinity);
        if (adjustAt >= this.adjustAt) return;
        clearTimeout(this.adjustTimer);
        this.adjustAt = adjustAt;
        const onDue = () => {
            this.adjustAt = Infinity;
            this.adjust();
        };
        this.adjustTimer = setTimeout(onDue, Math.max(1, Math.ceil(adjustAt - now))).unref();
    }

    /** Reacts to a change in what the application has or wants. */
    private checkIdle(): void {
        this.scheduleAdjust();
        if (this.calls.size > 0) return;
        if (this.becameIdle) {
            if (this.iterated?.state !== "held") this.becameIdle.resolve();
        } else if (this.isPaused && !this.subscriptions.some((subscription) => subscription.hasStartedDelivery)) {
            void this.suspend();
        }
    }

    private get isDelivering(): boolean {
        return !this.isClosing && !this.isPaused && !this.suspension;
    }

    /** Returns the next delivery, unless the consumer is closing or paused, or its time slice is used up. */
    private take(now = performance.now()): HeldDelivery | undefined {
        if (!this.isDelivering || now >= (this.sliceEndsAt ?? Infinity)) return undefined;
        const delivery = this.inbox.take(now);
        if (!delivery) return undefined;
        this.isStarved = false;
        if (!this.runner) this.takenAt = now;
        this.prefetch.onStarted(delivery.topic);
        this.connection.settings.metrics?.onConsumed(delivery.topic, this.settings.group);
        if (this.sliceEndsAt === undefined) {
            this.sliceEndsAt = now + TIME_SLICE_MS;
            setImmediate(() => this.endSlice(performance.now() - now > LONG_SLICE_MS ? CATCH_UP_TURNS : 0));
        }
        return delivery;
    }

    private endSlice(afterTurns: number): void {
        if (afterTurns > 0) return void setImmediate(() => this.endSlice(afterTurns - 1));
        this.sliceEndsAt = undefined;
        this.dispatch();
    }

    /** Returns the next batch if it is full or due. Otherwise, arranges a call of `dispatch` for when it is due. */
    private takeBatch({ maxEvents, maxWaitMs }: Runner): Batch | undefined {
        const { waitingSince, waitingCount } = this.inbox;
        if (waitingSince === undefined || !this.isDelivering) return undefined;
        const now = performance.now();
        if (waitingCount < maxEvents && now < waitingSince + maxWaitMs) {
            clearTimeout(this.batchTimer);
            this.batchTimer = setTimeout(() => this.dispatch(), Math.ceil(waitingSince + maxWaitMs - now));
            return undefined;
        }
        const first = this.take(now);
        if (!first) return undefined;
        const batch: Batch = [first];
        for (let delivery; batch.length < maxEvents && (delivery = this.take(now));) batch.push(delivery);
        return batch;
    }

    private dispatch(): void {
        const { runner } = this;
        for (let batch; runner && this.calls.size < this.concurrency && (batch = this.takeBatch(runner));) {
            void this.handle(runner, batch);
        }
        for (let delivery; this.readers.length > 0 && (delivery = this.take());) {
            this.iterated = delivery;
            this.readers.shift()?.resolve({ done: false, value: delivery });
        }
        for (const wake of this.receivers) wake();
        this.checkIdle();
    }

    private readonly handle = this.marker.mark(async (runner: Runner, batch: Batch): Promise<void> => {
        this.calls.add(batch);
        for (const delivery of batch) this.inbox.running.add(delivery);
        const { topic, startedAt = 0 } = batch[0];
        let errorType: string | undefined;
        try {
            const result = await runner.call(batch);
            if (result != null && runner.returnsResult && batch[0].awaitsResult) this.ackWithResult(batch[0], result);
            for (const delivery of batch) delivery.ack();
        } catch (error) {
            errorType = errorTypeOf(error);
            // Without this await, a handler that throws synchronously would recurse through `dispatch`.
            await this.settleFailed(runner, batch, error);
        }
        this.connection.settings.metrics?.onProcessed(topic, this.settings.group, startedAt, errorType);
        for (const delivery of batch) this.inbox.onHandlerReturned(delivery);
        if (!this.calls.delete(batch)) this.hungCalls--;
        this.prefetch.onFinished(batch.length, performance.now() - startedAt, this.concurrency);
        this.dispatch();
    });

    /** The handler has succeeded, so a result that cannot be kept must not make it run again. */
    private ackWithResult(delivery: HeldDelivery, result: unknown): void {
        try {
            delivery.ack(resultBytes(result as Bytes));
        } catch (error) {
            const reason = `the handler's result cannot be kept: ${messageOf(error)}`;
            this.connection.warn(`dead-lettering ${delivery.position}: ${reason}`);
            delivery.park(reason);
        }
    }

    /** Nacks a batch whose handler has failed, or runs its halves if it may hold a poison event. */
    private async settleFailed(runner: Runner, batch: Batch, error: unknown): Promise<void> {
        if (batch.length === 1 || !batch.some((delivery) => delivery.state === "held" && delivery.mustFailAlone)) {
            return this.nackAll(batch, error);
        }
        const middle = batch.length >> 1;
        for (const half of [batch.slice(0, middle), batch.slice(middle)]) {
            // Acks and extensions must pass between the calls of a handler that never waits.
            for (let turn = 0; turn < CATCH_UP_TURNS; turn++) await new Promise(setImmediate);
            const [first, ...others] = half.filter((delivery) => delivery.state === "held");
            if (!first) continue;
            const remaining: Batch = [first, ...others];
            try {
                await runner.call(remaining);
                for (const delivery of remaining) delivery.ack();
            } catch (thrown) {
                await this.settleFailed(runner, remaining, thrown);
            }
        }
    }

    private nackAll(batch: Batch, error: unknown): void {
        for (const delivery of batch) delivery.nack({ reason: describeFailure(error) });
        if (batch.every((delivery) => delivery.state === "stale")) return;
        const { position, attempt } = batch[0];
        const others = batch.length > 1 ? ` and ${batch.length - 1} more` : "";
        const events = `${position}${others}, attempt ${attempt}`;
        this.connection.warn(`the handler failed on ${events}: ${describeThrown(error)}`);
    }
}

function subscriptionSettings(options: ConsumeOptions, concurrency: number): SubscriptionSettings {
    const { filter, ackDeadlineMs } = options;
    return {
        groupUpdate: options.updateGroup ? { filter, ackDeadlineMs: ackDeadlineMs || undefined } : undefined,
        group: options.group,
        start: choose("start", options.start ?? "earliest", { earliest: StartAt.EARLIEST, now: StartAt.NOW }),
        prefetch: Math.max(concurrency, checkInteger("prefetch", options.prefetch ?? 256, 1, PREFETCH_MAX)),
        ackDeadlineMs: checkInteger("ackDeadlineMs", options.ackDeadlineMs ?? 0, 0),
        filter: options.filter ?? "",
    };
}
