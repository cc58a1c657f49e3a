import { create, fromBinary } from "@bufbuild/protobuf";

import { backoffMs, type Deferred } from "../async.js";
import { checkName, checkOptions, fromProto, invalidArgument, WeftError } from "../errors.js";
import type { EventOptions } from "../event.js";
import * as pb from "../generated/weft/v1/events_pb.js";
import type { Payload } from "../serializer.js";
import type { OpenTelemetryApi } from "../tracing.js";
import { dueTimeMs, encodeEvent } from "../wire/events.js";
import { fieldSize } from "../wire/primitives.js";
import type { OffsetRange, RequestFrame } from "./acks.js";

const ACK_OUTPUTS_MAX = 1000;
const ACK_BYTES_MAX = 4 << 20;
const FRAME_BYTES = 1 << 20;
const FRAME_ACKS_MAX = 1000;
const FRAME_OUTPUTS_MAX = 4096;
const FRAMES_IN_FLIGHT_MAX = 4;

/** An event that an ack publishes. */
export interface Output extends EventOptions {
    topic: string;
    data: Payload;
    /** Defaults to the namespace of the acked event. */
    namespace?: string;
}

export interface EncodedOutputs {
    outputs: pb.Output[];
    bytes: number;
}

/** Copies and validates the outputs of one ack. */
export function encodeOutputs(given: readonly Output[], tracing: OpenTelemetryApi | undefined): EncodedOutputs {
    if (!Array.isArray(given)) throw invalidArgument("publish must be an array, such as [{ topic, data }]");
    checkLimit(given.length, ACK_OUTPUTS_MAX, "outputs");
    let bytes = 0;
    const outputs = given.map((output: Output) => {
        checkOptions(output);
        const topic = checkName("an output's topic", output.topic);
        const namespace = output.namespace ? checkName("an output's namespace", output.namespace) : "";
        const event = encodeEvent(output.data, output, dueTimeMs(output), tracing);
        bytes += fieldSize(event.length) + fieldSize(topic.length) + (namespace ? fieldSize(namespace.length) : 0);
        return create(pb.OutputSchema, { topic, namespace, event: fromBinary(pb.EventSchema, event) });
    });
    checkLimit(bytes, ACK_BYTES_MAX, "bytes of outputs");
    return { outputs, bytes };
}

function checkLimit(count: number, limitMax: number, unit: string): void {
    if (count <= limitMax) return;
    throw new WeftError("TOO_LARGE", `the ack has ${count} ${unit}, but at most ${limitMax} are allowed`, { limitMax });
}

/** Whether the event is no longer in flight for this consumer. */
function isStale(error: WeftError): boolean {
    return error.code === "STALE_EPOCH" || error.code === "FAILED_PRECONDITION";
}

export interface OutputAck extends EncodedOutputs {
    range: OffsetRange;
    result?: Uint8Array;
    confirmation?: Deferred;
}

interface PendingAck extends OutputAck {
    attempts: number;
    mayBeApplied: boolean;
}

/** Batches acks with outputs, and repeats them until they have a final result. They never become plain acks. */
export class OutputAcks {
    /** Whether the node of the current stream accepts outputs. */
    private queued: PendingAck[] = [];
    private readonly inFlight = new Map<bigint, PendingAck[]>();
    private retryAt = 0;

    /** `onRejected` receives each failed ack whose event is still in flight. */
    constructor(private readonly onRejected: (range: OffsetRange, error: WeftError) => void) {}

    get isEmpty(): boolean {
        return this.queued.length === 0 && this.inFlight.size === 0;
    }

    /** Milliseconds until the next frame is due; undefined if there is none, or it waits for a response. */
    get delayMs(): number | undefined {
        if (this.queued.length === 0 || this.inFlight.size === FRAMES_IN_FLIGHT_MAX) return undefined;
        return Math.max(0, this.retryAt - performance.now());
    }

    get ranges(): OffsetRange[] {
        return [...this.inFlight.values(), this.queued].flat().map((ack) => ack.range);
    }

    add(ack: OutputAck): void {
        this.queued.push({ ...ack, attempts: 0, mayBeApplied: false });
    }

    takeFrames(nextRequestId: () => bigint): RequestFrame[] {
        const frames: RequestFrame[] = [];
        while (this.delayMs === 0) {
            const requestId = nextRequestId();
            const batch = this.takeBatch();
            this.inFlight.set(requestId, batch);
            const acks = batch.map(({ range, outputs, result }) => ({ ranges: [range], outputs, result }));
            frames.push({ case: "ackPublish", value: { requestId, acks } });
        }
        return frames;
    }

    /** Returns false if the response belongs to another kind of frame. */
    onAnswer({ requestId, refused }: pb.AckAnswer): boolean {
        const batch = this.inFlight.get(requestId);
        if (!batch) return false;
        this.inFlight.delete(requestId);
        const retries: PendingAck[] = [];
        for (const ack of batch) {
            const { partition, first } = ack.range;
            const refusal = refused.find(
                ({ range }) => !range || (range.partition === partition && range.first <= first && first <= range.last),
            );
            if (!refusal) {
                ack.confirmation?.resolve();
                continue;
            }
            const error = fromProto(refusal.error);
            ack.mayBeApplied ||= error.retry === "IF_IDEMPOTENT";
            if (error.retry === "NEVER" || isStale(error)) {
                this.reject(ack, error);
            } else {
                retries.push(ack);
                this.retryAt = performance.now() + Math.max(backoffMs(++ack.attempts), error.retryAfterMs ?? 0);
            }
        }
        this.queued.unshift(...retries);
        return true;
    }

    onStreamLost(): void {
        const sent = [...this.inFlight.values()].flat();
        for (const ack of sent) ack.mayBeApplied = true;
        this.queued = [...sent, ...this.queued];
        this.inFlight.clear();
    }

    abandon(error: WeftError): void {
        this.onStreamLost();
        for (const ack of this.queued.splice(0)) ack.confirmation?.reject(error);
    }

    private takeBatch(): PendingAck[] {
        let count = 0;
        let bytes = 0;
        let outputs = 0;
        const events = new Set<string>();
        for (const ack of this.queued) {
            // A refusal names only an event, so a late ack and that of the redelivery cannot share a frame.
            const event = `${ack.range.partition}/${ack.range.first}`;
            if (events.has(event)) break;
            events.add(event);
            bytes += ack.bytes + (ack.result?.length ?? 0);
            outputs += ack.outputs.length;
            if (count > 0 && (count === FRAME_ACKS_MAX || bytes > FRAME_BYTES || outputs > FRAME_OUTPUTS_MAX)) break;
            count++;
        }
        return this.queued.splice(0, count);
    }

    private reject(ack: PendingAck, error: WeftError): void {
        if (!isStale(error)) this.onRejected(ack.range, error);
        if (!ack.mayBeApplied) return ack.confirmation?.reject(error);
        const message = `an earlier attempt of the ack may have taken effect: ${error.message}`;
        ack.confirmation?.reject(new WeftError("OUTCOME_UNKNOWN", message, { retry: "IF_IDEMPOTENT" }));
    }
}
