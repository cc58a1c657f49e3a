import type { MessageInitShape } from "@bufbuild/protobuf";

import { Deferred } from "../async.js";
import { fromProto, type WeftError } from "../errors.js";
import type * as pb from "../generated/weft/v1/events_pb.js";
import type { HeldDelivery } from "./delivery.js";
import type { OutputAcks } from "./outputs.js";

const FRAME_RANGES_MAX = 4096;
/** An ack that is rejected this often is dropped, and its events are redelivered. */
const ATTEMPTS_MAX = 20;

export type RequestFrame = MessageInitShape<typeof pb.SubscribeRequestSchema>["frame"];

export interface OffsetRange {
    partition: number;
    epoch: bigint;
    dispatch: number;
    first: bigint;
    last: bigint;
}

/** Sorts deliveries, merges them into ranges, and splits those into lists that each fit in a frame. */
export function toRangeLists(deliveries: HeldDelivery[]): OffsetRange[][] {
    deliveries.sort((a, b) => a.partition - b.partition || (a.offset < b.offset ? -1 : 1));
    const lists: OffsetRange[][] = [];
    let list: OffsetRange[] = [];
    let range: OffsetRange | undefined;
    let rangeEpoch = 0;
    for (const { partition, epoch, dispatch, offset } of deliveries) {
        const isSameSeries = range?.partition === partition && rangeEpoch === epoch && range.dispatch === dispatch;
        if (range && isSameSeries && range.last + 1n === offset) {
            range.last = offset;
            continue;
        }
        range = { partition, epoch: BigInt(epoch), dispatch, first: offset, last: offset };
        rangeEpoch = epoch;
        if (list.length === FRAME_RANGES_MAX) list = [];
        if (list.push(range) === 1) lists.push(list);
    }
    return lists;
}

/** Returns the first ranges that together have at most `eventsMax` events. */
export function firstRanges(ranges: OffsetRange[], eventsMax: number): OffsetRange[] {
    let events = 0;
    return ranges.filter(({ first, last }) => (events += Number(last - first) + 1) <= eventsMax);
}

export function rangeOf({ partition, epoch, dispatch, offset }: HeldDelivery): OffsetRange {
    return { partition, epoch: BigInt(epoch), dispatch, first: offset, last: offset };
}

/** Whether one range of a partition has all deliveries of another. */
export function covers(outer: OffsetRange, { epoch, dispatch, first, last }: OffsetRange): boolean {
    return outer.epoch === epoch && outer.dispatch === dispatch && outer.first <= first && last <= outer.last;
}

interface PendingAck {
    ranges: OffsetRange[];
    result?: Uint8Array;
    confirmation?: Deferred;
    isSent: boolean;
    rejections: number;
}

/** Gathers acks into frames, and keeps each frame until the node confirms it. */
export class AckTracker {
    private gathered: HeldDelivery[] = [];
    private readonly pending = new Map<bigint, PendingAck>();
    private nextRequestId = 1n;
    private emptied: Deferred | undefined;

    constructor(private readonly outputs: OutputAcks) {}

    /** An ack with a result or a confirmation gets a frame of its own. */
    add(delivery: HeldDelivery, result?: Uint8Array, confirmation?: Deferred): void {
        if (result || confirmation) this.track(toRangeLists([delivery]).flat(), result, confirmation);
        else this.gathered.push(delivery);
    }

    /** Returns the frames that the current stream has not received. */
    takeFrames(): RequestFrame[] {
        for (const ranges of toRangeLists(this.gathered)) this.track(ranges);
        this.gathered = [];
        const frames: RequestFrame[] = [];
        for (const [requestId, ack] of this.pending) {
            if (!ack.isSent) frames.push({ case: "ack", value: { requestId, ranges: ack.ranges, result: ack.result } });
            ack.isSent = true;
        }
        frames.push(...this.outputs.takeFrames(() => this.nextRequestId++));
        if (this.isEmpty) this.emptied?.resolve();
        return frames;
    }

    /** Returns true if some ranges must be sent again. */
    onAnswer(answer: pb.AckAnswer): boolean {
        const ack = this.pending.get(answer.requestId);
        if (!ack) return false;
        const refusals = answer.refused.map(({ range, error }) => ({ range, error: fromProto(error) }));
        const transient = refusals.filter(({ error }) => error.retry !== "NEVER");
        if (transient.length > 0 && ++ack.rejections < ATTEMPTS_MAX) {
            if (transient.every(({ range }) => range)) ack.ranges = transient.flatMap(({ range }) => range ?? []);
            ack.isSent = false;
            return true;
        }
        if (refusals[0]) ack.confirmation?.reject(refusals[0].error);
        else ack.confirmation?.resolve();
        this.pending.delete(answer.requestId);
        if (this.isEmpty) this.emptied?.resolve();
        return false;
    }

    onStreamLost(): void {
        this.outputs.onStreamLost();
        for (const ack of this.pending.values()) ack.isSent = false;
    }

    /** The events whose acks the node has not confirmed. */
    get ranges(): OffsetRange[] {
        const tracked = [...this.pending.values()].flatMap((ack) => ack.ranges);
        return [...this.outputs.ranges, ...tracked, ...toRangeLists(this.gathered).flat()];
    }

    get isEmpty(): boolean {
        return this.pending.size === 0 && this.gathered.length === 0 && this.outputs.isEmpty;
    }

    /** Resolves when every ack has its response, or has been abandoned. */
    async confirmed(): Promise<void> {
        if (!this.isEmpty) await (this.emptied = new Deferred()).promise;
    }

    abandon(error: WeftError): void {
        this.outputs.abandon(error);
        for (const ack of this.pending.values()) ack.confirmation?.reject(error);
        this.pending.clear();
        this.gathered = [];
        this.emptied?.resolve();
    }

    private track(ranges: OffsetRange[], result?: Uint8Array, confirmation?: Deferred): void {
        this.pending.set(this.nextRequestId++, { ranges, result, confirmation, isSent: false, rejections: 0 });
    }
}
