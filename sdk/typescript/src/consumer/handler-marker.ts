/** A handler that has called `close` and still runs after this long is assumed to await it. */
export const SELF_CLOSE_GRACE_MS = 250;

let markers = 0;

/**
 * Recognizes calls that come from one consumer's handlers, by a function name in the asynchronous stack trace.
 * `AsyncLocalStorage` would also match the timers and listeners that a handler sets up, whose `close` must wait for it.
 */
export class HandlerMarker {
    private readonly name = `weftHandler${++markers}Call`;

    /** Renames the async function that awaits the handlers, and returns it. */
    mark<Caller extends object>(caller: Caller): Caller {
        return Object.defineProperty(caller, "name", { value: this.name });
    }

    get isOnStack(): boolean {
        const limit = Error.stackTraceLimit;
        Reflect.set(Error, "stackTraceLimit", Infinity);
        const { stack } = new Error();
        Reflect.set(Error, "stackTraceLimit", limit);
        return String(stack).includes(this.name);
    }
}
