import type { CallOptions } from "../connection/requests.js";
import { type WaitOptions, withDeadline } from "../deadline.js";
import { checkInteger, invalidArgument, WeftError } from "../errors.js";
import { type Bytes, type EventOptions, StoredEvent, type WeftEvent } from "../event.js";
import type { OptionsKind } from "../known-options.js";
import type { Payload } from "../serializer.js";
import { checkBytes, readEvent } from "../wire/events.js";
import type { WireReader } from "../wire/primitives.js";
import type { Output } from "./outputs.js";

const RESULT_BYTES_MAX = 4096;
const DELAY_MS_MAX = 2 ** 32 - 1;

/** Options of {@link Delivery.nack}. */
export interface NackOptions {
    /** Delay before redelivery, in milliseconds: at most 49 days (2^32 - 1). Defaults to the group's backoff. */
    delayMs?: number;
    /** Recorded with the event if it is dead-lettered. */
    reason?: string;
}

/** An ack that publishes events: `order.ack({ publish: [{ topic: "invoices", data, key: order.key }] })`. */
export interface PublishingAck {
    /**
     * At most 1,000 events and 4 MiB. They are published exactly once if this ack takes effect, and never otherwise.
     * If the cluster rejects them, the event is nacked.
     */
    publish: readonly Output[];
    /** At most 4 KiB for a publisher that waits with `handled`. */
    result?: Bytes;
}

export interface NackContent extends NackOptions {
    park?: boolean;
    postpone?: boolean;
}

export interface AckContent {
    result?: Uint8Array;
    publish?: readonly Output[];
}

/** A consumer's event. Its deadline is extended until it is settled; later acks and nacks are ignored. */
export interface Delivery extends StoredEvent {
    /** The delivery count, starting at 1. */
    readonly attempt: number;
    /** Aborted when the delivery becomes stale, as by a node's crash, the timeout or the job's cancellation. */
    readonly signal: AbortSignal;
    /**
     * Acks without waiting. `result`, at most 4 KiB, goes to a publisher that waits with `handled`. Throws
     * `INVALID_ARGUMENT` if the delivery is already settled, and outputs or a result would be dropped.
     */
    ack(result?: Bytes | PublishingAck): void;
    /** Acks and waits for the commit. Rejects with `STALE_EPOCH` if the delivery is stale. */
    ackConfirmed(result?: Bytes | PublishingAck, options?: WaitOptions): Promise<void>;
    /** Requests a redelivery. Throws `INVALID_ARGUMENT` if the delay exceeds 49 days. */
    nack(options?: NackOptions): void;
    /** Requests a redelivery after `delayMs`, without using an attempt. Throws `INVALID_ARGUMENT` above 49 days. */
    postpone(delayMs: number): void;
    /** Moves the event to the group's dead-letter topic. */
    park(reason?: string): void;
    /** Replies to an event sent with `client.request`. This does not ack it. */
    reply(data: Payload, options?: EventOptions, limits?: CallOptions): Promise<void>;
}

/** The subscription that a delivery came from. */
export interface DeliverySource {
    /** The delivery limit of the group, or 0. */
    readonly maxDeliveries: number;
    readonly keepsResults?: boolean;
    warnOfUnknown(kind: OptionsKind, options: unknown): void;
    ack(delivery: HeldDelivery, content: AckContent): void;
    /** Receives the ack of a stale delivery whose job has finished without knowing that. */
    ackStale?(delivery: HeldDelivery, content: AckContent): void;
    ackConfirmed(delivery: HeldDelivery, content: AckContent): Promise<void>;
    nack(delivery: HeldDelivery, frame: NackContent): void;
    reply(request: WeftEvent, data: Payload, options?: EventOptions, limits?: CallOptions): Promise<void>;
}

export class HeldDelivery extends StoredEvent implements Delivery {
    attempt = 0;
    epoch = 0;
    dispatch = 0;
    receivedAt = 0;
    /** When the delivery returns to the group, unless the application has started it. */
    releaseAt = 0;
    /** When the application got the delivery; undefined while it waits in the client. */
    startedAt: number | undefined;
    state: "held" | "settled" | "stale" = "held";
    /** Whether another call has taken the place of the delivery's handler. */
    isHung = false;
    /** When the delivery became stale in its handler, or that handler last caused the nack of a redelivery. */
    failedAt = 0;
    readonly #source: DeliverySource;
    /** Created on first use, because an `AbortController` costs more than decoding the event. */
    #controller: AbortController | undefined;
    #hasOutcome = false;

    /** Reads a length-delimited `weft.v1.Delivery`. */
    constructor(source: DeliverySource, reader: WireReader) {
        super();
        this.#source = source;
        for (const end = reader.fieldEnd(); reader.position < end;) {
            const tag = reader.varint();
            const field = tag >>> 3;
            if (field === 1) this.partition = reader.varint();
            else if (field === 2) this.offset = reader.uint64();
            else if (field === 3) this.epoch = reader.varint();
            else if (field === 4) this.attempt = reader.varint();
            else if (field === 5) readEvent(reader, reader.fieldEnd(), this);
            else if (field === 6) this.dispatch = reader.varint();
            else reader.skip(tag);
        }
    }

    get position(): string {
        return `${this.topic}/${this.partition}/${this.offset}`;
    }

    /** Whether a nack for another event's fault could dead-letter this one, or repeat without end. */
    get mustFailAlone(): boolean {
        return this.attempt > 1 || this.#source.maxDeliveries === 1;
    }

    /** Whether the group keeps results, and this delivery can still get one. */
    get awaitsResult(): boolean {
        return this.state === "held" && this.#source.keepsResults === true;
    }

    get signal(): AbortSignal {
        this.#controller ??= new AbortController();
        if (this.state === "stale") this.#controller.abort(staleError());
        return this.#controller.signal;
    }

    ack(result?: Bytes | PublishingAck): void {
        const content = contentOf(result, this.#source);
        if (this.state === "held") {
            this.#source.ack(this, content);
        } else if (this.#hasOutcome) {
            if (content.result?.length || [content.publish ?? []].flat().length > 0) throw alreadySettled();
        } else if (!this.#controller) {
            // A job that has the signal may have returned early.
            this.#source.ackStale?.(this, content);
        }
        this.#hasOutcome = true;
    }

    async ackConfirmed(result?: Bytes | PublishingAck, options: WaitOptions = {}): Promise<void> {
        this.#hasOutcome = true;
        if (this.state === "stale") throw staleError();
        if (this.state === "settled") throw new WeftError("FAILED_PRECONDITION", "the delivery is already settled");
        await withDeadline("the ack", options, () => this.#source.ackConfirmed(this, contentOf(result, this.#source)));
    }

    nack(options: NackOptions = {}): void {
        if (typeof options !== "object") throw invalidArgument("nack takes options, such as { delayMs: 1000 }");
        this.#source.warnOfUnknown("nack", options);
        const delayMs = checkInteger("delayMs", options.delayMs ?? 0, 0, DELAY_MS_MAX);
        this.#hasOutcome = true;
        if (this.state === "held") this.#source.nack(this, { delayMs, reason: options.reason });
    }

    postpone(delayMs: number): void {
        checkInteger("delayMs", delayMs, 0, DELAY_MS_MAX);
        this.#hasOutcome = true;
        if (this.state === "held") this.#source.nack(this, { postpone: true, delayMs });
    }

    park(reason?: string): void {
        this.#hasOutcome = true;
        if (this.state === "held") this.#source.nack(this, { park: true, reason });
    }

    reply(data: Payload, options?: EventOptions, limits?: CallOptions): Promise<void> {
        return this.#source.reply(this, data, options, limits);
    }

    markStale(): void {
        this.state = "stale";
        this.#controller?.abort(staleError());
    }
}

function alreadySettled(): WeftError {
    return invalidArgument("the delivery is already settled; pass all outputs and the result to its first ack");
}

function staleError(): WeftError {
    return new WeftError("STALE_EPOCH", "the delivery is stale; unless it was cancelled, the event is redelivered");
}

function contentOf(given: Bytes | PublishingAck | undefined, source: DeliverySource): AckContent {
    if (typeof given !== "object" || given === null || !("publish" in given)) return { result: resultBytes(given) };
    source.warnOfUnknown("ack", given);
    for (const output of [given.publish].flat()) source.warnOfUnknown("output", output);
    return { result: resultBytes(given.result), publish: given.publish };
}

export function resultBytes(result: Bytes | undefined): Uint8Array | undefined {
    if (result === undefined) return undefined;
    const bytes = Buffer.from(checkBytes("result", result));
    if (bytes.length <= RESULT_BYTES_MAX) return bytes;
    const message = `the result has ${bytes.length} bytes; attach at most ${RESULT_BYTES_MAX} to an ack`;
    throw new WeftError("TOO_LARGE", message, { limit: "result_bytes_max", limitMax: RESULT_BYTES_MAX });
}
