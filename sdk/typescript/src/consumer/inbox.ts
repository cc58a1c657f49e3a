import { Queue } from "../queue.js";
import type { HeldDelivery } from "./delivery.js";

/** The deliveries that wait for the application, and those whose handlers are running. */
export class Inbox {
    readonly running = new Set<HeldDelivery>();

    private readonly waiting = new Queue<HeldDelivery>();
    /** The keys of cancelled handlers that have not returned yet. */
    private readonly blockedKeys = new Map<string, Set<HeldDelivery>>();
    /** Deliveries that wait for one of those handlers. */
    private blocked: HeldDelivery[] = [];
    private hasStale = false;

    get waitingCount(): number {
        return this.waiting.length;
    }

    /** When the oldest waiting delivery arrived. */
    get waitingSince(): number | undefined {
        return this.waiting.first?.receivedAt;
    }

    add(delivery: HeldDelivery): void {
        this.waiting.push(delivery);
    }

    onStale(delivery: HeldDelivery): void {
        if (!this.running.has(delivery)) {
            this.hasStale = true;
            return;
        }
        const key = orderingKey(delivery);
        this.blockedKeys.set(key, (this.blockedKeys.get(key) ?? new Set()).add(delivery));
    }

    /** Frees the stale deliveries, which would otherwise accumulate while the application takes none. */
    dropStale(): void {
        if (this.hasStale) this.requeue();
    }

    /** Removes and returns the oldest delivery that may start. */
    take(now: number): HeldDelivery | undefined {
        for (let delivery; (delivery = this.waiting.shift());) {
            if (delivery.state !== "held") continue;
            if (this.blockedKeys.size === 0 || !this.blockedKeys.has(orderingKey(delivery))) {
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
        if (handlers?.size) return;
        this.blockedKeys.delete(key);
        if (this.blocked.length > 0) this.requeue();
    }

    private requeue(): void {
        for (const delivery of [...this.blocked.splice(0), ...this.waiting.drain()]) {
            if (delivery.state === "held") this.waiting.push(delivery);
        }
        this.hasStale = false;
    }
}

/** An event without a key is ordered only with respect to its own redeliveries. */
function orderingKey({ topic, key, partition, offset }: HeldDelivery): string {
    return key.length > 0 ? `${topic}/${key.toString("latin1")}` : `${topic}@${partition}/${offset}`;
}
