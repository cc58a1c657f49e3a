// grpc-js cannot abandon a TCP connect, a TLS handshake or a blocked write, and each of them keeps the process running.
// It does pass a resolved address to `net.connect` unchanged, so this resolver adds a signal that destroys the socket.
// The resolver API can change in a minor release of grpc-js, so package.json allows only patch releases.

import { lookup } from "node:dns";

import { type ChannelOptions, experimental, Metadata, status as GrpcStatus } from "@grpc/grpc-js";

import { shuffled } from "./endpoints.js";

export const RESOLVER_SCHEME = "weft-node";
/** The channel option that holds the `AbortSignal`. */
export const SOCKET_SIGNAL_OPTION = "weft.socket_signal";
/** The channel option that holds the IP address to use. Without it, the host is looked up. */
export const IP_OPTION = "weft.ip";

class AbortableResolver implements experimental.Resolver {
    private isResolving = false;

    constructor(
        private readonly target: experimental.GrpcUri,
        private readonly listener: experimental.ResolverListener,
        private readonly options: ChannelOptions,
    ) {}

    static getDefaultAuthority(target: experimental.GrpcUri): string {
        return target.path;
    }

    /** Resolves once, because each connection attempt has a channel of its own. */
    updateResolution(): void {
        if (this.isResolving) return;
        this.isResolving = true;
        const { host = "", port = 0 } = experimental.splitHostPort(this.target.path) ?? {};
        const signal = this.options[SOCKET_SIGNAL_OPTION] as AbortSignal;
        lookup((this.options[IP_OPTION] as string | undefined) ?? host, { all: true }, (error, found) => {
            if (!this.isResolving) return;
            if (error) {
                const status = { code: GrpcStatus.UNAVAILABLE, details: error.message, metadata: new Metadata() };
                this.listener({ ok: false, error: status }, {}, null, "");
            } else {
                const endpoints = shuffled(found).map((ip) => ({ addresses: [{ host: ip.address, port, signal }] }));
                this.listener({ ok: true, value: endpoints }, {}, null, "");
            }
        });
    }

    destroy(): void {
        this.isResolving = false;
    }
}

experimental.registerResolver(RESOLVER_SCHEME, AbortableResolver);
