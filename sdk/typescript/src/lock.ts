import { randomBytes } from "node:crypto";

import { ignore, onAbort, pause, sharedController } from "./async.js";
import type { Connection } from "./connection/connection.js";
import type { CallOptions } from "./connection/requests.js";
import { type WaitOptions, withDeadline } from "./deadline.js";
import { checkInteger, toWeftError, WeftError } from "./errors.js";
import type { GetKeyResponse } from "./generated/weft/v1/events_pb.js";
import type { PutOptions } from "./key-value.js";

const LOCK_ID_HEADER = "weft-lock-id";
const RETRY_MS = 100;
/** The holder gives up before the key expires, in case its clock runs slower than the cluster's. */
const VALID_SHARE = 0.9;
/** How long a node holds the lookup of a locked key. */
const WAIT_MS = 1000;

/** Options of `lock` and `tryLock`. `signal` and `timeoutMs` limit only the acquisition. */
export interface LockOptions extends WaitOptions {
    /** Seconds after which the lock of a crashed holder expires. Defaults to 10. */
    ttlSeconds?: number;
    /** The key's value while the lock is held, such as a host name. */
    holder?: string;
}

/** The operations on a lock's key. */
export interface LockedKey {
    name: string;
    /** Waits for up to `waitMs` while the key has a value. */
    lookUp(options: CallOptions, waitMs?: number): Promise<GetKeyResponse>;
    put(value: string, options: PutOptions): Promise<bigint>;
    delete(ifOffset: bigint): Promise<bigint>;
}

/**
 * A held lock. It is renewed until it is released or its client is closed. A holder that is paused or cut off can lose
 * it at any moment, so pass `token` to the resources that it guards.
 */
export class Lock {
    private readonly id = randomBytes(16).toString("hex");
    private readonly ended = sharedController();
    private readonly ttlSeconds: number;
    private readonly holder: string;
    private acquiredOffset = 0n;
    /** The offset of the last stored write, and when the last successful one was sent. */
    private offset = 0n;
    private sentAt = 0;
    private expiry: NodeJS.Timeout | undefined;

    /** @internal */
    constructor(
        private readonly connection: Connection,
        private readonly key: LockedKey,
        options: LockOptions,
    ) {
        this.ttlSeconds = checkInteger("ttlSeconds", options.ttlSeconds ?? 10, 1, 2_000_000);
        this.holder = options.holder ?? "";
    }

    /** The fencing token. Each later holder of the key has a larger one. */
    get token(): bigint {
        return this.acquiredOffset;
    }

    /** Whether the lock is still valid by this process's clock. Once false, it stays false. */
    get isHeld(): boolean {
        return !this.ended.signal.aborted && this.remainingMs > 0;
    }

    /** Aborted when the lock is lost or released. */
    get signal(): AbortSignal {
        return this.ended.signal;
    }

    /** Deletes the key, unless the lock is already lost or released. After an error, the key expires instead. */
    async release({ signal, timeoutMs = this.connection.settings.timeoutMs }: CallOptions = {}): Promise<void> {
        const wasHeld = this.isHeld;
        this.end("was released");
        if (wasHeld) await withDeadline("releasing the lock", { signal, timeoutMs }, () => this.delete());
    }

    /** Releases the lock at the end of an `await using` block. */
    [Symbol.asyncDispose](): Promise<void> {
        return this.release();
    }

    /** @internal */
    async acquire(waits: boolean, limits: WaitOptions): Promise<boolean> {
        const abandoned = new AbortController();
        const contend = () => this.contend(waits, abandoned.signal);
        if (!(await withDeadline("acquiring the lock", limits, contend).finally(() => abandoned.abort()))) return false;
        // Starting here ensures that an abandoned attempt is never renewed.
        this.acquiredOffset = this.offset;
        const removeListener = onAbort(this.connection.closed, () => this.end("was lost with its client"));
        onAbort(this.signal, removeListener);
        void this.renew();
        return true;
    }

    private get remainingMs(): number {
        return this.sentAt + VALID_SHARE * this.ttlSeconds * 1000 - performance.now();
    }

    private async contend(waits: boolean, signal: AbortSignal): Promise<boolean> {
        for (;;) {
            signal.throwIfAborted();
            try {
                const isWritten = await this.tryWrite(waits ? WAIT_MS : 0, signal);
                if (isWritten ? this.remainingMs > 0 : !waits) return isWritten;
            } catch (error) {
                if (toWeftError(error).retry === "NEVER") throw error;
            }
            await pause(RETRY_MS * (0.5 + Math.random()), signal);
        }
    }

    /** Returns false if the key has another holder for `waitMs`. */
    private async tryWrite(waitMs: number, signal: AbortSignal): Promise<boolean> {
        for (;;) {
            const current = await this.key.lookUp({ signal }, waitMs);
            if (current.latest && !this.adopt(current)) return false;
            try {
                this.sentAt = await this.write(current.latest ? { ifOffset: this.offset } : { ifAbsent: true }, signal);
                return true;
            } catch (error) {
                if (toWeftError(error).code !== "CONDITION_FAILED") throw error;
            }
        }
    }

    /** Returns when the write was sent. */
    private async write(condition: PutOptions, signal: AbortSignal): Promise<number> {
        const sentAt = performance.now();
        const attributes = { ttlSeconds: this.ttlSeconds, headers: { [LOCK_ID_HEADER]: this.id } };
        this.offset = await this.key.put(this.holder, { ...attributes, ...condition, signal });
        return sentAt;
    }

    /** Returns whether this lock has written the key's value, possibly without receiving the receipt. */
    private adopt({ latest }: GetKeyResponse): boolean {
        if (latest?.event?.headers[LOCK_ID_HEADER] !== this.id) return false;
        this.offset = latest.offset;
        return true;
    }

    private async renew(): Promise<void> {
        const { signal } = this;
        while (this.isHeld) {
            clearTimeout(this.expiry);
            this.expiry = setTimeout(() => this.lose(), this.remainingMs);
            await pause(Math.max(0, this.sentAt + (this.ttlSeconds * 1000) / 3 - performance.now()), signal);
            if (!this.isHeld) break;
            try {
                const sentAt = await this.write({ ifOffset: this.offset }, signal);
                // A late receipt must not revive a lock that has run out.
                if (this.isHeld) this.sentAt = sentAt;
            } catch {
                const current = await this.key.lookUp({ signal }).catch(ignore);
                if (current && !this.adopt(current)) break;
                await pause(RETRY_MS, signal);
            }
        }
        this.lose();
    }

    private async delete(): Promise<void> {
        do {
            try {
                return void (await this.key.delete(this.offset));
            } catch (error) {
                if (toWeftError(error).code !== "CONDITION_FAILED") throw error;
            }
            // A renewal may have been in flight.
        } while (this.adopt(await this.key.lookUp({})));
    }

    private lose(): void {
        if (!this.signal.aborted) this.connection.warn(`lost the lock ${this.key.name}`);
        this.end("was lost");
    }

    private end(outcome: string): void {
        clearTimeout(this.expiry);
        this.ended.abort(new WeftError("FAILED_PRECONDITION", `the lock ${this.key.name} ${outcome}`));
    }
}
