import { backoffMs } from "../async.js";
import type { WeftError } from "../errors.js";
import { Queue } from "../queue.js";
import { Batch, type PendingEvent } from "./batch.js";

/** A partition's leader keeps the receipts of this many batches, so an older one could not be retried. */
const WINDOW_BATCHES = 16;

/** Decides which batches of one partition to send, and when. */
export class PartitionQueue {
    /** When the partition last received a receipt or stopped being idle. */
    progressAt = 0;
    /** The number of retries since the last receipt. */
    failures = 0;

    private readonly unnumbered = new Queue<Batch>();
    /** The numbered batches, from the oldest unresolved one to the newest. */
    private readonly window: Batch[] = [];
    private nextSequence = 0;
    /** When to resend the window; undefined unless a batch has failed. */
    private retryAt: number | undefined;

    constructor(private readonly partition: number) {}

    get isIdle(): boolean {
        return this.window.length === 0 && this.unnumbered.length === 0;
    }

    /** Adds an event. Returns true if that can change what {@link takeReady} returns or when. */
    add(event: PendingEvent, mustBeAlone: boolean): boolean {
        const last = this.unnumbered.last;
        if (last && !mustBeAlone && last.accepts(event)) {
            last.add(event);
            return last.isFull;
        }
        const batch = new Batch(this.partition, mustBeAlone);
        if (this.isIdle) this.progressAt = batch.createdAt;
        batch.add(event);
        this.unnumbered.push(batch);
        return true;
    }

    /** Appends the batches to send now to `ready`. Returns when to call again if no response arrives until then. */
    takeReady(now: number, lingerMs: number, ready: Batch[]): number {
        if (this.retryAt !== undefined) {
            if (this.window.some((batch) => batch.state === "sent")) return Infinity;
            if (now < this.retryAt) return this.retryAt;
            this.retryAt = undefined;
            this.failures++;
            for (const batch of this.window) {
                if (batch.state === "unsent") ready.push(this.markSent(batch));
            }
        }
        for (let batch; this.window.length < WINDOW_BATCHES && (batch = this.unnumbered.first);) {
            const canGather = this.window.length > 0 && this.unnumbered.length === 1 && !batch.isFull;
            if (canGather && now < batch.createdAt + lingerMs) return batch.createdAt + lingerMs;
            this.unnumbered.shift();
            batch.firstSequence = this.nextSequence;
            this.nextSequence += batch.events.length;
            this.window.push(batch);
            ready.push(this.markSent(batch));
        }
        return Infinity;
    }

    onReceipt(batch: Batch, now: number): void {
        batch.state = "done";
        this.progressAt = now;
        this.failures = 0;
        while (this.window[0]?.state === "done") this.window.shift();
    }

    /** Schedules a retry, or returns false if the error is final. */
    onError(batch: Batch, error: WeftError, now: number): boolean {
        batch.state = "unsent";
        batch.mayBeStored ||= error.retry === "IF_IDEMPOTENT";
        if (error.retry === "NEVER" && !(error.code === "SEQUENCE_GAP" && batch.followsUnresolved)) return false;
        this.retryAt = Math.max(this.retryAt ?? 0, now + (error.retryAfterMs ?? backoffMs(this.failures + 1)));
        return true;
    }

    onStreamLost(): void {
        for (const batch of this.window) {
            if (batch.state !== "sent") continue;
            batch.state = "unsent";
            batch.mayBeStored = true;
            this.retryAt ??= 0;
        }
    }

    /** Fails the events of one producer. */
    withdraw(owner: object, cause: WeftError): void {
        for (const batch of this.window) batch.disown(owner, cause);
        for (const batch of this.unnumbered.drain()) {
            batch.withdraw(owner, cause);
            if (batch.events.length > 0) this.unnumbered.push(batch);
        }
    }

    /** Fails the events of all batches, and returns the batches. */
    abandon(cause: WeftError): Batch[] {
        const batches = [...this.window.splice(0), ...this.unnumbered.drain()];
        for (const batch of batches) batch.abandon(cause);
        return batches;
    }

    private markSent(batch: Batch): Batch {
        batch.state = "sent";
        batch.followsUnresolved = batch !== this.window[0];
        return batch;
    }
}
