import { readFileSync } from "node:fs";
import { checkServerIdentity } from "node:tls";

import { type ChannelCredentials, credentials } from "@grpc/grpc-js";

import { checkInteger, checkOptions, invalidArgument, messageOf } from "../errors.js";
import type { OpenTelemetryApi } from "../tracing.js";
import { parseServers } from "./address.js";
import { TokenSource } from "./token.js";

/** TLS files, each as a path or as PEM bytes. */
export interface TlsOptions {
    /** CA certificates to trust. Defaults to `WEFT_TLS_CA`, then to those of Node.js. */
    ca?: string | Uint8Array;
    /** Client certificate. Defaults to `WEFT_TLS_CERT`. */
    cert?: string | Uint8Array;
    /** Private key of the client certificate. Defaults to `WEFT_TLS_KEY`. */
    key?: string | Uint8Array;
}

/** Receives warnings about failures that the client retries. */
export interface Logger {
    warn(message: string): void;
}

/** Options of {@link connect}. */
export interface ConnectOptions {
    /** Seed addresses as `host:port`, tried in order. Defaults to `WEFT_SERVER`, then to `127.0.0.1:7400`. */
    servers?: string | readonly string[];
    /** Never connects to discovered members. Set it if their addresses are unreachable, as behind a load balancer. */
    seedsOnly?: boolean;
    /** Namespace of all topics and services. Defaults to `default`. */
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
    /** Defaults to `console`. */
    logger?: Logger;
    /** The `@opentelemetry/api` module. Events then carry the active trace context, and handlers run in it. */
    openTelemetry?: OpenTelemetryApi;
}

export interface ConnectionSettings {
    seeds: string[];
    seedsOnly: boolean;
    namespace: string;
    tokens: TokenSource;
    usesTls: boolean;
    /** Returns credentials that, with TLS, accept only a certificate for `host`. */
    credentialsFor(host: string): ChannelCredentials;
    timeoutMs: number;
    logger: Logger;
    openTelemetry: OpenTelemetryApi | undefined;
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
    const namespace = options.namespace || "default";
    if (!/^[!-~]+$/.test(namespace)) {
        throw invalidArgument(`namespace ${JSON.stringify(namespace)} is invalid; use ASCII without spaces`);
    }
    const logger = options.logger ?? console;
    return {
        seeds: [...new Set(servers.map((server) => server.target))],
        seedsOnly: options.seedsOnly ?? false,
        namespace,
        tokens: resolveTokens(options, env, logger),
        usesTls,
        credentialsFor: usesTls ? tlsCredentials(tls) : () => credentials.createInsecure(),
        timeoutMs: checkInteger("timeoutMs", options.timeoutMs ?? 10_000, 1),
        logger,
        openTelemetry: options.openTelemetry,
    };
}

/** Logs a warning, and never throws. */
export function logWarning(logger: Logger, message: string): void {
    try {
        logger.warn(`weft: ${message}`);
    } catch {
        // A failing logger must not end the retry loop that called it.
    }
}

function resolveTokens(options: ConnectOptions, env: NodeJS.ProcessEnv, logger: Logger): TokenSource {
    const isExplicit = options.token !== undefined || options.tokenFile !== undefined;
    const text = isExplicit ? options.token : env.WEFT_TOKEN;
    const file = isExplicit ? options.tokenFile : env.WEFT_TOKEN_FILE;
    return new TokenSource(text, file, (message) => logWarning(logger, message));
}

function tlsCredentials(tls: TlsOptions): ConnectionSettings["credentialsFor"] {
    const ca = readPem("tls.ca", tls.ca);
    const cert = readPem("tls.cert", tls.cert);
    const key = readPem("tls.key", tls.key);
    if (!cert !== !key) throw invalidArgument("tls.cert and tls.key must be set together");
    try {
        credentials.createSsl(ca, key, cert);
    } catch (error) {
        throw invalidArgument(`tls.cert or tls.key is unusable: ${messageOf(error)}`);
    }
    return (host) =>
        credentials.createSsl(ca, key, cert, { checkServerIdentity: (_, peer) => checkServerIdentity(host, peer) });
}

function readPem(name: string, source: string | Uint8Array | undefined): Buffer | null {
    if (!source) return null;
    const isPath = typeof source === "string" && !source.includes("-----BEGIN");
    const pem = isPath ? readFile(name, source) : Buffer.from(source);
    if (!pem.includes("-----BEGIN")) throw invalidArgument(`${name} is not in PEM format; pass a PEM file`);
    return pem;
}

function readFile(name: string, path: string): Buffer {
    try {
        return readFileSync(path);
    } catch (error) {
        throw invalidArgument(`${name} cannot be read: ${messageOf(error)}`);
    }
}
