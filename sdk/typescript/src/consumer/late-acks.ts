import type { AckContent, HeldDelivery } from "./delivery.js";

/** By default, a node closes a connection that has been silent for this long, whatever the ack deadline. */
const SILENCE_MS_MAX = 30_000;
const ACKS_MAX = 256;

/**
 * Keeps the acks of jobs that blocked the event loop for so long that the group took their events back. The node
 * rejects such an ack. If the event ran again, it would block again, and never be acked.
 */
export class LateAcks {
    private readonly acks = new Map<string, { acked: HeldDelivery; content: AckContent }>();
    private limitMs = SILENCE_MS_MAX;
    private tickedAt = Infinity;
    private blockedUntil = -Infinity;
    private timer: NodeJS.Timeout | undefined;

    constructor(private readonly onBlocked: (limitMs: number) => void) {}

    watch(ackDeadlineMs: number): void {
        this.stop();
        this.limitMs = Math.min(ackDeadlineMs, SILENCE_MS_MAX);
        this.tickedAt = performance.now();
        this.timer = setInterval(() => this.tick(performance.now()), this.limitMs / 3).unref();
    }

    stop(): void {
        clearInterval(this.timer);
    }

    onAck(acked: HeldDelivery, content: AckContent): void {
        const now = performance.now();
        // The ack of the blocking job can come before the overdue tick.
        if (now - this.tickedAt > this.limitMs) this.tick(now);
        if ((acked.startedAt ?? Infinity) >= this.blockedUntil) return;
        this.acks.set(positionOf(acked), { acked, content });
        const [oldest = ""] = this.acks.keys();
        if (this.acks.size > ACKS_MAX) this.acks.delete(oldest);
    }

    /** Call it when a partition's delivery restarts within a stream, as after a seek. Its events must run again. */
    forget(partition: number): void {
        for (const [position, { acked }] of this.acks) {
            if (acked.partition === partition) this.acks.delete(position);
        }
    }

    /** Returns the result and outputs of the event's late ack. Attempts start at 1 again after a seek. */
    take(delivery: HeldDelivery): AckContent | undefined {
        const late = this.acks.size > 0 ? this.acks.get(positionOf(delivery)) : undefined;
        if (!late) return undefined;
        const isRepeated = late.acked.attempt < delivery.attempt;
        // A matching entry stays, because this delivery may come from a connection that is already closed.
        if (!isRepeated) this.acks.delete(positionOf(delivery));
        return isRepeated ? late.content : undefined;
    }

    private tick(now: number): void {
        if (now - this.tickedAt > this.limitMs) {
            this.blockedUntil = now;
            this.onBlocked(this.limitMs);
        }
        this.tickedAt = now;
    }
}

function positionOf({ partition, offset }: HeldDelivery): string {
    return `${partition}/${offset}`;
}
