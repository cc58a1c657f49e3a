import { isIPv6 } from "node:net";

import { invalidArgument } from "../errors.js";

export interface ServerAddress {
    /** `host:port`, with an IPv6 address in brackets. */
    target: string;
    /** Whether the address starts with `https://` or `http://`; undefined if it has no scheme. */
    tls: boolean | undefined;
}

const ADDRESS = /^(?:(https?):\/\/)?(\[[^\]%]+\]|[^:/,@[\]?#"]+):([0-9]+)\/*$/;

/** Parses `host:port`, optionally prefixed with `https://` or `http://`. Returns undefined if it is malformed. */
export function tryParseAddress(text: string): ServerAddress | undefined {
    const [, scheme, host, digits] = ADDRESS.exec(text.trim()) ?? [];
    const port = Number(digits);
    if (!host || !/^[!-~]+$/.test(host) || port < 1 || port > 65535) return undefined;
    if (host.startsWith("[") && !isIPv6(host.slice(1, -1))) return undefined;
    return { target: `${host}:${port}`, tls: scheme === undefined ? undefined : scheme === "https" };
}

/** Parses addresses, each of which may be a comma-separated list. */
export function parseServers(servers: string | readonly string[]): ServerAddress[] {
    const texts = [servers].flat().flatMap((list) => String(list).split(","));
    const addresses = texts.filter((text) => text.trim() !== "").map(parseAddress);
    if (addresses.length === 0) throw invalidArgument("servers is empty; pass an address such as 127.0.0.1:7400");
    return addresses;
}

function parseAddress(text: string): ServerAddress {
    const address = tryParseAddress(text);
    if (address) return address;
    throw invalidArgument(`server ${JSON.stringify(text)} is invalid; write host:port, for example 127.0.0.1:7400`);
}

/** The host of `host:port`, without brackets. */
export function hostOf(target: string): string {
    return target.replace(/^\[|\]?:\d+$/g, "");
}

export function isLoopback(target: string): boolean {
    return /^(localhost|127\.\d+\.\d+\.\d+|\[::1\]):\d+$/i.test(target);
}
