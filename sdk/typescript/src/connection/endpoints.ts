import { lookup } from "node:dns/promises";
import { isIP } from "node:net";

import { withDeadline } from "../deadline.js";
import { hostOf, isLoopback } from "./address.js";

const LOOKUP_TIMEOUT_MS = 5000;
/** The variables that grpc-js reads, in its order of precedence. */
const PROXY_VARIABLES = ["grpc_proxy", "https_proxy", "http_proxy"];

/** The target of one connection attempt. */
export interface Endpoint {
    /** `host:port`, whose host the certificate must cover. */
    address: string;
    /** One of the host's IP addresses; undefined if a proxy may have to resolve the host. */
    ip: string | undefined;
}

/** Returns the environment variable that names a proxy for `address`, unless `no_proxy` exempts it. */
export function proxyVariable(address: string): string | undefined {
    return isLoopback(address) ? undefined : PROXY_VARIABLES.find((name) => process.env[name]);
}

/** Returns the items in random order, except that those for which `isLast` holds come last. */
export function shuffled<T>(items: readonly T[], isLast: (item: T) => boolean = () => false): T[] {
    return items
        .map((item) => ({ item, rank: Math.random() + Number(isLast(item)) }))
        .sort((a, b) => a.rank - b.rank)
        .map(({ item }) => item);
}

/** Resolves an address to one endpoint per IP address. */
export async function resolveEndpoints(address: string, signal: AbortSignal): Promise<Endpoint[]> {
    const host = hostOf(address);
    if (isIP(host)) return [{ address, ip: host }];
    if (proxyVariable(address)) return [{ address, ip: undefined }];
    const limits = { signal, timeoutMs: LOOKUP_TIMEOUT_MS };
    const found = await withDeadline("the DNS lookup", limits, () => lookup(host, { all: true }));
    return [...new Set(found.map((entry) => entry.address))].map((ip) => ({ address, ip }));
}
