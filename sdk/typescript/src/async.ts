import { setMaxListeners } from "node:events";

/** A promise with its settling functions. Rejecting it while nothing awaits it is not an unhandled rejection. */
export class Deferred<T = void> {
    readonly resolve: (value: T) => void;
    readonly reject: (reason: unknown) => void;
    readonly promise: Promise<T>;

    constructor() {
        const { promise, resolve, reject } = Promise.withResolvers<T>();
        this.promise = promise;
        this.resolve = resolve;
        this.reject = reject;
        this.promise.catch(ignore);
    }
}

export function ignore(): void {}

/** Calls `listener` when `signal` is aborted, or at once if it already is. Returns a function that removes it. */
export function onAbort(signal: AbortSignal | undefined, listener: () => void): () => void {
    if (signal?.aborted) listener();
    else signal?.addEventListener("abort", listener, { once: true });
    return () => signal?.removeEventListener("abort", listener);
}

/** Returns a controller whose signal may have any number of listeners without a leak warning. */
export function sharedController(): AbortController {
    const controller = new AbortController();
    setMaxListeners(0, controller.signal);
    return controller;
}

/** Waits for `ms`, or until `signal` is aborted. Never rejects. */
export function pause(ms: number, signal?: AbortSignal): Promise<void> {
    return new Promise((resolve) => {
        const timer = setTimeout(() => {
            remove();
            resolve();
        }, ms);
        const remove = onAbort(signal, () => {
            clearTimeout(timer);
            resolve();
        });
    });
}

/** Waits until `promise` settles, for at most `ms`. Never rejects. */
export async function waitAtMost(ms: number, promise: Promise<unknown>): Promise<void> {
    const settled = new AbortController();
    const stop = () => settled.abort();
    promise.then(stop, stop);
    await pause(ms, settled.signal);
}

/** Stops waiting for `promise` when `signal` is aborted. The work behind it continues. */
export function abortable<T>(promise: Promise<T>, signal: AbortSignal | undefined): Promise<T> {
    if (!signal) return promise;
    const result = new Deferred<T>();
    const remove = onAbort(signal, () => result.reject(signal.reason));
    promise.then(result.resolve, result.reject);
    return result.promise.finally(remove);
}

/** The delay after `failures` consecutive failures: 50 ms, doubling to 1 s, with jitter. */
export function backoffMs(failures: number): number {
    return Math.min(1000, 25 * 2 ** Math.max(failures, 1)) * (0.5 + Math.random() / 2);
}
