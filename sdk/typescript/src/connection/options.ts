import { checkInteger, checkOptions, choose, invalidArgument, type WeftError } from "../errors.js";
import { reportUnknownOptions } from "../known-options.js";
import { defaultLogger, log, type Logger } from "../logging.js";
import { ClientMetrics } from "../metrics.js";
import type { Compression } from "../producer/types.js";
import type { OpenTelemetryApi } from "../tracing.js";
import { parseServers } from "./address.js";
import { type TlsOptions, TlsSource } from "./tls.js";
import { TokenSource } from "./token.js";

/** Whether a client has a live node. Only `close` leads to `closed`. */
export type ConnectionState = "connected" | "reconnecting" | "closed";

/** Options of {@link connect}. */
export interface ConnectOptions {
    /** Seeds as `host:port`, tried in random order. Defaults to `WEFT_SERVER`, then to `127.0.0.1:7400`. */
    servers?: string | readonly string[];
    /** Never connects to discovered members. Set it if their addresses are unreachable, as behind a load balancer. */
    seedsOnly?: boolean;
    /** Stays with this cluster after a switch to its standby, as a tool that administers it must. */
    ignoreRedirects?: boolean;
    /** Prefers the nodes in this zone, unless `seedsOnly` is set. Defaults to `WEFT_ZONE`. */
    zone?: string;
    /** Namespace of all topics and services. Defaults to that of the client's agent, or else to `default`. */
    namespace?: string;
    /** Authentication token. Defaults to `WEFT_TOKEN`. */
    token?: string;
    /**
     * File that contains the token. Defaults to `WEFT_TOKEN_FILE`. It must hold a token when the client connects.
     *
     * The file is read again at most once per second, and whenever a node rejects the token. While it is missing,
     * empty or invalid, the previous token stays in use.
     */
    tokenFile?: string;
    /** Enables TLS, unless the addresses start with `http://`. An `https://` address also enables it. */
    tls?: TlsOptions;
    /** How long connecting and each request are retried, in milliseconds. Defaults to 10,000. */
    timeoutMs?: number;
    /** Defaults to standard error. */
    logger?: Logger;
    /**
     * The `@opentelemetry/api` module. Events then carry the active context, handlers run in it, and the client records
     * metrics. Register the meter provider before you connect.
     */
    openTelemetry?: OpenTelemetryApi;
    /** Called after each change of `client.state`, first with `connected`. `error` is the cause of `reconnecting`. */
    onStateChange?: (state: ConnectionState, error: WeftError | undefined) => unknown;
    /** The compression of `client.publish`, and the default for producers. Defaults to `none`. */
    compression?: Compression;
}

export interface ConnectionSettings {
    seeds: string[];
    seedsOnly: boolean;
    ignoreRedirects: boolean;
    zone: string;
    namespace: string;
    tokens: TokenSource;
    /** Undefined without TLS. */
    tls: TlsSource | undefined;
    timeoutMs: number;
    logger: Logger;
    openTelemetry: OpenTelemetryApi | undefined;
    metrics: ClientMetrics | undefined;
    onStateChange: ConnectOptions["onStateChange"];
    compresses: boolean;
}

/** Validates the options, and fills in defaults from the environment. */
export function resolveOptions(options: ConnectOptions, env = process.env): ConnectionSettings {
    checkOptions(options);
    if ("server" in options) throw invalidArgument("server is not an option; use servers");
    const servers = parseServers(options.servers ?? (env.WEFT_SERVER || "127.0.0.1:7400"));
    const hasHttps = servers.some((server) => server.tls === true);
    const hasHttp = servers.some((server) => server.tls === false);
    if (hasHttps && hasHttp) {
        throw invalidArgument("some servers use https:// and others http://; use TLS for all or for none");
    }
    const tls = {
        ca: options.tls?.ca ?? env.WEFT_TLS_CA,
        cert: options.tls?.cert ?? env.WEFT_TLS_CERT,
        key: options.tls?.key ?? env.WEFT_TLS_KEY,
    };
    const usesTls = hasHttps || (!hasHttp && Boolean(options.tls || tls.ca || tls.cert || tls.key));
    const namespace = options.namespace ?? "";
    if (!/^[!-~]*$/.test(namespace)) {
        throw invalidArgument(`namespace ${JSON.stringify(namespace)} is invalid; use ASCII without spaces`);
    }
    if (options.onStateChange != null && typeof options.onStateChange !== "function") {
        throw invalidArgument("onStateChange must be a function");
    }
    const logger = options.logger ?? defaultLogger;
    const warn = (message: string) => log(logger, "warn", message);
    reportUnknownOptions("connect", options, warn);
    reportUnknownOptions("tls", options.tls, warn);
    return {
        seeds: [...new Set(servers.map((server) => server.target))],
        seedsOnly: options.seedsOnly ?? false,
        ignoreRedirects: options.ignoreRedirects ?? false,
        zone: options.zone ?? env.WEFT_ZONE ?? "",
        namespace,
        tokens: resolveTokens(options, env, warn),
        tls: usesTls ? new TlsSource(tls, warn) : undefined,
        timeoutMs: checkInteger("timeoutMs", options.timeoutMs ?? 10_000, 1),
        logger,
        openTelemetry: options.openTelemetry,
        metrics: ClientMetrics.create(options.openTelemetry),
        onStateChange: options.onStateChange,
        compresses: isCompressed(options.compression ?? "none"),
    };
}

export function isCompressed(compression: Compression): boolean {
    return choose("compression", compression, { none: false, gzip: true });
}

function resolveTokens(options: ConnectOptions, env: NodeJS.ProcessEnv, warn: (text: string) => void): TokenSource {
    const isExplicit = options.token !== undefined || options.tokenFile !== undefined;
    const text = isExplicit ? options.token : env.WEFT_TOKEN;
    const file = isExplicit ? options.tokenFile : env.WEFT_TOKEN_FILE;
    return new TokenSource(text, file, warn);
}
