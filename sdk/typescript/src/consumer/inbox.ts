import { Queue } from "../queue.js";
import type { HeldDelivery } from "./delivery.js";

/** The deliveries that wait for the application, and those whose handlers are running. */
export class Inbox {
    readonly running = new Set<HeldDelivery>();

    private readonly waiting = new Queue<HeldDelivery>();
    /** The stale deliveries whose handlers have not returned yet, by key. */
    private readonly blockedKeys = new Map<string, Set<HeldDelivery>>();
    /** Deliveries that wait for one of those handlers. */
    private blocked: HeldDelivery[] = [];
    private needsRequeue = false;

    /** `priorities` lists all topics, if the consumer prefers some. */
    constructor(private readonly priorities?: readonly string[]) {}

    get waitingCount(): number {
        return this.waiting.length;
    }

    /** When the oldest waiting delivery arrived. */
    get waitingSince(): number | undefined {
        return this.waiting.first?.receivedAt;
    }

    get blockedCount(): number {
        return this.blocked.length;
    }

    /** Returns when the next delivery is overdue. Idle handlers are about to take the first `reserved`. */
    releaseAt(reserved: number): number {
        // Without priorities, the first is the oldest.
        const oldest = this.priorities ? this.waiting.from(reserved) : [this.waiting.at(reserved)];
        return [this.blocked[0], ...oldest].reduce((at, each) => Math.min(at, each?.releaseAt ?? Infinity), Infinity);
    }

    /** Returns the deliveries that have waited too long. */
    overdue(reserved: number, now: number): HeldDelivery[] {
        if (now < this.releaseAt(reserved)) return [];
        return [...this.blocked, ...this.waiting.from(reserved)].filter((delivery) => delivery.releaseAt <= now);
    }

    add(delivery: HeldDelivery): void {
        this.waiting.push(delivery);
        if (this.priorities) this.needsRequeue = true;
    }

    onStale(delivery: HeldDelivery): void {
        if (!this.running.has(delivery)) {
            this.needsRequeue = true;
            return;
        }
        delivery.failedAt = performance.now();
        const key = orderingKey(delivery);
        this.blockedKeys.set(key, (this.blockedKeys.get(key) ?? new Set()).add(delivery));
    }

    /** Applies the priorities, and frees the stale deliveries, which would accumulate while none is taken. */
    tidy(): void {
        if (this.needsRequeue) this.requeue();
    }

    /** Removes and returns the oldest delivery that may start. */
    take(now: number): HeldDelivery | undefined {
        for (let delivery; (delivery = this.waiting.shift());) {
            if (delivery.state !== "held") continue;
            if (this.blockedKeys.size === 0 || !this.isBlocked(delivery)) {
                delivery.startedAt = now;
                return delivery;
            }
            this.blocked.push(delivery);
        }
        return undefined;
    }

    onHandlerReturned(delivery: HeldDelivery): void {
        this.running.delete(delivery);
        if (delivery.state !== "stale") return;
        const key = orderingKey(delivery);
        const handlers = this.blockedKeys.get(key);
        handlers?.delete(delivery);
        if (!handlers?.size) this.blockedKeys.delete(key);
        if (this.blocked.length > 0) this.requeue();
    }

    onHung(batch: readonly HeldDelivery[]): void {
        for (const delivery of batch) delivery.isHung = true;
        this.requeue();
    }

    /** Passes to `nack` one redelivery per `timeoutMs` for each event of a hung handler. */
    failHungRedeliveries(now: number, timeoutMs: number, nack: (redelivery: HeldDelivery) => void): void {
        if (this.blockedKeys.size === 0) return;
        for (const delivery of [...this.blocked, ...this.waiting.from(0)]) {
            const earlier = this.staleOfKey(delivery).find((stale) => stale.position === delivery.position);
            if (delivery.state !== "held" || !earlier?.isHung || now - earlier.failedAt < timeoutMs) continue;
            earlier.failedAt = now;
            this.needsRequeue = true;
            nack(delivery);
        }
        this.tidy();
    }

    /** A cancelled handler blocks its key, and once it is hung, only its own event. */
    private isBlocked(delivery: HeldDelivery): boolean {
        return this.staleOfKey(delivery).some((stale) => !stale.isHung || stale.position === delivery.position);
    }

    private staleOfKey(delivery: HeldDelivery): HeldDelivery[] {
        return [...(this.blockedKeys.get(orderingKey(delivery)) ?? [])];
    }

    private requeue(): void {
        const deliveries = [...this.blocked.splice(0), ...this.waiting.drain()];
        const { priorities } = this;
        if (priorities) deliveries.sort((a, b) => priorities.indexOf(a.topic) - priorities.indexOf(b.topic));
        for (const delivery of deliveries) {
            if (delivery.state === "held") this.waiting.push(delivery);
        }
        this.needsRequeue = false;
    }
}

/** An event without a key is ordered only with respect to its own redeliveries. */
function orderingKey({ topic, key, partition, offset }: HeldDelivery): string {
    return key.length > 0 ? `${topic}/${key.toString("latin1")}` : `${topic}@${partition}/${offset}`;
}
