import {
    create,
    type DescMessage,
    type DescMethodUnary,
    fromBinary,
    type MessageInitShape,
    type MessageShape,
    toBinary,
} from "@bufbuild/protobuf";

import { backoffMs, onAbort, pause } from "../async.js";
import { checkInteger, connectionLost, invalidArgument, messageOf, toWeftError, WeftError } from "../errors.js";
import type { Connection } from "./connection.js";
import type { NodeCall, NodeChannel, StartOptions } from "./node.js";
import { StreamMonitor } from "./stream-monitor.js";

/** A stream that fails this often in a row is reported to the logger. */
const WARNING_FAILURES = 30;

/** Options of a single request. */
export interface CallOptions {
    /** Stops waiting. The request may still take effect. */
    signal?: AbortSignal;
    /** How long the request is retried, in milliseconds. Defaults to the client's `timeoutMs`. */
    timeoutMs?: number;
}

/** Options of `client.rpc`. */
export interface RpcOptions extends CallOptions {
    /** Also retries when the outcome is unknown. Set it only if running twice is harmless. */
    idempotent?: boolean;
}

export function encode<Schema extends DescMessage>(schema: Schema, init: MessageInitShape<Schema>): Uint8Array {
    try {
        return toBinary(schema, create(schema, init));
    } catch (error) {
        throw invalidArgument(messageOf(error));
    }
}

/** Sends a unary request, and retries it through any node while that is safe. */
export async function unary<Input extends DescMessage, Output extends DescMessage>(
    connection: Connection,
    method: DescMethodUnary<Input, Output>,
    request: MessageInitShape<Input>,
    options: RpcOptions = {},
    metadata?: StartOptions["metadata"],
): Promise<MessageShape<Output>> {
    const { signal } = options;
    const encoded = encode(method.input, request);
    const timeoutMs = checkInteger("timeoutMs", options.timeoutMs ?? connection.settings.timeoutMs, 1);
    const deadline = performance.now() + timeoutMs;
    const remainingMs = () => Math.max(1, deadline - performance.now());

    for (let failures = 1; ; failures++) {
        const node = await connection.acquire(signal, remainingMs());
        let response: Buffer | undefined;
        const startOptions = { timeoutMs: remainingMs(), metadata };
        const call = node.start(method, encoded, (message) => (response = message), startOptions);
        const removeListener = onAbort(signal, () => call.cancel());
        const failure = await call.ended;
        removeListener();
        if (response) return fromBinary(method.output, response);
        signal?.throwIfAborted();

        const error = failure ?? connectionLost("the node sent no response");
        connection.report(node, error);
        const isSafe = error.retry === "SAME" || (error.retry === "IF_IDEMPOTENT" && options.idempotent);
        const delayMs = error.retryAfterMs ?? backoffMs(failures);
        if (!isSafe || delayMs >= remainingMs()) throw error;
        await pause(delayMs, signal ?? connection.closed);
    }
}

/** The parts of a stream that {@link keepStreaming} reopens. */
export interface StreamOwner {
    /** Names the stream in warnings. */
    description: string;
    /** Ends the loop. The owner ends the current call itself. */
    stop: AbortSignal;
    /** Starts a call with heartbeats, which must invoke `onOpened` when the node has accepted it. */
    open(node: NodeChannel, onOpened: () => void): NodeCall;
    /** Called after each call has ended. */
    onLost(error: WeftError): void;
    /** Whether to reopen the stream after it has ended with an error. By default, unless its retry class is `NEVER`. */
    isTransient?(error: WeftError): boolean;
    /** Whether the stream waits for rejected credentials to be replaced, as subscribers do once they have opened. */
    awaitsCredentials?(): boolean;
}

/** Reopens a stream on a live node until it is stopped. Returns the error if it fails permanently. */
export async function keepStreaming(connection: Connection, owner: StreamOwner): Promise<WeftError | undefined> {
    const monitor = new StreamMonitor();
    let failures = 0;
    try {
        while (!owner.stop.aborted) {
            const node = await connection.acquire(owner.stop).catch(toWeftError);
            if (owner.stop.aborted) break;
            if (node instanceof WeftError) {
                const isFixedToken = node.code === "UNAUTHENTICATED" && !connection.hasRenewableCredentials;
                if (connection.failure || isFixedToken || !owner.awaitsCredentials?.()) throw node;
                continue;
            }

            const call = owner.open(node, () => (failures = 0));
            monitor.watch(call);
            const error = (await call.ended) ?? connectionLost("the node ended the stream");
            owner.onLost(error);
            const isTransient = owner.isTransient?.(error) ?? error.retry !== "NEVER";
            const isRenewable = error.code === "UNAUTHENTICATED" && connection.hasRenewableCredentials;
            if (!isTransient && !(isRenewable && owner.awaitsCredentials?.())) throw error;
            connection.report(node, error);
            if (++failures === (isTransient ? WARNING_FAILURES : 1)) {
                connection.warn(`${owner.description}: ${error.message}; retrying`);
            }
            await pause(error.retryAfterMs ?? backoffMs(failures), owner.stop);
        }
    } catch (error) {
        if (!owner.stop.aborted) return toWeftError(error);
    }
    return undefined;
}
