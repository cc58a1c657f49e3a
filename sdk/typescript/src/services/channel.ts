import { type ChannelInterface, connectivityState, Metadata, status as GrpcStatus } from "@grpc/grpc-js";

import type { Connection } from "../connection/connection.js";
import type { NodeChannel } from "../connection/node.js";
import { fromStatus, toWeftError, type WeftError } from "../errors.js";
import { activeTraceHeaders } from "../tracing.js";

type GrpcCall = ReturnType<ChannelInterface["createCall"]>;
type CallArguments = Parameters<ChannelInterface["createCall"]>;
type ChannelzRef = ReturnType<ChannelInterface["getChannelzRef"]>;
type CallListener = Parameters<GrpcCall["start"]>[1];

/** A gRPC channel that sends each new call to the client's current node. It retries no call that may have run. */
export class FailoverChannel implements ChannelInterface {
    constructor(private readonly connection: Connection) {}

    /** Does nothing: the connection belongs to the client. */
    close(): void {}

    getTarget(): string {
        return this.connection.current?.address ?? this.connection.settings.seeds.join(",");
    }

    getConnectivityState(): connectivityState {
        if (this.connection.failure) return connectivityState.SHUTDOWN;
        return this.connection.current ? connectivityState.READY : connectivityState.CONNECTING;
    }

    watchConnectivityState(state: connectivityState, deadline: Date | number, callback: (error?: Error) => void): void {
        const timer = setInterval(() => {
            const hasChanged = this.getConnectivityState() !== state;
            if (!hasChanged && !this.connection.failure && Date.now() < Number(deadline)) return;
            clearInterval(timer);
            callback(hasChanged ? undefined : new Error("the connectivity state did not change before the deadline"));
        }, 20);
    }

    getChannelzRef(): ChannelzRef {
        return { kind: "channel", id: 0, name: this.getTarget() } as ChannelzRef;
    }

    createCall(...callArguments: CallArguments): GrpcCall {
        return new ForwardedCall(this.connection, callArguments);
    }
}

/** A call that records its operations until a node is available. */
class ForwardedCall implements GrpcCall {
    private call: GrpcCall | undefined;
    private credentials: Parameters<GrpcCall["setCredentials"]>[0] | undefined;
    private readonly recorded: ((call: GrpcCall) => void)[] = [];
    private readonly cancelled = new AbortController();

    constructor(
        private readonly connection: Connection,
        private readonly callArguments: CallArguments,
    ) {}

    start(original: Metadata, listener: CallListener): void {
        const { namespace, timeoutMs, openTelemetry } = this.connection.settings;
        const metadata = original.clone();
        const traceHeaders = openTelemetry && activeTraceHeaders(openTelemetry);
        const defaults = { ...traceHeaders, "weft-namespace": namespace };
        for (const [name, value] of Object.entries(defaults)) {
            if (value && metadata.get(name).length === 0) metadata.set(name, value);
        }

        const { signal } = this.cancelled;
        const { current } = this.connection;
        if (current && !signal.aborted) return this.attach(current, metadata, listener);
        const untilDeadlineMs = Number(this.callArguments[1]) - Date.now();
        this.connection
            .acquire(signal, Math.max(1, Math.min(timeoutMs, untilDeadlineMs)))
            .then((node) => {
                signal.throwIfAborted();
                this.attach(node, metadata, listener);
            })
            .catch((thrown) => {
                const error = toWeftError(thrown);
                const isLate = untilDeadlineMs <= timeoutMs && error.retry === "SAME";
                const code = isLate ? GrpcStatus.DEADLINE_EXCEEDED : statusCodeOf(error);
                const status = { code, details: error.message, metadata: trailersOf(error) };
                // The listener runs the application's callback, whose exceptions must not become rejections.
                const reported = signal.aborted ? (signal.reason as typeof status) : status;
                process.nextTick(() => listener.onReceiveStatus(reported));
            });
    }

    cancelWithStatus(code: GrpcStatus, details: string): void {
        if (this.call) this.call.cancelWithStatus(code, details);
        else this.cancelled.abort({ code, details, metadata: new Metadata() });
    }

    sendMessageWithContext(...message: Parameters<GrpcCall["sendMessageWithContext"]>): void {
        this.forward((call) => call.sendMessageWithContext(...message));
    }

    startRead(): void {
        this.forward((call) => call.startRead());
    }

    halfClose(): void {
        this.forward((call) => call.halfClose());
    }

    setCredentials(credentials: Parameters<GrpcCall["setCredentials"]>[0]): void {
        this.credentials = credentials;
    }

    getPeer(): string {
        return this.call?.getPeer() ?? "unknown";
    }

    getCallNumber(): number {
        return this.call?.getCallNumber() ?? -1;
    }

    getAuthContext(): ReturnType<GrpcCall["getAuthContext"]> {
        return this.call?.getAuthContext() ?? null;
    }

    private forward(operation: (call: GrpcCall) => void): void {
        if (this.call) operation(this.call);
        else this.recorded.push(operation);
    }

    private attach(node: NodeChannel, metadata: Metadata, listener: CallListener): void {
        // The token may have been rotated while the call waited for a node.
        const token = this.connection.settings.tokens.current();
        if (token && metadata.get("weft-token").length === 0) metadata.set("weft-token", token);

        const call = node.grpc.getChannel().createCall(...this.callArguments);
        const tracked = { cancel: (error: WeftError) => call.cancelWithStatus(statusCodeOf(error), error.message) };
        this.call = call;
        node.calls.add(tracked);
        if (this.credentials) call.setCredentials(this.credentials);
        call.start(metadata, {
            onReceiveMetadata: (headers) => listener.onReceiveMetadata(headers),
            onReceiveMessage: (message) => listener.onReceiveMessage(message),
            onReceiveStatus: (status) => {
                node.calls.delete(tracked);
                if (status.code !== GrpcStatus.OK) this.connection.report(node, fromStatus(status));
                listener.onReceiveStatus(status);
            },
        });
        for (const operation of this.recorded.splice(0)) operation(call);
    }
}

function statusCodeOf(error: WeftError): GrpcStatus {
    return error.code === "UNAUTHENTICATED" ? GrpcStatus.UNAUTHENTICATED : GrpcStatus.UNAVAILABLE;
}

function trailersOf(error: WeftError): Metadata {
    const trailers = new Metadata();
    trailers.set("weft-code", error.code);
    trailers.set("weft-retry", error.retry);
    return trailers;
}
