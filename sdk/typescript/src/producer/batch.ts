import type { MessageInitShape } from "@bufbuild/protobuf";

import { encode } from "../connection/requests.js";
import { fromProto, WeftError } from "../errors.js";
import * as pb from "../generated/weft/v1/events_pb.js";
import { fieldSize, WireWriter } from "../wire/primitives.js";
import type { AckLevel, HandledOutcome, Receipt } from "./types.js";

const BATCH_BYTES = 128 * 1024;
const BATCH_EVENTS_MAX = 4096;
const FRAME_BYTES = 4 * 1024 * 1024;
const FRAME_BATCHES_MAX = 1024;
const REQUEST_BATCHES_FIELD = 4;
const FRAME_BATCH_FIELD = 1;
const BATCH_EVENT_FIELD = 4;
const NO_OUTCOMES: readonly HandledOutcome[] = Object.freeze([]);

/** An event that awaits its receipt. Only the first call of one of its methods counts. */
export interface PendingEvent {
    /** Identifies the event's producer. */
    readonly owner?: object;
    readonly encoded: Buffer;
    readonly deliverAtMs: number;
    readonly condition: MessageInitShape<typeof pb.ConditionSchema> | undefined;
    succeed(receipt: Receipt): void;
    fail(error: WeftError): void;
}

/** Events of one partition. A batch never changes after it has been given a sequence number. */
export class Batch {
    readonly events: PendingEvent[] = [];
    /** The encoded size of the `events` field. */
    bytes = 0;
    firstSequence = 0;
    requestId = 0;
    firstSentAt: number | undefined;
    state: "unsent" | "sent" | "done" = "unsent";
    /** Whether an earlier attempt ended without a known outcome. */
    mayBeStored = false;
    /** Whether an earlier batch was unresolved when this one was last sent, which explains a `SEQUENCE_GAP`. */
    followsUnresolved = false;
    readonly createdAt = performance.now();

    constructor(
        readonly partition: number,
        private readonly isSingleEvent: boolean,
    ) {}

    get isFull(): boolean {
        return this.isSingleEvent || this.bytes >= BATCH_BYTES || this.events.length >= BATCH_EVENTS_MAX;
    }

    accepts(event: PendingEvent): boolean {
        return !this.isFull && event.encoded.length < BATCH_BYTES && event.deliverAtMs === this.events[0]?.deliverAtMs;
    }

    add(event: PendingEvent): void {
        this.events.push(event);
        this.bytes += fieldSize(event.encoded.length);
    }

    /** Fails the rejected events, gives duplicates their original receipts, and the others consecutive positions. */
    complete(receipt: pb.Receipt, rejected: pb.RejectedEvent[]): void {
        const errors = new Map(rejected.map((event) => [event.index, event.error]));
        const originals = new Map(receipt.duplicates.map((event) => [event.index, event.receipt]));
        const stored: PendingEvent[] = [];
        let valid = 0;
        this.events.splice(0).forEach((event, index) => {
            if (errors.size > 0 && errors.has(index)) return event.fail(fromProto(errors.get(index)));
            const original = originals.get(valid++);
            if (original) succeedAll([event], original);
            else stored.push(event);
        });
        succeedAll(stored, receipt);
    }

    /** Removes and fails the events of one producer. The batch must not have a sequence number yet. */
    withdraw(owner: object, cause: WeftError): void {
        this.bytes = 0;
        for (const event of this.events.splice(0)) {
            if (event.owner === owner) event.fail(cause);
            else this.add(event);
        }
    }

    /** Fails the events of one producer. They are still sent, because other events follow their sequence numbers. */
    disown(owner: object, cause: WeftError): void {
        const error = possiblyStored(cause);
        for (const event of this.events) if (event.owner === owner) event.fail(error);
    }

    /** Fails all events because their session has ended with `cause`. */
    abandon(cause: WeftError): void {
        const error = this.mayBeStored || this.state === "sent" ? possiblyStored(cause) : cause;
        for (const event of this.events.splice(0)) event.fail(error);
    }
}

function possiblyStored(cause: WeftError): WeftError {
    // A deleted topic has no events, whether or not they were stored.
    if (cause.code === "UNKNOWN_TOPIC") return cause;
    const code = cause.code === "UNAUTHENTICATED" ? cause.code : "OUTCOME_UNKNOWN";
    const retry = code === "OUTCOME_UNKNOWN" ? "IF_IDEMPOTENT" : "NEVER";
    return new WeftError(code, `the event may or may not be stored: ${cause.message}`, { retry, cause });
}

function ackLevelOf(ack: pb.Ack): AckLevel {
    if (ack === pb.Ack.HANDLED) return "handled";
    return ack === pb.Ack.ACCEPTED ? "accepted" : "committed";
}

function outcomesByEvent(receipt: pb.Receipt): HandledOutcome[][] {
    const outcomes: HandledOutcome[][] = [];
    for (const { event, group, outcome, result, reason } of receipt.handled) {
        const name = (pb.HandledAs[outcome] ?? "UNSPECIFIED") as HandledOutcome["outcome"];
        (outcomes[event] ??= []).push({ group, outcome: name, result: Buffer.from(result), reason });
    }
    return outcomes;
}

/** Encodes batches as `PublishStreamRequest` messages with `batches` frames. */
export function* encodeFrames(batches: Batch[]): Generator<Buffer> {
    let parts: FramePart[] = [];
    let frameBytes = 0;
    for (const batch of batches) {
        if (parts.length === FRAME_BATCHES_MAX || (parts.length > 0 && frameBytes + batch.bytes > FRAME_BYTES)) {
            yield encodeFrame(parts, frameBytes);
            parts = [];
            frameBytes = 0;
        }
        const header = encode(pb.EventBatchSchema, {
            requestId: BigInt(batch.requestId),
            partition: batch.partition,
            firstSequence: BigInt(batch.firstSequence),
            condition: batch.events[0]?.condition,
        });
        parts.push({ batch, header });
        frameBytes += fieldSize(header.length + batch.bytes);
    }
    if (parts.length > 0) yield encodeFrame(parts, frameBytes);
}

interface FramePart {
    batch: Batch;
    /** All fields of the `EventBatch` except its events. */
    header: Uint8Array;
}

function encodeFrame(parts: FramePart[], frameBytes: number): Buffer {
    // The writer reserves 8 bytes for each varint, so the slack keeps it from growing at the end.
    const writer = new WireWriter(Buffer.allocUnsafe(fieldSize(frameBytes) + 8));
    writer.begin(REQUEST_BATCHES_FIELD, frameBytes);
    for (const { batch, header } of parts) {
        writer.begin(FRAME_BATCH_FIELD, header.length + batch.bytes);
        writer.raw(header);
        for (const event of batch.events) writer.bytes(BATCH_EVENT_FIELD, event.encoded);
    }
    return writer.view();
}

/** Gives the events that a receipt covers their consecutive offsets or tickets. */
function succeedAll(events: PendingEvent[], receipt: pb.Receipt): void {
    const outcomes = outcomesByEvent(receipt);
    const ack = ackLevelOf(receipt.ack);
    const { partition, duplicate } = receipt;
    let { offset, ticket } = receipt;
    events.forEach((event, index) => {
        event.succeed({ partition, offset, ticket, ack, duplicate, handled: outcomes[index] ?? NO_OUTCOMES });
        if (offset !== undefined) offset++;
        if (ticket !== undefined) ticket++;
    });
}
