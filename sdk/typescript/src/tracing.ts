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
}

/** Returns the headers of the active trace context. */
export function activeTraceHeaders(api: OpenTelemetryApi): Record<string, string> {
    const headers = {};
    api.propagation.inject(api.context.active(), headers);
    return headers;
}

/** Runs a function in the trace context that `headers` describe. */
export function runInTrace<Result>(api: OpenTelemetryApi, headers: Record<string, string>, run: () => Result): Result {
    return api.context.with(api.propagation.extract(api.context.active(), headers), run);
}
