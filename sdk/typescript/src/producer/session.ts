import { fromBinary } from "@bufbuild/protobuf";

import { Deferred, sharedController } from "../async.js";
import type { Connection } from "../connection/connection.js";
import type { NodeCall, NodeChannel } from "../connection/node.js";
import { encode, keepStreaming, unary } from "../connection/requests.js";
import { STREAM_HEARTBEAT_MS } from "../connection/stream-monitor.js";
import { closedError, fromProto, isStaleToken, toWeftError, WeftError } from "../errors.js";
import { WeftEvent } from "../event.js";
import * as pb from "../generated/weft/v1/events_pb.js";
import { decodeEvent, encodedKey, hasEncodedId } from "../wire/events.js";
import { type Batch, encodeFrames, type PendingEvent } from "./batch.js";
import { PartitionQueue } from "./partition-queue.js";
import { loadWeftPartitioner, murmur2Partitioner, type PartitionFunction } from "./partitioner.js";

/** How long a failed session waits for the responses to its batches in flight. */
const LAST_RESPONSES_MS = 5000;
/** An unnamed session ends after this long without events, which releases its stream. */
const IDLE_MS = 300_000;
/** A shard can be briefly unready on a healthy node, so the client leaves the node only after this many retries. */
const NOT_READY_RETRIES = 2;

export interface SessionSettings {
    topic: string;
    name: string;
    ack: pb.Ack;
    groups: string[];
    handledTimeoutMs: number;
    lingerMs: number;
    timeoutMs: number;
    compresses: boolean;
}

/** One producer ID and epoch, with its sequence numbers. It outlives streams, and ends at the first final error. */
export class ProducerSession {
    /** Resolves when the first stream is open. */
    readonly opened = new Deferred();
    /** Resolves when the session has ended and every event is settled. */
    readonly finished = new Deferred();
    /** Why the session takes no more events. */
    endReason: WeftError | undefined;

    /** The owners of the events, one for each open producer that uses the session. */
    private readonly owners = new Set<object>();
    private readonly stopping = sharedController();
    /** Whether the cluster deduplicates batches of several events. */
    private batchesIds = false;
    /** Events that wait for the topic's settings. */
    private backlog: PendingEvent[] = [];
    private readonly queues = new Map<number, PartitionQueue>();
    /** Partitions that may have a batch to send. */
    private readonly active = new Set<PartitionQueue>();
    private readonly inFlight = new Map<number, Batch>();
    private topic: pb.Topic | undefined;
    /** The highest partition count that a node has reported. */
    private partitions = 0;
    private partitionOf: PartitionFunction = murmur2Partitioner;
    private nextKeyless = Math.floor(Math.random() * 1024);
    private nextRequestId = 1;
    private call: NodeCall | undefined;
    /** The node of the current stream, if that stream is compressed. */
    private isOpen = false;
    private isSendScheduled = false;
    private lastError: WeftError | undefined;
    private activeAt = performance.now();
    private wakeTimer: NodeJS.Timeout | undefined;
    private endTimer: NodeJS.Timeout | undefined;
    private readonly watchdog: NodeJS.Timeout;

    /** The session sends nothing until `predecessor` has finished, which keeps events in order. */
    constructor(
        private readonly connection: Connection,
        private readonly settings: SessionSettings,
        predecessor: Promise<void> | undefined,
    ) {
        this.watchdog = setInterval(() => this.checkProgress(), Math.min(1000, settings.timeoutMs / 4));
        this.run(predecessor).catch((error) => this.abort(toWeftError(error)));
    }

    add(event: PendingEvent): void {
        const { topic } = this;
        if (!topic) return void this.backlog.push(event);
        if (event.encoded.length > topic.eventBytesMax) return event.fail(tooLarge(event, topic));

        let key = encodedKey(event.encoded);
        let mustBeAlone = event.condition !== undefined;
        if (topic.dedupWindowMs > 0 && hasEncodedId(event.encoded)) {
            mustBeAlone ||= !this.batchesIds;
            if (key === undefined) {
                const { id, source } = decodeEvent(event.encoded, new WeftEvent());
                key = Buffer.from(`${source}\0${id}`);
            }
        }
        const queue = this.queue(key ? this.partitionOf(key, this.partitions) : this.nextKeyless++ % this.partitions);
        if (queue.add(event, mustBeAlone)) this.activate(queue);
    }

    join(owner: object): void {
        this.owners.add(owner);
    }

    /** Fails the events of a closed producer. The last producer also ends the session. */
    leave(owner: object): void {
        const cause = closedError("producer");
        this.owners.delete(owner);
        if (this.owners.size === 0) return this.abort(cause);
        for (const event of this.backlog.splice(0)) {
            if (event.owner === owner) event.fail(cause);
            else this.backlog.push(event);
        }
        for (const queue of this.queues.values()) queue.withdraw(owner, cause);
    }

    /** Ends the session at once, and fails its events. */
    abort(reason: WeftError): void {
        const cause = (this.endReason ??= reason);
        clearInterval(this.watchdog);
        clearTimeout(this.wakeTimer);
        clearTimeout(this.endTimer);
        this.stopping.abort();
        this.call?.cancel();
        for (const event of this.backlog.splice(0)) event.fail(cause);
        for (const { firstSentAt, state } of [...this.queues.values()].flatMap((queue) => queue.abandon(cause))) {
            if (firstSentAt === undefined || state === "done") continue;
            this.connection.settings.metrics?.onBatchEnded(this.settings.topic, firstSentAt, cause);
        }
        this.opened.reject(cause);
        this.finished.resolve();
    }

    private async run(predecessor: Promise<void> | undefined): Promise<void> {
        await predecessor;
        const { name, timeoutMs } = this.settings;
        const { signal } = this.stopping;
        const weftPartitioner = await loadWeftPartitioner();
        const options = { idempotent: true, timeoutMs, signal };
        const identity = await unary(this.connection, pb.Events.method.openProducer, { name }, options);
        this.batchesIds = identity.batchesIds;
        const error = await keepStreaming(this.connection, {
            description: `producer of topic ${this.settings.topic}`,
            stop: signal,
            open: (node, onOpened) =>
                this.openStream(node, identity, (topic) => {
                    onOpened();
                    const isMurmur2 = topic.partitioner === pb.Partitioner.MURMUR2;
                    this.partitionOf = isMurmur2 ? murmur2Partitioner : weftPartitioner;
                    this.onTopic(topic);
                }),
            onLost: (error) => this.onStreamLost(error),
            isTransient: (error) => error.retry !== "NEVER",
        });
        if (error) this.abort(error);
    }

    private openStream(
        node: NodeChannel,
        identity: pb.OpenProducerResponse,
        onTopic: (topic: pb.Topic) => void,
    ): NodeCall {
        const { topic, ack, groups, handledTimeoutMs } = this.settings;
        const value = {
            topic,
            namespace: this.connection.settings.namespace,
            ack,
            groups,
            handledTimeoutMs,
            watchSettings: true,
            heartbeatMs: STREAM_HEARTBEAT_MS,
            followsPartitions: true,
            knownPartitions: this.partitions,
            topicId: this.topic?.id,
            producerId: identity.producerId,
            producerEpoch: identity.producerEpoch,
        };
        const open = encode(pb.PublishStreamRequestSchema, { frame: { case: "open", value } });
        const { compresses } = this.settings;
        const onMessage = (message: Buffer) => {
            const { opened, answers } = fromBinary(pb.PublishStreamResponseSchema, message);
            if (opened?.topic) onTopic(opened.topic);
            for (const answer of answers) this.onAnswer(answer);
            if (this.endReason && this.inFlight.size === 0) this.abort(this.endReason);
        };
        return (this.call = node.start(pb.Events.method.publishStream, open, onMessage, { compresses }));
    }

    private onTopic(topic: pb.Topic): void {
        this.topic = topic;
        // Buffered events keep their partition, where they may already be stored.
        this.partitions = Math.max(this.partitions, topic.partitions);
        this.isOpen = true;
        this.opened.resolve();
        for (const event of this.backlog.splice(0)) this.add(event);
        for (const queue of this.queues.values()) this.activate(queue);
    }

    private onAnswer(answer: pb.PublishAnswer): void {
        const batch = this.inFlight.get(Number(answer.requestId));
        if (!batch) return;
        this.inFlight.delete(batch.requestId);
        const queue = this.queue(batch.partition);
        this.activate(queue);
        this.activeAt = performance.now();
        if (answer.result.case === "receipt") {
            const { metrics } = this.connection.settings;
            metrics?.onSent(this.settings.topic, batch.events.length - answer.rejected.length);
            metrics?.onBatchEnded(this.settings.topic, batch.firstSentAt ?? this.activeAt);
            queue.onReceipt(batch, this.activeAt);
            batch.complete(answer.result.value, answer.rejected);
            return;
        }
        const reported = fromProto(answer.result.value);
        const error = this.call?.classify(reported) ?? reported;
        if (!queue.onError(batch, error, this.activeAt)) this.end(error);
        else if (error.code !== "SEQUENCE_GAP") this.lastError = error;
        const isNodeUnready = error.code === "NOT_READY" && queue.failures >= NOT_READY_RETRIES;
        if (isNodeUnready || isStaleToken(error)) this.call?.cancel(error);
    }

    private onStreamLost(error: WeftError): void {
        this.isOpen = false;
        this.lastError = error;
        // A node answers every batch that it has accepted before it ends the stream for a missing permission.
        if (error.code === "PERMISSION_DENIED") for (const batch of this.inFlight.values()) batch.state = "unsent";
        this.inFlight.clear();
        for (const queue of this.queues.values()) queue.onStreamLost();
        if (this.endReason) this.abort(this.endReason);
    }

    /** Stops sending, and aborts when the batches in flight have their responses. */
    private end(reason: WeftError): void {
        if (this.endReason) return;
        this.endReason = reason;
        if (this.inFlight.size === 0) return this.abort(reason);
        this.endTimer = setTimeout(() => this.abort(reason), Math.min(LAST_RESPONSES_MS, this.settings.timeoutMs));
    }

    private queue(partition: number): PartitionQueue {
        let queue = this.queues.get(partition);
        if (!queue) this.queues.set(partition, (queue = new PartitionQueue(partition)));
        return queue;
    }

    private activate(queue: PartitionQueue): void {
        this.active.add(queue);
        if (this.isSendScheduled) return;
        this.isSendScheduled = true;
        setImmediate(() => {
            this.isSendScheduled = false;
            this.send();
        });
    }

    private send(): void {
        clearTimeout(this.wakeTimer);
        if (!this.isOpen || this.endReason) return;
        const now = performance.now();
        const ready: Batch[] = [];
        let wakeAt = Infinity;
        for (const queue of this.active) {
            const dueAt = queue.takeReady(now, this.settings.lingerMs, ready);
            if (dueAt === Infinity) this.active.delete(queue);
            wakeAt = Math.min(wakeAt, dueAt);
        }
        for (const batch of ready) {
            batch.requestId = this.nextRequestId++;
            batch.firstSentAt ??= now;
            this.inFlight.set(batch.requestId, batch);
        }
        for (const frame of encodeFrames(ready)) this.call?.write(frame);
        if (wakeAt < Infinity) this.wakeTimer = setTimeout(() => this.send(), Math.ceil(wakeAt - now));
    }

    private checkProgress(): void {
        const { topic, name, ack, handledTimeoutMs, timeoutMs } = this.settings;
        const now = performance.now();
        const busy = [...this.queues.values()].filter((queue) => !queue.isIdle);
        if (this.topic && busy.length === 0) {
            if (!name && now - this.activeAt > IDLE_MS) this.abort(closedError("idle producer session"));
            return;
        }
        const since = this.topic ? Math.min(...busy.map((queue) => queue.progressAt)) : this.activeAt;
        const allowanceMs = ack === pb.Ack.HANDLED && this.topic ? handledTimeoutMs || 30_000 : 0;
        if (now - since < timeoutMs + allowanceMs) return;

        const cause = this.connection.current ? this.lastError : this.connection.unreachable();
        const message = `publishing to topic ${topic} made no progress for ${timeoutMs} ms`;
        const detailed = cause ? `${message}: ${cause.message}` : message;
        const code = cause?.retry === "SAME" ? cause.code : "DEADLINE";
        this.end(new WeftError(code, detailed, { retry: "SAME", cause }));
    }
}

function tooLarge(event: PendingEvent, topic: pb.Topic): WeftError {
    const message =
        `the event has ${event.encoded.length} bytes, but topic ${topic.name} allows ${topic.eventBytesMax}; ` +
        "send less data or raise the topic's event_bytes_max";
    return new WeftError("TOO_LARGE", message, { limit: "event_bytes_max", limitMax: topic.eventBytesMax });
}
