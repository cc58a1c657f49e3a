/** The work that a consumer fetches ahead of its handlers. */
const HORIZON_MS = 100;
/** How long an idle handler is reserved for the preferred topics. */
const TURN_MS = 100;

/**
 * Decides how many deliveries a consumer requests beyond those that the application has. The number grows while the
 * application can work them off within {@link HORIZON_MS}, and halves otherwise.
 */
export class Prefetch {
    turnEndsAt: number | undefined;
    private ahead = 0;
    private meanMs = 0;
    /**
     * Only these topics are asked, or else the one that answers fastest would get every idle handler. They are those of
     * high priority, or without priorities, those whose deliveries were released.
     */
    private preferred = new Set<string>();

    /** `priorities` lists all topics, if the consumer prefers some. */
    constructor(
        public limit: number,
        private readonly priorities?: readonly string[],
    ) {}

    /** With priorities, stops asking for the topics after this one. */
    onArrived(topic: string): void {
        if (!this.priorities || !this.isAsked(topic)) return;
        this.preferred = new Set(this.priorities.slice(0, this.priorities.indexOf(topic) + 1));
    }

    onStarted(topic: string): void {
        if (this.preferred.size > 0 && !this.priorities) this.preferred.delete(topic);
    }

    /** Records that one of `concurrency` handlers took `elapsedMs` for `count` deliveries. */
    onFinished(count: number, elapsedMs: number, concurrency: number): void {
        // A mean over the prefetched deliveries keeps a short stall of the process from shrinking a large window.
        this.meanMs += (elapsedMs - this.meanMs) * (count / (this.ahead + count));
        if ((this.ahead + count) * this.meanMs > HORIZON_MS * concurrency * count) this.ahead >>= 1;
        else if (this.ahead < this.limit) this.ahead += count;
    }

    /** Records that a delivery was released because it waited too long. */
    onOverdue(topic: string, free: number): void {
        if (!this.priorities) this.preferred.add(topic);
        if (free === 0 && this.isAsked(topic)) this.ahead = 0;
    }

    /** Returns how many unstarted deliveries of a topic to request, if the application can start `free` now. */
    spare(topic: string, free: number, now: number): number {
        if (free === 0 || this.preferred.size === 0) {
            this.turnEndsAt = undefined;
        } else if ((this.turnEndsAt ??= now + TURN_MS) <= now) {
            this.turnEndsAt = undefined;
            this.preferred.clear();
        }
        return this.isAsked(topic) ? free + this.ahead : 0;
    }

    private isAsked(topic: string): boolean {
        return this.preferred.size === 0 || this.preferred.has(topic);
    }
}
