import { isIP } from "node:net";

import type { DescMethod } from "@bufbuild/protobuf";
import {
    type ChannelOptions,
    compressionAlgorithms,
    credentials,
    Client as GrpcClient,
    Metadata,
    status as GrpcStatus,
    type StatusObject,
} from "@grpc/grpc-js";

import { Deferred, ignore, sharedController } from "../async.js";
import { connectionLost, fromStatus, toWeftError, type WeftError } from "../errors.js";
import { hostOf, isLoopback } from "./address.js";
import type { Endpoint } from "./endpoints.js";
import type { ConnectionSettings } from "./options.js";
import { IP_OPTION, RESOLVER_SCHEME, SOCKET_SIGNAL_OPTION } from "./resolver.js";
import { LIVE_TICKS } from "./stream-monitor.js";

const MESSAGE_BYTES_MAX = 64 * 1024 * 1024;
const FLOW_CONTROL_WINDOW_BYTES = 2 * 1024 * 1024;
/** A socket that has not closed gracefully after this long is destroyed. */
const SOCKET_CLOSE_MS = 100;
/** grpc-js always sends a TLS server name, and Node.js objects to an IP address as one. This name replaces it. */
const PLACEHOLDER_SERVER_NAME = "weft.invalid";

/** What the monitor of a stream knows about a call. */
export interface CallActivity {
    readonly method: DescMethod;
    /** Every response resets this. */
    silentTicks: number;
    hasResponse?: boolean;
    isPaused?: boolean;
    /** Whether a replaced connection stays open for this call. */
    keepsConnection?: boolean;
}

/** A gRPC call of any kind, with encoded messages. Its methods do nothing after it has ended. */
export interface NodeCall {
    /** Resolves after the last message, with the error unless the status is OK. Never rejects. */
    readonly ended: Promise<WeftError | undefined>;
    readonly activity: CallActivity;
    /** Set when the call has ended with a status. */
    trailers?: Metadata;
    write(message: Uint8Array): void;
    halfClose(): void;
    pause(): void;
    resume(): void;
    cancel(error?: WeftError): void;
    /** Makes an error in a response retryable if it rejects this call's token, and the token file has been rotated. */
    classify(error: WeftError): WeftError;
}

export interface StartOptions {
    timeoutMs?: number;
    metadata?: Readonly<Record<string, string>>;
    /** Compresses the requests with gzip. */
    compresses?: boolean;
}

/** The channel to one node. Closing a gRPC channel leaves its calls running, so this class cancels them. */
export class NodeChannel {
    readonly address: string;
    readonly grpc: GrpcClient;
    readonly calls = new Set<{ cancel(error: WeftError): void; activity?: CallActivity }>();
    /** grpc-js compresses all calls of a channel or none, so compressed calls have a channel of their own. */
    private compressingGrpc: GrpcClient | undefined;
    private readonly sockets = sharedController();
    private closeReason: WeftError | undefined;

    constructor(
        private readonly endpoint: Endpoint,
        private readonly settings: ConnectionSettings,
    ) {
        this.address = endpoint.address;
        this.grpc = this.createClient({});
    }

    /** Whether a consumer on this channel has a live node. */
    get hasLiveConsumer(): boolean {
        return [...this.calls].some(({ activity }) => activity?.keepsConnection && activity.silentTicks < LIVE_TICKS);
    }

    /** Starts a call with its first message. If `onMessage` throws, the call ends with that error. */
    start(
        method: DescMethod,
        first: Uint8Array,
        onMessage: (message: Buffer) => void,
        options: StartOptions = {},
    ): NodeCall {
        const { timeoutMs } = options;
        const { tokens } = this.settings;
        const token = tokens.current();
        const classify = (error: WeftError): WeftError => tokens.classify(error, token);
        const activity: CallActivity = { method, silentTicks: 0 };
        if (this.closeReason) {
            const ended = Promise.resolve(this.closeReason);
            const operations = { write: ignore, halfClose: ignore, pause: ignore, resume: ignore, cancel: ignore };
            return { ended, activity, classify, ...operations };
        }
        const metadata = new Metadata();
        if (token) metadata.set("weft-token", token);
        for (const [name, value] of Object.entries(options.metadata ?? {})) metadata.set(name, value);
        const stream = (options.compresses ? this.compressingClient() : this.grpc).makeBidiStreamRequest(
            `/${method.parent.typeName}/${method.name}`,
            (message: Uint8Array) => Buffer.from(message.buffer, message.byteOffset, message.length),
            (message) => message,
            metadata,
            timeoutMs === undefined ? {} : { deadline: Date.now() + timeoutMs },
        );

        const ended = new Deferred<WeftError | undefined>();
        const isWritable = () => this.calls.has(call) && !stream.writableEnded;
        const finish = (error: WeftError | undefined) => {
            this.calls.delete(call);
            ended.resolve(error);
        };
        const call: NodeCall = {
            ended: ended.promise,
            activity,
            write: (message) => void (isWritable() && stream.write(message)),
            halfClose: () => void (isWritable() && stream.end()),
            pause: () => {
                activity.isPaused = true;
                stream.pause();
            },
            resume: () => {
                activity.isPaused = false;
                stream.resume();
            },
            cancel: (error) => {
                finish(error ?? connectionLost("the call was cancelled"));
                stream.cancel();
            },
            classify,
        };
        this.calls.add(call);

        let failure: WeftError | undefined;
        stream.on("data", (message: Buffer) => {
            activity.hasResponse = true;
            activity.silentTicks = 0;
            try {
                if (this.calls.has(call)) onMessage(message);
            } catch (error) {
                call.cancel(toWeftError(error));
            }
        });
        stream.on("error", ignore);
        stream.on("status", (status: StatusObject) => {
            call.trailers = status.metadata;
            if (status.code !== GrpcStatus.OK) failure = classify(fromStatus(status));
        });
        stream.on("end", () => finish(failure));

        call.write(first);
        if (method.methodKind !== "bidi_streaming") call.halfClose();
        return call;
    }

    /** Fails all calls with `reason`, and closes the connection. */
    close(reason: WeftError): void {
        if (this.closeReason) return;
        this.closeReason = reason;
        for (const call of [...this.calls]) call.cancel(reason);
        this.grpc.close();
        this.compressingGrpc?.close();
        setTimeout(() => this.sockets.abort(), SOCKET_CLOSE_MS).unref();
    }

    private compressingClient(): GrpcClient {
        const options = { "grpc.default_compression_algorithm": compressionAlgorithms.gzip };
        return (this.compressingGrpc ??= this.createClient(options));
    }

    private createClient(options: ChannelOptions): GrpcClient {
        const { address, ip } = this.endpoint;
        const { tls } = this.settings;
        const host = hostOf(address);
        const channelCredentials = tls?.credentialsFor(host) ?? credentials.createInsecure();
        return new GrpcClient(`${RESOLVER_SCHEME}:${address}`, channelCredentials, {
            ...options,
            ...(tls && isIP(host) ? { "grpc.ssl_target_name_override": PLACEHOLDER_SERVER_NAME } : {}),
            "grpc.max_receive_message_length": MESSAGE_BYTES_MAX,
            "grpc.max_send_message_length": MESSAGE_BYTES_MAX,
            "grpc-node.flow_control_window": FLOW_CONTROL_WINDOW_BYTES,
            // A pooled connection would outlive this channel, and be reused after its node has gone silent.
            "grpc.use_local_subchannel_pool": 1,
            "grpc.max_reconnect_backoff_ms": 1000,
            // Without a service config, grpc-js repeats only the calls that no server has accepted, as after a GOAWAY.
            "grpc.enable_retries": 1,
            "grpc.enable_channelz": 0,
            "grpc.service_config_disable_resolution": 1,
            "grpc.enable_http_proxy": isLoopback(address) ? 0 : 1,
            [SOCKET_SIGNAL_OPTION]: this.sockets.signal,
            [IP_OPTION]: ip,
        });
    }
}
