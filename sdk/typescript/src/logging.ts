import { inspect } from "node:util";

/** Receives messages about failures that the client retries, and about failed handlers and callbacks. */
export interface Logger {
    warn(message: string): void;
    /** Receives a message after each reconnection. */
    info?(message: string): void;
}

/** Unlike `console.info`, this logger leaves standard output to the application. */
export const defaultLogger: Logger = {
    warn: (message) => console.warn(message),
    info: (message) => console.warn(message),
};

/** Logs a message, and never throws. */
export function log(logger: Logger, level: keyof Logger, message: string): void {
    try {
        logger[level]?.(`weft: ${message}`);
    } catch {
        // A failing logger must not end the retry loop that called it.
    }
}

/**
 * Formats what the application has thrown, with its stack and cause. The message may quote an event, so control
 * characters are escaped, and further lines are indented to keep them from passing as log entries.
 */
export function describeThrown(thrown: unknown): string {
    return inspect(thrown).replace(/\p{Cc}/gu, (character) =>
        character === "\n" ? "\n  " : `\\x${character.charCodeAt(0).toString(16).padStart(2, "0")}`,
    );
}
