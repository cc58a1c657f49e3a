import { abortable, Deferred } from "./async.js";
import { checkInteger, checkOptions, WeftError } from "./errors.js";

/** Limits a wait. The work that the caller waited for continues. */
export interface WaitOptions {
    /** Rejects with the signal's reason when it is aborted. */
    signal?: AbortSignal;
    /** Rejects with `DEADLINE` after this many milliseconds. */
    timeoutMs?: number;
}

/** Validates the options, calls `start`, and waits for its promise within the limits. */
export function withDeadline<T>(operation: string, options: WaitOptions, start: () => Promise<T>): Promise<T> {
    const { signal, timeoutMs } = options ?? {};
    try {
        checkOptions(options);
        if (timeoutMs !== undefined) checkInteger("timeoutMs", timeoutMs, 0);
    } catch (error) {
        return Promise.reject(error);
    }
    if (timeoutMs === undefined) return abortable(start(), signal);

    const result = new Deferred<T>();
    abortable(start(), signal).then(result.resolve, result.reject);
    const expire = () => {
        const message = `${operation} did not finish within ${timeoutMs} ms`;
        result.reject(new WeftError("DEADLINE", message, { retry: "IF_IDEMPOTENT" }));
    };
    const timer = setTimeout(expire, timeoutMs);
    return result.promise.finally(() => clearTimeout(timer));
}

/** Options of `receive`. */
export interface ReceiveOptions {
    /** Rejects with the signal's reason when it is aborted. No event is lost. */
    signal?: AbortSignal;
    /** Returns undefined after this many milliseconds. No event is lost. */
    timeoutMs?: number;
}

/** Calls `poll` until it has a value, whenever the listeners in `changes` run. Returns undefined on timeout. */
export async function pollUntil<T>(
    options: ReceiveOptions,
    poll: () => T | undefined,
    changes: Set<() => void>,
): Promise<T | undefined> {
    checkOptions(options);
    const { signal, timeoutMs } = options;
    const deadline = performance.now() + (timeoutMs === undefined ? Infinity : checkInteger("timeoutMs", timeoutMs, 0));
    for (;;) {
        signal?.throwIfAborted();
        const value = poll();
        const remainingMs = deadline - performance.now();
        if (value !== undefined || remainingMs <= 0) return value;

        const changed = new Deferred();
        const timer = timeoutMs === undefined ? undefined : setTimeout(changed.resolve, Math.ceil(remainingMs));
        changes.add(changed.resolve);
        await abortable(changed.promise, signal).finally(() => {
            changes.delete(changed.resolve);
            clearTimeout(timer);
        });
    }
}
