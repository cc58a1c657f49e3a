import { randomUUID } from "node:crypto";

import type { Connection } from "../connection/connection.js";
import { type CallOptions, unary } from "../connection/requests.js";
import type { WaitOptions } from "../deadline.js";
import { checkInteger, checkName, checkOptions, WeftError } from "../errors.js";
import type { Bytes } from "../event.js";
import * as pb from "../generated/weft/v1/calls_pb.js";
import { SerializedValue } from "../serializer.js";
import { checkBytes } from "../wire/events.js";

const POLL_MS_MAX = 5000;

/** Options of {@link CallQueue.submit}. */
export interface SubmitOptions extends CallOptions {
    /** Submitting the same key and request again returns the first call. Defaults to a random key. */
    idempotencyKey?: string;
    /** Calls with the same key run one at a time, in the order of their submission. */
    key?: string;
    /** Headers or gRPC metadata for the instance. */
    headers?: Readonly<Record<string, string>>;
    /** For an HTTP service, the path and query. */
    path?: string;
}

/**
 * Calls that Weft stores, and makes when an instance is available. The service needs an idempotency window. A call that
 * has failed is returned with its `state` and `error`.
 *
 * @example
 * const { id } = await client.calls.submit("http:shop", "POST", body, { path: "/shop/orders" });
 * const { response } = await client.calls.wait(id);
 */
export class CallQueue {
    /** @internal */
    constructor(private readonly connection: Connection) {}

    /**
     * Stores a call once, also across a failover. `service` is `shop.Cart`, `thrift:Cart` or `http:shop`, and `request`
     * is the encoded message or body, of at most 1 MiB.
     */
    async submit(
        service: string,
        method: string,
        request: Bytes | SerializedValue,
        options: SubmitOptions = {},
    ): Promise<pb.QueuedCall> {
        checkOptions(options);
        this.connection.warnOfUnknown("calls.submit", options);
        const message = {
            service: checkName("service", service),
            namespace: this.connection.settings.namespace,
            method: checkName("method", method),
            path: options.path,
            headers: { ...options.headers },
            body: Buffer.from(checkBytes("request", request instanceof SerializedValue ? request.data : request)),
            idempotencyKey: options.idempotencyKey || randomUUID(),
            key: options.key,
        };
        return unary(this.connection, pb.Calls.method.submitCall, message, { ...options, idempotent: true });
    }

    /** Returns a call in its current state. Rejects with `NOT_FOUND` after its idempotency window. */
    get(id: string, options: CallOptions = {}): Promise<pb.QueuedCall> {
        return unary(this.connection, pb.Calls.method.getCall, { id }, { ...options, idempotent: true });
    }

    /** Returns a call once it has ended. If the wait times out or is aborted, the call stays queued. */
    async wait(id: string, options: WaitOptions = {}): Promise<pb.QueuedCall> {
        checkOptions(options);
        this.connection.warnOfUnknown("call", options);
        const { signal, timeoutMs } = options;
        const limitMs = timeoutMs === undefined ? Infinity : checkInteger("timeoutMs", timeoutMs, 0);
        const deadline = performance.now() + limitMs;
        for (;;) {
            const waitMs = Math.ceil(Math.min(Math.max(deadline - performance.now(), 0), POLL_MS_MAX));
            const pollMs = Math.min(waitMs + this.connection.settings.timeoutMs, 2 ** 31 - 1);
            const limits = { signal, timeoutMs: pollMs, idempotent: true };
            const call = await unary(this.connection, pb.Calls.method.getCall, { id, waitMs }, limits);
            if (call.state !== pb.CallState.QUEUED && call.state !== pb.CallState.RUNNING) return call;
            if (performance.now() >= deadline) {
                const message = `the queued call did not finish within ${timeoutMs} ms`;
                throw new WeftError("DEADLINE", message, { retry: "IF_IDEMPOTENT" });
            }
        }
    }

    /** Cancels a call, and returns it. Rejects with `FAILED_PRECONDITION` if it has started or expired. */
    cancel(id: string, options: CallOptions = {}): Promise<pb.QueuedCall> {
        return unary(this.connection, pb.Calls.method.cancelCall, { id }, { ...options, idempotent: true });
    }
}
