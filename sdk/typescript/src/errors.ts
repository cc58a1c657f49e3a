import { inspect } from "node:util";

import { status as GrpcStatus, type StatusObject } from "@grpc/grpc-js";

import * as pb from "./generated/weft/v1/errors_pb.js";

/** The reason for a failure, such as `"UNKNOWN_TOPIC"`. The manual's error reference lists all codes. */
export type ErrorCode = Exclude<keyof typeof pb.ErrorCode, "UNSPECIFIED">;

/** Whether a retry is safe: never, always (`SAME`), or only if running twice is harmless (`IF_IDEMPOTENT`). */
export type Retry = "NEVER" | "SAME" | "IF_IDEMPOTENT";

/** Optional properties of a {@link WeftError}. */
export interface ErrorDetails {
    retry?: Retry;
    limit?: string;
    limitMax?: number;
    retryAfterMs?: number;
    cause?: unknown;
}

/** The error of every failed operation. An aborted operation rejects with its signal's reason instead. */
export class WeftError extends Error {
    override readonly name = "WeftError";
    readonly code: ErrorCode;
    readonly retry: Retry;
    /** With `TOO_LARGE` and `OVERLOADED`, the name of the limit. */
    readonly limit?: string;
    /** The value of that limit. */
    readonly limitMax?: number;
    /** Milliseconds until a retry can succeed, if known. */
    readonly retryAfterMs?: number;

    constructor(code: ErrorCode, message: string, details: ErrorDetails = {}) {
        super(message, details.cause === undefined ? undefined : { cause: details.cause });
        this.code = code;
        this.retry = details.retry ?? "NEVER";
        this.limit = details.limit;
        this.limitMax = details.limitMax;
        this.retryAfterMs = details.retryAfterMs;
    }
}

export function invalidArgument(message: string): WeftError {
    return new WeftError("INVALID_ARGUMENT", message);
}

export function closedError(what: string): WeftError {
    return new WeftError("FAILED_PRECONDITION", `the ${what} is closed; create a new one`);
}

export function connectionLost(message: string): WeftError {
    return new WeftError("UNREACHABLE", message, { retry: "IF_IDEMPOTENT" });
}

/** Whether a node rejected a token that the token file replaces, so that a new call can succeed. */
export function isStaleToken(error: WeftError): boolean {
    return error.code === "UNAUTHENTICATED" && error.retry !== "NEVER";
}

export function isAccessError(error: WeftError): boolean {
    return (error.code === "UNAUTHENTICATED" && !isStaleToken(error)) || error.code === "PERMISSION_DENIED";
}

export function messageOf(thrown: unknown): string {
    if (thrown instanceof Error) return String(thrown.message || thrown.name);
    return typeof thrown === "string" ? thrown : inspect(thrown);
}

export function toWeftError(thrown: unknown): WeftError {
    return thrown instanceof WeftError ? thrown : new WeftError("INTERNAL", messageOf(thrown), { cause: thrown });
}

/** Returns `value` if it is an integer in the range, and throws `INVALID_ARGUMENT` otherwise. */
export function checkInteger(name: string, value: number, min: number, max = 2 ** 31 - 1): number {
    if (Number.isInteger(value) && value >= min && value <= max) return value;
    throw invalidArgument(`${name} must be an integer from ${min} to ${max}, not ${inspect(value)}`);
}

/** Returns `value` if it is a non-empty string, and throws `INVALID_ARGUMENT` otherwise. */
export function checkName(name: string, value: string): string {
    if (typeof value === "string" && value !== "") return value;
    throw invalidArgument(`${name} must be a non-empty string, not ${inspect(value)}`);
}

/** Throws `INVALID_ARGUMENT` unless `options` is an object whose `signal`, if it has one, is usable. */
export function checkOptions(options: object): void {
    if (typeof options !== "object" || options === null) {
        throw invalidArgument(`options must be an object, not ${inspect(options)}`);
    }
    const { signal } = options as { signal?: AbortSignal };
    if (signal && typeof signal.addEventListener !== "function") {
        throw invalidArgument("signal must be an AbortSignal, such as the signal property of an AbortController");
    }
}

/** Returns the entry of `choices` that `value` names, and throws `INVALID_ARGUMENT` if there is none. */
export function choose<T>(name: string, value: string, choices: Record<string, T>): T {
    if (Object.hasOwn(choices, value)) return choices[value] as T;
    throw invalidArgument(`${name} must be one of ${Object.keys(choices).join(", ")}, not ${inspect(value)}`);
}

function codeOf(name: string | undefined): ErrorCode {
    return name !== undefined && name !== "UNSPECIFIED" && name in pb.ErrorCode ? (name as ErrorCode) : "INTERNAL";
}

function retryOf(name: string | undefined): Retry {
    return name === "NEVER" || name === "SAME" ? name : "IF_IDEMPOTENT";
}

export function fromProto(error: pb.Error | undefined): WeftError {
    if (!error) return new WeftError("INTERNAL", "the node reported a failure without an error");
    return new WeftError(codeOf(pb.ErrorCode[error.code]), error.message, {
        retry: retryOf(pb.Retry[error.retry]),
        limit: error.limit || undefined,
        limitMax: Number(error.limitMax) || undefined,
        retryAfterMs: error.retryAfterMs || undefined,
    });
}

/** Codes of statuses that come from the gRPC library or a proxy, and that a retry cannot change. */
const FINAL_STATUSES: Partial<Record<GrpcStatus, ErrorCode>> = {
    [GrpcStatus.INVALID_ARGUMENT]: "INVALID_ARGUMENT",
    [GrpcStatus.OUT_OF_RANGE]: "TOO_LARGE",
    [GrpcStatus.PERMISSION_DENIED]: "PERMISSION_DENIED",
    [GrpcStatus.UNAUTHENTICATED]: "UNAUTHENTICATED",
    [GrpcStatus.UNIMPLEMENTED]: "FEATURE_LEVEL",
};

/** Converts a gRPC status, such as the error of a call through `client.channel()`, to a {@link WeftError}. */
export function fromStatus(status: StatusObject): WeftError {
    const trailer = (name: string) => status.metadata.get(name)[0]?.toString();
    if (trailer("weft-code") !== undefined) {
        return new WeftError(codeOf(trailer("weft-code")), status.details, {
            retry: retryOf(trailer("weft-retry")),
            limit: trailer("weft-limit"),
            limitMax: Number(trailer("weft-limit-max")) || undefined,
            retryAfterMs: Number(trailer("weft-retry-after-ms")) || undefined,
        });
    }
    const final = FINAL_STATUSES[status.code];
    if (final) return new WeftError(final, status.details);
    if (status.code === GrpcStatus.DEADLINE_EXCEEDED) {
        return new WeftError("DEADLINE", status.details, { retry: "IF_IDEMPOTENT" });
    }
    // grpc-js describes HTTP/2's ENHANCE_YOUR_CALM like this, which a node also sends if its pings get no response.
    if (status.details.startsWith("Bandwidth exhausted")) {
        return connectionLost(
            "the node closed the connection, because this process did not respond in time or exceeded a limit",
        );
    }
    return connectionLost(status.details);
}
