import { Deferred } from "../async.js";
import { WeftError } from "../errors.js";
import type { PendingEvent } from "./batch.js";
import type { Receipt } from "./types.js";

/** The approximate memory that a buffered event takes besides its encoding. */
const EVENT_OVERHEAD_BYTES = 256;
/** A promise cannot block its caller, so callers that do not wait are rejected at this multiple of the capacity. */
const OVERDRAFT_FACTOR = 8;
const RESOLVED = Promise.resolve();

/** The events that were added between two calls of `flushed`. */
class FlushGroup {
    unsettled = 0;
    settled: Deferred | undefined;
}

/** Accounts for a producer's unacknowledged events, for backpressure and flushing. */
export class ProducerBuffer {
    private bytes = 0;
    private group = new FlushGroup();
    private earlierGroups: Promise<unknown> = RESOLVED;
    private capacityFreed: Deferred | undefined;

    constructor(private readonly capacityBytes: number) {}

    /** Resolves when the buffer is below its capacity. */
    ready(): Promise<void> {
        return this.bytes < this.capacityBytes ? RESOLVED : (this.capacityFreed ??= new Deferred()).promise;
    }

    /** Resolves when every event added so far is settled. */
    flushed(): Promise<unknown> {
        if (this.group.unsettled > 0) {
            const settled = (this.group.settled = new Deferred());
            this.earlierGroups = this.earlierGroups.then(() => settled.promise);
            this.group = new FlushGroup();
        }
        return this.earlierGroups;
    }

    reserve(encoded: Buffer): FlushGroup {
        const limitMax = this.capacityBytes * OVERDRAFT_FACTOR;
        if (this.bytes >= limitMax) {
            const message = `the producer holds ${this.bytes} unacknowledged bytes; await receipts, push() or ready()`;
            throw new WeftError("OVERLOADED", message, { retry: "SAME", limit: "bufferBytes", limitMax });
        }
        this.bytes += encoded.length + EVENT_OVERHEAD_BYTES;
        this.group.unsettled++;
        return this.group;
    }

    release(encoded: Buffer, group: FlushGroup): void {
        this.bytes -= encoded.length + EVENT_OVERHEAD_BYTES;
        if (--group.unsettled === 0) group.settled?.resolve();
        if (this.capacityFreed && this.bytes < this.capacityBytes) {
            this.capacityFreed.resolve();
            this.capacityFreed = undefined;
        }
    }
}

/** An event that occupies a producer's buffer until it is settled. */
export class BufferedEvent implements PendingEvent {
    private readonly group: FlushGroup;
    private isSettled = false;

    constructor(
        readonly owner: ProducerBuffer,
        readonly encoded: Buffer,
        readonly deliverAtMs: number,
        readonly condition: PendingEvent["condition"],
        private readonly resolve: (receipt: Receipt) => void,
        private readonly reject: (error: WeftError) => void,
    ) {
        this.group = owner.reserve(encoded);
    }

    succeed(receipt: Receipt): void {
        if (this.isSettled) return;
        this.resolve(receipt);
        this.release();
    }

    fail(error: WeftError): void {
        if (this.isSettled) return;
        this.reject(error);
        this.release();
    }

    private release(): void {
        this.isSettled = true;
        this.owner.release(this.encoded, this.group);
    }
}
