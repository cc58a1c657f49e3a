import type { EventOptions } from "./event.js";
import type { Meter } from "./metrics.js";

const HEADERS_MAX = 64;
const HEADERS_BYTES_MAX = 16 * 1024;
const HEADER_NAME_BYTES_MAX = 128;

/** The parts of `@opentelemetry/api` that the client uses. The package does not depend on it. */
export interface OpenTelemetryApi {
    context: {
        active(): unknown;
        with<Result>(context: unknown, run: () => Result): Result;
    };
    propagation: {
        inject(context: unknown, carrier: Record<string, string>): void;
        extract(context: unknown, carrier: Record<string, string>): unknown;
    };
    metrics?: { getMeter(name: string): Meter };
}

/** Returns the headers of the active trace context. */
export function activeTraceHeaders(api: OpenTelemetryApi): Record<string, string> {
    const headers = {};
    api.propagation.inject(api.context.active(), headers);
    return headers;
}

/** Adds the active context to an event's headers, which take precedence. Omits fields that exceed the limits. */
export function withActiveContext(
    api: OpenTelemetryApi,
    headers: EventOptions["headers"],
    rawHeaders: EventOptions["rawHeaders"],
): Record<string, string> {
    const merged = { ...headers };
    const own = [...Object.entries(merged).map(([name, value]) => ({ name, value })), ...(rawHeaders ?? [])];
    let count = own.length;
    let bytes = own.reduce((sum, { name, value }) => sum + sizeOf(name) + sizeOf(value), 0);
    const { baggage, ...trace } = activeTraceHeaders(api);
    // The state of the active trace does not belong to the event's own trace.
    if (merged.traceparent) delete trace.tracestate;
    for (const [name, value] of Object.entries({ ...trace, baggage })) {
        const size = sizeOf(name) + sizeOf(value);
        const fits = count < HEADERS_MAX && bytes + size <= HEADERS_BYTES_MAX && name.length <= HEADER_NAME_BYTES_MAX;
        if (!value || !fits || Object.hasOwn(merged, name)) continue;
        merged[name] = value;
        count++;
        bytes += size;
    }
    return merged;
}

function sizeOf(value: unknown): number {
    return typeof value === "string" || value instanceof Uint8Array ? Buffer.byteLength(value) : 0;
}

/** Runs a function in the trace context that `headers` describe. */
export function runInTrace<Result>(api: OpenTelemetryApi, headers: Record<string, string>, run: () => Result): Result {
    return api.context.with(api.propagation.extract(api.context.active(), headers), run);
}
