import { fromBinary } from "@bufbuild/protobuf";

import { Deferred, waitAtMost } from "../async.js";
import type { Connection } from "../connection/connection.js";
import type { NodeCall, NodeChannel } from "../connection/node.js";
import { type CallOptions, encode, keepStreaming } from "../connection/requests.js";
import { STREAM_HEARTBEAT_MS } from "../connection/stream-monitor.js";
import { WeftError } from "../errors.js";
import type { EventOptions, WeftEvent } from "../event.js";
import * as pb from "../generated/weft/v1/events_pb.js";
import { sendReply } from "../request-reply.js";
import type { Payload } from "../serializer.js";
import { readFrameItems } from "../wire/events.js";
import { AckTracker, type OffsetRange, type RequestFrame, toRangeLists } from "./acks.js";
import { type AckContent, type DeliverySource, HeldDelivery, type NackOptions } from "./delivery.js";
import { encodeOutputs, OutputAcks } from "./outputs.js";

const DELIVERIES_FIELD = 2;
const ACK_RETRY_MS = 200;
const REASON_LENGTH_MAX = 1024;
/** How long closing waits for the last acks, and then for the end of the stream. */
const LEAVE_MS = 5000;

export interface SubscriptionSettings {
    group: string;
    start: pb.StartAt;
    prefetch: number;
    ackDeadlineMs: number;
    filter: string;
    extendMsMax: number;
}

/** The consumer that a subscription feeds. */
export interface DeliverySink {
    /** When the application last took or settled a delivery of any topic. */
    progressAt(): number;
    onDelivery(delivery: HeldDelivery): void;
    onStale(delivery: HeldDelivery): void;
    onSettled(delivery: HeldDelivery): void;
    /** Called after each group of calls of `onDelivery` and `onStale`. */
    onChanged(): void;
    onFailure(error: WeftError): void;
}

/** The unsettled deliveries of one partition, which all have the same epoch and dispatch. */
interface PartitionState {
    epoch: number;
    dispatch: number;
    held: Map<bigint, HeldDelivery>;
}

/** A group's stream for one topic. It reconnects, extends deadlines and detects stale deliveries. */
export class Subscription implements DeliverySource {
    maxDeliveries = 0;
    private readonly stopping = new AbortController();
    private readonly partitions = new Map<number, PartitionState>();
    private readonly outputAcks = new OutputAcks((range, error) => this.nackRejected(range, error));
    private readonly acks = new AckTracker(this.outputAcks);
    private readonly running: Promise<void>;
    private call: NodeCall | undefined;
    private isOpen = false;
    private closing: Promise<void> | undefined;
    private isFlushScheduled = false;
    private extendTimer: NodeJS.Timeout | undefined;
    private outputRetryTimer: NodeJS.Timeout | undefined;

    constructor(
        private readonly connection: Connection,
        private readonly topic: string,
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
        return this.held().some((delivery) => delivery.startedAt !== undefined);
    }

    /** Returns the subscription that continues this closed one. */
    reopen(): Subscription {
        return new Subscription(this.connection, this.topic, this.settings, this.sink, this.opened, this.topicId);
    }

    ack(delivery: HeldDelivery, { result, publish }: AckContent, confirmation?: Deferred): void {
        const encoded = publish && encodeOutputs(publish, this.connection.settings.openTelemetry);
        if (encoded?.outputs.length) {
            this.outputAcks.add({ ...encoded, range: toRangeLists([delivery])[0]![0]!, result, confirmation });
        } else {
            this.acks.add(delivery, result, confirmation);
        }
        this.settle(delivery);
        if (this.isFlushScheduled) return;
        this.isFlushScheduled = true;
        setImmediate(() => {
            this.isFlushScheduled = false;
            this.flushAcks();
        });
    }

    ackConfirmed(delivery: HeldDelivery, content: AckContent): Promise<void> {
        const confirmation = new Deferred();
        this.ack(delivery, content, confirmation);
        return confirmation.promise;
    }

    nack(delivery: HeldDelivery, { delayMs, park, reason }: NackOptions & { park?: boolean }): void {
        const ranges = toRangeLists([delivery]).flat();
        const text = String(reason ?? "").slice(0, REASON_LENGTH_MAX);
        this.send({ case: "nack", value: { ranges, delayMs, park, reason: text } });
        this.settle(delivery);
    }

    reply(request: WeftEvent, data: Payload, options?: EventOptions, limits?: CallOptions): Promise<void> {
        return sendReply(this.connection, request, data, options, limits);
    }

    /** Commits the acks, returns the deliveries that the application has not seen, and leaves the group. */
    close(): Promise<void> {
        return (this.closing ??= this.leave());
    }

    private async leave(): Promise<void> {
        this.flushAcks();
        if (!this.acks.isEmpty) await waitAtMost(LEAVE_MS, this.acks.confirmed());
        this.stopping.abort();
        // Releasing any earlier would only make the node deliver the same events to this stream again.
        this.release(this.held().filter((delivery) => delivery.startedAt === undefined));
        this.flushAcks();
        this.call?.halfClose();
        if (this.isOpen) await waitAtMost(LEAVE_MS, this.running);
        this.call?.cancel();
        await this.running;
    }

    private async run(): Promise<void> {
        const error = await keepStreaming(this.connection, {
            description: `consumer of topic ${this.topic}`,
            stop: this.stopping.signal,
            open: (node, onOpened) => this.openStream(node, onOpened),
            onLost: () => this.onStreamLost(),
            awaitsCredentials: () => this.topicId !== 0,
        });
        const message = "the consumer was closed before the node confirmed the request";
        const reason = error ?? new WeftError("OUTCOME_UNKNOWN", message, { retry: "IF_IDEMPOTENT" });
        this.acks.abandon(reason);
        if (error) this.sink.onFailure(error);
    }

    private openStream(node: NodeChannel, onOpened: () => void): NodeCall {
        const { group, start, prefetch, ackDeadlineMs, filter } = this.settings;
        const { topic, topicId } = this;
        const { namespace } = this.connection.settings;
        const updates = { watchSettings: true, heartbeatMs: STREAM_HEARTBEAT_MS };
        const value = { topic, namespace, group, start, prefetch, ackDeadlineMs, filter, topicId, ...updates };
        const open = encode(pb.SubscribeRequestSchema, { frame: { case: "open", value } });
        this.call = node.start(pb.Events.method.subscribe, open, (message) => {
            const now = performance.now();
            const hasDeliveries = readFrameItems(message, DELIVERIES_FIELD, (reader) => {
                this.onDelivery(new HeldDelivery(this, reader), now);
            });
            if (!hasDeliveries) this.onFrame(fromBinary(pb.SubscribeResponseSchema, message).frame, onOpened);
            this.sink.onChanged();
        });
        return this.call;
    }

    private onFrame(frame: pb.SubscribeResponse["frame"], onOpened: () => void): void {
        if (frame.case === "opened") {
            onOpened();
            this.isOpen = true;
            this.outputAcks.isSupported = frame.value.acceptsOutputs;
            // Nodes that are too old for outputs keep their subscriptions open while they are isolated.
            if (this.call) this.call.activity.keepsConnection = frame.value.acceptsOutputs;
            this.topicId = frame.value.topic?.id ?? 0;
            this.maxDeliveries = frame.value.group?.settings?.maxDeliveries ?? 0;
            this.scheduleExtensions(frame.value.ackDeadlineMs);
            this.flushAcks();
            this.opened.resolve();
        } else if (frame.case === "settings" && frame.value.group) {
            this.maxDeliveries = frame.value.group.settings?.maxDeliveries ?? 0;
            this.scheduleExtensions(frame.value.group.ackDeadlineMs);
            this.extend();
        } else if (frame.case === "epoch") {
            this.advance(frame.value.partition, Number(frame.value.epoch), 0);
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
        held.set(delivery.offset, delivery);
        this.sink.onDelivery(delivery);
    }

    /** Returns a partition's state, after discarding its deliveries if this epoch and dispatch are newer. */
    private advance(partition: number, epoch: number, dispatch: number): PartitionState {
        const known = this.partitions.get(partition);
        if (known && (epoch < known.epoch || (epoch === known.epoch && dispatch <= known.dispatch))) return known;
        for (const delivery of known?.held.values() ?? []) this.discard(delivery);
        const state = { epoch, dispatch, held: new Map<bigint, HeldDelivery>() };
        this.partitions.set(partition, state);
        return state;
    }

    private onStreamLost(): void {
        this.isOpen = false;
        clearInterval(this.extendTimer);
        this.acks.onStreamLost();
        for (const delivery of this.held()) this.discard(delivery);
        this.partitions.clear();
        this.sink.onChanged();
    }

    private scheduleExtensions(ackDeadlineMs: number): void {
        clearInterval(this.extendTimer);
        this.extendTimer = setInterval(() => this.extend(), (ackDeadlineMs || 30_000) / 3);
    }

    private extend(): void {
        const oldestAllowed = performance.now() - this.settings.extendMsMax;
        const isStalled = this.sink.progressAt() < oldestAllowed;
        const unwanted: HeldDelivery[] = [];
        for (const delivery of this.held()) {
            if ((delivery.startedAt ?? delivery.receivedAt) >= oldestAllowed) continue;
            if (delivery.startedAt !== undefined) this.discard(delivery);
            else if (isStalled) unwanted.push(delivery);
        }
        this.release(unwanted);
        for (const ranges of toRangeLists(this.held())) this.send({ case: "extend", value: { ranges } });
        this.sink.onChanged();
    }

    /** Returns deliveries that the application has not seen to the group, without counting a failure. */
    private release(deliveries: HeldDelivery[]): void {
        for (const ranges of toRangeLists(deliveries)) this.send({ case: "nack", value: { ranges, release: true } });
        for (const delivery of deliveries) this.discard(delivery);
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
        for (const frame of this.acks.takeFrames()) this.send(frame);
        const { delayMs } = this.outputAcks;
        if (delayMs === undefined) return;
        clearTimeout(this.outputRetryTimer);
        this.outputRetryTimer = setTimeout(() => this.flushAcks(), Math.ceil(delayMs)).unref();
    }

    private nackRejected(range: OffsetRange, error: WeftError): void {
        const reason = `outputs were rejected: ${error.message}`;
        this.connection.warn(`${this.topic}/${range.partition}/${range.first}: ${reason}`);
        this.send({ case: "nack", value: { ranges: [range], reason: reason.slice(0, REASON_LENGTH_MAX) } });
    }

    private send(frame: RequestFrame): void {
        this.call?.write(encode(pb.SubscribeRequestSchema, { frame }));
    }
}
