import { checkServerIdentity, createSecureContext } from "node:tls";
import { isDeepStrictEqual } from "node:util";

import { type ChannelCredentials, credentials } from "@grpc/grpc-js";

import { invalidArgument, messageOf } from "../errors.js";
import { readTextFile } from "./text-file.js";

/** TLS files, each as a path or as PEM bytes. Paths are read again for each connection, so renewals take effect. */
export interface TlsOptions {
    /** CA certificates to trust. Defaults to `WEFT_TLS_CA`, then to those of Node.js. */
    ca?: string | Uint8Array;
    /** Client certificate. Defaults to `WEFT_TLS_CERT`. */
    cert?: string | Uint8Array;
    /** Private key of the client certificate. Defaults to `WEFT_TLS_KEY`. */
    key?: string | Uint8Array;
}

type PemSet = Record<keyof TlsOptions, Buffer | undefined>;

/** Provides the TLS credentials of each connection, and follows changes of their files. */
export class TlsSource {
    private pems: PemSet;
    private isUnusable = false;

    /** Throws `INVALID_ARGUMENT` if the files are unusable. */
    constructor(
        private readonly options: TlsOptions,
        private readonly warn: (message: string) => void,
    ) {
        this.pems = checkUsable(readPems(options));
    }

    get hasClientCertificate(): boolean {
        return this.pems.cert !== undefined;
    }

    /** Returns credentials that accept only a certificate for `host`. */
    credentialsFor(host: string): ChannelCredentials {
        // A channel reconnects by itself after a GOAWAY, so each handshake takes the current files.
        const reloading = this.snapshotFor(host);
        const createConnector = reloading._createSecureConnector.bind(reloading);
        reloading._createSecureConnector = (...target) => {
            const connector = createConnector(...target);
            connector.connect = (socket) => this.snapshotFor(host)._createSecureConnector(...target).connect(socket);
            return connector;
        };
        return reloading;
    }

    private snapshotFor(host: string): ChannelCredentials {
        this.reread();
        const { ca, cert, key } = this.pems;
        return credentials.createSsl(ca, key, cert, {
            checkServerIdentity: (_, peer) => checkServerIdentity(host, peer),
        });
    }

    private reread(): void {
        try {
            const pems = readPems(this.options);
            if (!isDeepStrictEqual(pems, this.pems)) this.pems = checkUsable(pems);
            this.isUnusable = false;
        } catch (error) {
            if (!this.isUnusable) this.warn(`keeping the previous TLS files: ${messageOf(error)}`);
            this.isUnusable = true;
        }
    }
}

function checkUsable(pems: PemSet): PemSet {
    if (!pems.cert !== !pems.key) throw invalidArgument("tls.cert and tls.key must be set together");
    try {
        createSecureContext(pems);
    } catch (error) {
        throw invalidArgument(`tls.cert or tls.key is unusable: ${messageOf(error)}`);
    }
    return pems;
}

function readPems({ ca, cert, key }: TlsOptions): PemSet {
    return { ca: readPem("tls.ca", ca), cert: readPem("tls.cert", cert), key: readPem("tls.key", key) };
}

function readPem(name: string, source: string | Uint8Array | undefined): Buffer | undefined {
    if (!source) return undefined;
    const isPath = typeof source === "string" && !source.includes("-----BEGIN");
    const pem = Buffer.from(isPath ? readTextFile(name, source) : source);
    if (!pem.includes("-----BEGIN")) throw invalidArgument(`${name} is not in PEM format; pass a PEM file`);
    // Node.js ignores a truncated CA certificate.
    if (pem.lastIndexOf("-----END") < pem.lastIndexOf("-----BEGIN")) throw invalidArgument(`${name} is truncated`);
    return pem;
}
