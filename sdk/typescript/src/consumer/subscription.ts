import { randomBytes } from "node:crypto";

import { fromBinary } from "@bufbuild/protobuf";

import { Deferred, waitAtMost } from "../async.js";
import type { Connection } from "../connection/connection.js";
import type { NodeCall, NodeChannel } from "../connection/node.js";
import { type CallOptions, encode, keepStreaming, unary } from "../connection/requests.js";
import { STREAM_HEARTBEAT_MS } from "../connection/stream-monitor.js";
import { toWeftError, WeftError } from "../errors.js";
import type { EventOptions, WeftEvent } from "../event.js";
import * as pb from "../generated/weft/v1/events_pb.js";
import type { OptionsKind } from "../known-options.js";
import { sendReply } from "../request-reply.js";
import type { Payload } from "../serializer.js";
import { readFrameItems } from "../wire/events.js";
import { AckTracker, covers, firstRanges, type OffsetRange, rangeOf, type RequestFrame, toRangeLists } from "./acks.js";
import { type AckContent, type DeliverySource, HeldDelivery, type NackContent } from "./delivery.js";
import { LateAcks } from "./late-acks.js";
import { encodeOutputs, OutputAcks } from "./outputs.js";

const DELIVERIES_FIELD = 2;
const ACK_RETRY_MS = 200;
const REASON_LENGTH_MAX = 1024;
/** How long closing waits for the last acks, and then for the end of the stream. */
const LEAVE_MS = 5000;
/** How long a delivery waits for the application before it is released to the group. */
const WAIT_MS_MAX = 1000;
/** How long a node keeps the deliveries of a consumer that has no stream. */
const CLAIM_TIMEOUT_MS = 10_000;
const CLAIMS_MAX = 20_000;
const CLOSED_REASON = "the consumer closed before the delivery was settled";

export interface SubscriptionSettings {
    group: string;
    start: pb.StartAt;
    prefetch: number;
    ackDeadlineMs: number;
    filter: string;
    /** The settings to apply to an existing group before joining it. */
    groupUpdate: Pick<pb.GroupSettings, "filter" | "ackDeadlineMs"> | undefined;
}

type Nack = NackContent & { range: OffsetRange };

/** The consumer that a subscription feeds. */
export interface DeliverySink {
    /** Returns how many unstarted deliveries of a topic to request, or undefined if the consumer takes no more. */
    spare(topic: string): number | undefined;
    onDelivery(delivery: HeldDelivery): void;
    onStale(delivery: HeldDelivery): void;
    onSettled(delivery: HeldDelivery): void;
    /** Called after each group of calls of `onDelivery` and `onStale`. */
    onChanged(): void;
    onFailure(error: WeftError): void;
}

/** A partition's newest epoch and dispatch, and its unsettled deliveries. Claimed ones can be older. */
interface PartitionState {
    epoch: number;
    dispatch: number;
    held: Map<bigint, HeldDelivery>;
}

/** A group's stream for one topic. It reconnects, extends deadlines and detects stale deliveries. */
export class Subscription implements DeliverySource {
    maxDeliveries = 0;
    keepsResults = false;
    private readonly stopping = new AbortController();
    private readonly partitions = new Map<number, PartitionState>();
    private readonly outputAcks = new OutputAcks((range, error) => this.nackRejected(range, error));
    private readonly acks = new AckTracker(this.outputAcks);
    private readonly lateAcks = new LateAcks((limitMs) => this.warnOfBlockedLoop(limitMs));
    private readonly running: Promise<void>;
    private call: NodeCall | undefined;
    private isOpen = false;
    private closing: Promise<void> | undefined;
    private isFlushScheduled = false;
    private extendTimer: NodeJS.Timeout | undefined;
    private outputRetryTimer: NodeJS.Timeout | undefined;
    private abandonTimer: NodeJS.Timeout | undefined;
    private readonly consumerId = randomBytes(8).readBigUInt64LE() | 1n;
    private streams = 0;
    /** The nacks of claimed deliveries, which wait for their partition's epoch frame. */
    private unsentNacks: Nack[] = [];
    private isGroupPaused = false;
    private window = 0;

    constructor(
        private readonly connection: Connection,
        readonly topic: string,
        private readonly settings: SubscriptionSettings,
        private readonly sink: DeliverySink,
        readonly opened = new Deferred(),
        /** 0 until the first stream is open. */
        private topicId = 0,
    ) {
        this.running = this.run();
    }

    /** Whether the application has a delivery that is neither settled nor stale. */
    get hasStartedDelivery(): boolean {
        return this.started().length > 0;
    }

    warnOfUnknown(kind: OptionsKind, options: unknown): void {
        this.connection.warnOfUnknown(kind, options);
    }

    /** Resizes the node's window to what the consumer wants, and releases what it no longer does. */
    adjust(): void {
        const spare = this.spare();
        if (!this.isOpen) return;
        const window = this.windowFor(spare);
        if (window !== this.window) this.send({ case: "window", value: (this.window = window) });
        if (spare === undefined) this.release(this.unstarted());
    }

    /** Returns deliveries that the application has not seen to the group, without counting a failure. */
    release(deliveries: HeldDelivery[]): void {
        for (const ranges of toRangeLists(deliveries)) this.send({ case: "nack", value: { ranges, release: true } });
        for (const delivery of deliveries) this.discard(delivery);
    }

    /** Nacks the deliveries that the application got before a time, and makes them stale. */
    timeOut(startedBefore: number, reason: string): void {
        for (const delivery of this.held()) {
            if (delivery.state !== "held" || (delivery.startedAt ?? Infinity) >= startedBefore) continue;
            this.connection.warn(`${reason} on ${delivery.position}`);
            this.sendNack({ range: rangeOf(delivery), reason });
            this.discard(delivery);
        }
    }

    /** Returns the subscription that continues this closed one. */
    reopen(): Subscription {
        return new Subscription(this.connection, this.topic, this.settings, this.sink, this.opened, this.topicId);
    }

    ack(delivery: HeldDelivery, { result, publish }: AckContent, confirmation?: Deferred): void {
        const encoded = publish && encodeOutputs(publish, this.connection.settings.openTelemetry);
        if (encoded?.outputs.length) {
            this.outputAcks.add({ ...encoded, range: rangeOf(delivery), result, confirmation });
        } else {
            this.acks.add(delivery, result, confirmation);
        }
        this.lateAcks.onAck(delivery, { result, publish });
        this.settle(delivery);
        if (this.isFlushScheduled) return;
        this.isFlushScheduled = true;
        setImmediate(() => {
            this.isFlushScheduled = false;
            this.flushAcks();
        });
    }

    ackStale(delivery: HeldDelivery, content: AckContent): void {
        this.lateAcks.onAck(delivery, content);
    }

    ackConfirmed(delivery: HeldDelivery, content: AckContent): Promise<void> {
        const confirmation = new Deferred();
        this.ack(delivery, content, confirmation);
        return confirmation.promise;
    }

    nack(delivery: HeldDelivery, { reason, ...content }: NackContent): void {
        const text = String(reason ?? "").slice(0, REASON_LENGTH_MAX);
        this.sendNack({ range: rangeOf(delivery), ...content, reason: text });
        this.settle(delivery);
    }

    reply(request: WeftEvent, data: Payload, options?: EventOptions, limits?: CallOptions): Promise<void> {
        return sendReply(this.connection, request, data, options, limits);
    }

    /** Commits the acks, nacks the started deliveries, releases the others, and leaves the group. */
    close(): Promise<void> {
        return (this.closing ??= this.leave());
    }

    private async leave(): Promise<void> {
        this.flushAcks();
        if (!this.acks.isEmpty) await waitAtMost(LEAVE_MS, this.acks.confirmed());
        this.stopping.abort();
        // Releasing any earlier would only make the node deliver the same events to this stream again.
        this.release(this.unstarted());
        for (const delivery of this.started()) {
            this.sendNack({ range: rangeOf(delivery), reason: CLOSED_REASON });
            this.discard(delivery);
        }
        this.flushAcks();
        this.call?.halfClose();
        if (this.isOpen) await waitAtMost(LEAVE_MS, this.running);
        this.call?.cancel();
        await this.running;
    }

    private async run(): Promise<void> {
        // A later update would undo an operator's change.
        let error = this.settings.groupUpdate && this.topicId === 0 ? await this.updateGroup() : undefined;
        error ??= await keepStreaming(this.connection, {
            description: `consumer of topic ${this.topic}`,
            stop: this.stopping.signal,
            open: (node, onOpened) => this.openStream(node, onOpened),
            onLost: () => this.onStreamLost(),
            awaitsCredentials: () => this.topicId !== 0,
        });
        clearTimeout(this.abandonTimer);
        this.lateAcks.stop();
        this.abandon();
        const message = "the consumer was closed before the node confirmed the request";
        const reason = error ?? new WeftError("OUTCOME_UNKNOWN", message, { retry: "IF_IDEMPOTENT" });
        this.acks.abandon(reason);
        if (error) this.sink.onFailure(error);
    }

    /** Returns the error if the group cannot be updated. */
    private async updateGroup(): Promise<WeftError | undefined> {
        const { group, groupUpdate: settings } = this.settings;
        const { namespace } = this.connection.settings;
        const request = { topic: this.topic, namespace, group, settings, widenOnly: true };
        const options = { signal: this.stopping.signal, timeoutMs: 2 ** 31 - 1, idempotent: true };
        const configured = unary(this.connection, pb.Topics.method.configureGroup, request, options);
        const error = await configured.then(() => undefined, toWeftError);
        // Joining creates a missing group with these settings.
        return error?.code === "UNKNOWN_GROUP" || this.stopping.signal.aborted ? undefined : error;
    }

    private spare(): number | undefined {
        const spare = this.sink.spare(this.topic);
        return this.isGroupPaused || this.closing ? undefined : spare;
    }

    private windowFor(spare: number | undefined): number {
        const { prefetch } = this.settings;
        if (spare === undefined) return 0;
        return spare >= prefetch ? prefetch : Math.min(prefetch, spare + this.started().length);
    }

    /** Lists the deliveries of lost streams that are running, or whose outcome the node may not have. */
    private claims() {
        const nacked = this.unsentNacks.map((nack) => nack.range);
        const ranges = firstRanges([...toRangeLists(this.held()).flat(), ...this.acks.ranges, ...nacked], CLAIMS_MAX);
        return { consumerId: this.consumerId, stream: ++this.streams, ranges };
    }

    private openStream(node: NodeChannel, onOpened: () => void): NodeCall {
        const { group, start, prefetch, ackDeadlineMs, filter } = this.settings;
        const { topic, topicId } = this;
        const { namespace } = this.connection.settings;
        const window = (this.window = this.windowFor(this.spare()));
        const updates = { watchSettings: true, heartbeatMs: STREAM_HEARTBEAT_MS, window, claims: this.claims() };
        const value = { topic, namespace, group, start, prefetch, ackDeadlineMs, filter, topicId, ...updates };
        const open = encode(pb.SubscribeRequestSchema, { frame: { case: "open", value } });
        this.call = node.start(pb.Events.method.subscribe, open, (message) => {
            const now = performance.now();
            const hasDeliveries = readFrameItems(message, DELIVERIES_FIELD, (reader) => {
                this.onDelivery(new HeldDelivery(this, reader), now);
            });
            if (!hasDeliveries) this.onFrame(fromBinary(pb.SubscribeResponseSchema, message).frame, onOpened);
            if (this.isGroupPaused) this.adjust();
            this.sink.onChanged();
        });
        return this.call;
    }

    private onFrame(frame: pb.SubscribeResponse["frame"], onOpened: () => void): void {
        if (frame.case === "opened") {
            onOpened();
            this.isOpen = true;
            this.isGroupPaused = frame.value.group?.settings?.paused ?? false;
            frame.value.warnings.forEach(this.connection.warnOnce);
            clearTimeout(this.abandonTimer);
            this.abandonTimer = undefined;
            if (this.call) this.call.activity.keepsConnection = true;
            this.topicId = frame.value.topic?.id ?? 0;
            this.maxDeliveries = frame.value.group?.settings?.maxDeliveries ?? 0;
            this.keepsResults = Boolean(frame.value.group?.settings?.keepResultsMs);
            this.scheduleExtensions(frame.value.ackDeadlineMs);
            this.flushAcks();
            this.opened.resolve();
        } else if (frame.case === "settings" && frame.value.group) {
            this.maxDeliveries = frame.value.group.settings?.maxDeliveries ?? 0;
            this.keepsResults = Boolean(frame.value.group.settings?.keepResultsMs);
            this.isGroupPaused = frame.value.group.settings?.paused ?? false;
            frame.value.warnings.forEach(this.connection.warnOnce);
            this.scheduleExtensions(frame.value.group.ackDeadlineMs);
            this.extend();
        } else if (frame.case === "cancelled") {
            this.onCancelled(frame.value);
        } else if (frame.case === "epoch") {
            this.onEpoch(frame.value);
        } else if (frame.case === "ack" && this.outputAcks.onAnswer(frame.value)) {
            this.flushAcks();
        } else if (frame.case === "ack" && this.acks.onAnswer(frame.value)) {
            setTimeout(() => this.flushAcks(), ACK_RETRY_MS).unref();
        }
    }

    private onDelivery(delivery: HeldDelivery, now: number): void {
        const { epoch, dispatch, held } = this.advance(delivery.partition, delivery.epoch, delivery.dispatch);
        if (delivery.epoch !== epoch || delivery.dispatch !== dispatch) return;
        const earlier = held.get(delivery.offset);
        if (earlier && earlier.attempt > delivery.attempt) return;
        if (earlier) this.discard(earlier);
        delivery.topic = this.topic;
        delivery.receivedAt = now;
        delivery.releaseAt = now + WAIT_MS_MAX;
        held.set(delivery.offset, delivery);
        const lateAck = this.lateAcks.take(delivery);
        if (lateAck) this.ack(delivery, lateAck);
        else this.sink.onDelivery(delivery);
    }

    /** Discards the delivery of a cancelled job. Its ack only frees its place in the window. */
    private onCancelled({ partition, offset }: pb.CancelledFrame): void {
        const delivery = this.partitions.get(partition)?.held.get(offset);
        if (!delivery) return;
        this.discard(delivery);
        this.acks.add(delivery);
        this.flushAcks();
    }

    private warnOfBlockedLoop(limitMs: number): void {
        this.connection.warn(
            `the event loop was blocked for over ${limitMs} ms, so running jobs of topic ${this.topic} are delivered ` +
                "again; move blocking code to a worker thread or a child process",
        );
    }

    /** Discards a partition's deliveries, except those that its leader has kept for this consumer. */
    private onEpoch({ partition, epoch, dispatch, kept }: pb.EpochFrame): void {
        const known = this.partitions.get(partition);
        const hasRestarted = known?.epoch && (known.epoch !== Number(epoch) || known.dispatch !== dispatch);
        if (hasRestarted) this.lateAcks.forget(partition);
        const held = known?.held ?? new Map<bigint, HeldDelivery>();
        this.partitions.set(partition, { epoch: Number(epoch), dispatch, held });
        const isKept = (claimed: OffsetRange) => kept.some((range) => covers(range, claimed));
        for (const nack of this.unsentNacks.splice(0)) {
            if (nack.range.partition !== partition || isKept(nack.range)) this.sendNack(nack);
        }
        for (const delivery of held.values()) {
            if (!isKept(rangeOf(delivery))) this.discard(delivery);
        }
    }

    /** Returns a partition's state, after discarding its deliveries if this epoch and dispatch are newer. */
    private advance(partition: number, epoch: number, dispatch: number): PartitionState {
        const known = this.partitions.get(partition);
        if (known && (epoch < known.epoch || (epoch === known.epoch && dispatch <= known.dispatch))) return known;
        if (known?.epoch) this.lateAcks.forget(partition);
        for (const delivery of known?.held.values() ?? []) this.discard(delivery);
        const state = { epoch, dispatch, held: new Map<bigint, HeldDelivery>() };
        this.partitions.set(partition, state);
        return state;
    }

    /** Keeps the started deliveries for the next stream to claim. The node releases the others. */
    private onStreamLost(): void {
        this.isOpen = false;
        clearInterval(this.extendTimer);
        this.acks.onStreamLost();
        for (const delivery of this.unstarted()) this.discard(delivery);
        for (const state of this.partitions.values()) state.epoch = state.dispatch = 0;
        this.abandonTimer ??= setTimeout(() => this.abandon(), CLAIM_TIMEOUT_MS).unref();
        this.sink.onChanged();
    }

    /** Discards all deliveries, which the group has given to other consumers by now. */
    private abandon(): void {
        this.unsentNacks = [];
        for (const delivery of this.held()) this.discard(delivery);
        this.sink.onChanged();
    }

    private scheduleExtensions(ackDeadlineMs: number): void {
        clearInterval(this.extendTimer);
        this.extendTimer = setInterval(() => this.extend(), (ackDeadlineMs || 30_000) / 3);
        this.lateAcks.watch(ackDeadlineMs || 30_000);
    }

    private extend(): void {
        for (const ranges of toRangeLists(this.held())) this.send({ case: "extend", value: { ranges } });
    }

    private started(): HeldDelivery[] {
        return this.held().filter((delivery) => delivery.startedAt !== undefined);
    }

    private unstarted(): HeldDelivery[] {
        return this.held().filter((delivery) => delivery.startedAt === undefined);
    }

    private held(): HeldDelivery[] {
        return [...this.partitions.values()].flatMap((partition) => [...partition.held.values()]);
    }

    private settle(delivery: HeldDelivery): void {
        this.partitions.get(delivery.partition)?.held.delete(delivery.offset);
        delivery.state = "settled";
        this.sink.onSettled(delivery);
    }

    private discard(delivery: HeldDelivery): void {
        // An abort listener of another delivery may have settled this one.
        if (delivery.state !== "held") return;
        this.partitions.get(delivery.partition)?.held.delete(delivery.offset);
        delivery.markStale();
        this.sink.onStale(delivery);
    }

    private flushAcks(): void {
        if (!this.isOpen) return;
        // The acks would otherwise free slots of the old window.
        this.adjust();
        for (const frame of this.acks.takeFrames()) this.send(frame);
        const { delayMs } = this.outputAcks;
        if (delayMs === undefined) return;
        clearTimeout(this.outputRetryTimer);
        this.outputRetryTimer = setTimeout(() => this.flushAcks(), Math.ceil(delayMs)).unref();
    }

    private nackRejected(range: OffsetRange, error: WeftError): void {
        const reason = `outputs were rejected: ${error.message}`;
        this.connection.warn(`${this.topic}/${range.partition}/${range.first}: ${reason}`);
        this.sendNack({ range, reason: reason.slice(0, REASON_LENGTH_MAX) });
    }

    private sendNack(nack: Nack): void {
        const { range, ...options } = nack;
        // Until the epoch frame shows that a claimed delivery was kept, its nack could hit a redelivery.
        if (this.partitions.get(range.partition)?.epoch === 0) this.unsentNacks.push(nack);
        else this.send({ case: "nack", value: { ranges: [range], ...options } });
    }

    private send(frame: RequestFrame): void {
        this.call?.write(encode(pb.SubscribeRequestSchema, { frame }));
    }
}
