import { checkInteger } from "./errors.js";

/** Options of a graceful shutdown. */
export interface CloseOptions {
    /**
     * How long to wait for running handlers, and for receipts, in milliseconds. Defaults to 10,000 for each. After
     * SIGTERM, the default does not apply to handlers.
     */
    timeoutMs?: number;
}

/** Something that a client closes when it is closed itself. */
export interface Closeable {
    close(options?: CloseOptions): Promise<void>;
}

export function closeTimeoutMs(options: CloseOptions): number {
    return checkInteger("timeoutMs", options.timeoutMs ?? 10_000, 0);
}
