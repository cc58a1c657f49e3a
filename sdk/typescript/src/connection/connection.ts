import { create, fromBinary, toBinary } from "@bufbuild/protobuf";

import { backoffMs, Deferred, onAbort, pause, sharedController } from "../async.js";
import { closedError, connectionLost, isAccessError, isStaleToken, messageOf, WeftError } from "../errors.js";
import * as pb from "../generated/weft/v1/cluster_pb.js";
import { type OptionsKind, reportUnknownOptions } from "../known-options.js";
import { describeThrown, log } from "../logging.js";
import { tryParseAddress } from "./address.js";
import { type Endpoint, proxyVariable, resolveEndpoints, shuffled } from "./endpoints.js";
import { NodeChannel } from "./node.js";
import type { ConnectionSettings, ConnectionState } from "./options.js";
import { checkRelease } from "./release.js";
import { ZonePreference } from "./zone.js";

const HEARTBEAT_MS = 500;
/** The watchdog counts ticks and not elapsed time, so that a blocked event loop does not blame the node. */
const TICK_MS = 250;
const SILENT_TICKS_MAX = 10;
const CONNECT_TICKS = 4;
const DRAIN_GRACE_MS = 5000;
const MEMBERS_MAX = 256;
const WARNING_ROUNDS = 30;
const REMEMBERED_WARNINGS_MAX = 1000;
const TLS_FAILURE = /certificate|SSL routines|ERR_TLS|ERR_SSL|tlsv1/i;
/** grpc-js gives no reason if a proxy rejects a connection or is unreachable. */
const PROXY_FAILURE = /Last error: undefined/;

/** How the use of one endpoint ended. */
interface Attempt {
    wasConnected: boolean;
    /** The client has left the node to return to its own zone. */
    isOtherZone?: boolean;
    error: WeftError;
}

/** Keeps a connection to one live node, and moves to another when that node fails. */
export class Connection {
    /** The node in use; undefined while reconnecting. */
    current: NodeChannel | undefined;
    /** Undefined until the first connection. */
    state: ConnectionState | undefined;
    /** Set when the connection is closed. No other error is permanent. */
    failure: WeftError | undefined;
    /** Called after each successful connection. */
    readonly listeners = new Set<() => void>();

    private readonly stopping = sharedController();
    private readonly channels = new Set<NodeChannel>();
    private readonly waiters = new Set<Deferred<NodeChannel>>();
    private readonly zone = new ZonePreference();
    private readonly warnings = new Set<string>();
    private members: string[] = [];
    private lastFailed: Endpoint | undefined;
    private lastProblem = "no response";
    private abandonCurrent: ((error: WeftError) => void) | undefined;

    constructor(readonly settings: ConnectionSettings) {
        void this.run();
    }

    /** Aborted when the connection is closed. */
    get closed(): AbortSignal {
        return this.stopping.signal;
    }

    /** Whether the application can replace rejected credentials without creating another client. */
    get hasRenewableCredentials(): boolean {
        return this.settings.tokens.hasFile || (this.settings.tls?.hasClientCertificate ?? false);
    }

    /**
     * Waits for a live node. Fails with `UNREACHABLE` after `timeoutMs`, if given, and earlier if a round of attempts
     * ends with a rejection.
     */
    async acquire(signal?: AbortSignal, timeoutMs?: number): Promise<NodeChannel> {
        signal?.throwIfAborted();
        if (this.failure) throw this.failure;
        if (this.current) return this.current;

        const waiter = new Deferred<NodeChannel>();
        const expire = () => waiter.reject(this.unreachable());
        const timer = timeoutMs === undefined ? undefined : setTimeout(expire, timeoutMs);
        const removeListener = onAbort(signal, () => waiter.reject(signal?.reason));
        this.waiters.add(waiter);
        try {
            return await waiter.promise;
        } finally {
            this.waiters.delete(waiter);
            clearTimeout(timer);
            removeListener();
        }
    }

    /** Reconnects if `error` shows that `node` is not ready, or that a proxy rejects the connection. */
    report(node: NodeChannel, error: WeftError): void {
        if ((error.code === "NOT_READY" || isProxyRejection(error)) && node === this.current) {
            this.disconnect(error);
            this.abandonCurrent?.(error);
        }
    }

    /** The error for an operation that found no node. */
    unreachable(): WeftError {
        const remedy = "check that Weft is running, and the servers and tls options or WEFT_SERVER";
        return new WeftError("UNREACHABLE", `no node is reachable (${this.lastProblem}); ${remedy}`, { retry: "SAME" });
    }

    warn(message: string): void {
        log(this.settings.logger, "warn", message);
    }

    /** Logs a warning that every reconnection or call would repeat. */
    readonly warnOnce = (message: string): void => {
        if (this.warnings.has(message)) return;
        if (this.warnings.size === REMEMBERED_WARNINGS_MAX) this.warnings.clear();
        this.warnings.add(message);
        this.warn(message);
    };

    warnOfUnknown(kind: OptionsKind, options: unknown): void {
        reportUnknownOptions(kind, options, this.warnOnce);
    }

    /** Fails all pending and later operations. */
    close(): void {
        if (this.failure) return;
        const reason = (this.failure = closedError("client"));
        this.current = undefined;
        if (this.state) this.setState("closed");
        for (const waiter of this.waiters) waiter.reject(reason);
        for (const channel of this.channels) channel.close(reason);
        this.stopping.abort(reason);
    }

    private async run(): Promise<void> {
        let failedRounds = 0;
        while (!this.failure) {
            const errors = await this.tryCandidates(CONNECT_TICKS * Math.min(failedRounds + 1, 5));
            failedRounds = errors ? failedRounds + 1 : 0;
            const rejection = errors && this.rejectionAmong(errors);
            if (rejection) for (const waiter of this.waiters) waiter.reject(rejection);
            if (this.state === "reconnecting" && failedRounds % WARNING_ROUNDS === 5) {
                this.warn(`${(rejection ?? this.unreachable()).message}; retrying`);
            }
            await pause(backoffMs(failedRounds), this.closed);
        }
    }

    /** Tries each endpoint once, and returns their errors. Returns undefined if one was connected and has failed. */
    private async tryCandidates(connectTicks: number): Promise<WeftError[] | undefined> {
        const failed = this.lastFailed;
        const known = [...new Set([...this.zone.firstChoices(), ...shuffled(this.settings.seeds), ...this.members])];
        const errors: WeftError[] = [];
        for (const address of known.sort((a, b) => Number(a === failed?.address) - Number(b === failed?.address))) {
            const endpoints = await resolveEndpoints(address, this.closed).catch((thrown: unknown) => {
                errors.push(this.explain(address, connectionLost(messageOf(thrown))));
                return [];
            });
            for (const endpoint of shuffled(endpoints, ({ ip }) => ip === failed?.ip)) {
                if (this.failure) return undefined;
                const attempt = await this.hold(endpoint, connectTicks).catch(failedAttempt);
                const { wasConnected, error } = attempt;
                if (!wasConnected && attempt.isOtherZone) return this.tryCandidates(connectTicks);
                errors.push(this.explain(address, error));
                if (!wasConnected) continue;
                this.lastFailed = endpoint;
                return undefined;
            }
        }
        return errors;
    }

    /** Records why an address is unusable. Returns the error to report, which is final for a TLS failure. */
    private explain(address: string, error: WeftError): WeftError {
        const proxy = PROXY_FAILURE.test(error.message) && proxyVariable(address);
        const problem = proxy
            ? `the proxy in ${proxy} is unreachable or rejects the connection; correct it, or list the node in no_proxy`
            : error.message.replace(/\s*Resolution note:\s*$/, "");
        this.lastProblem = `${address}: ${problem}`;
        if (error.code !== "UNREACHABLE" || !this.settings.tls || !TLS_FAILURE.test(problem)) return error;
        return new WeftError("UNREACHABLE", `TLS failed (${this.lastProblem}); check the tls option`);
    }

    /** Returns the error of a round for which waiting calls fail instead of waiting for their timeout. */
    private rejectionAmong(errors: WeftError[]): WeftError | undefined {
        const accessError = errors.find(isAccessError);
        // A running client waits, because the node with the wrong certificate or release may not be the only one.
        if (accessError || this.state) return accessError;
        const tlsFailure = errors.find((error) => error.code === "UNREACHABLE" && error.retry === "NEVER");
        return tlsFailure ?? (errors.every((error) => error.code === "FEATURE_LEVEL") ? errors[0] : undefined);
    }

    /** Connects to a node, and uses it until its member stream ends or goes silent. */
    private async hold(endpoint: Endpoint, connectTicks: number): Promise<Attempt> {
        const { address } = endpoint;
        const node = new NodeChannel(endpoint, this.settings);
        this.channels.add(node);
        let phase = "waiting" as "waiting" | "checking" | "connected" | "ended";
        let ticksLeft = connectTicks;
        let isOtherZone = false;

        const onRedirect = this.settings.ignoreRedirects ? pb.OnRedirect.STAY : pb.OnRedirect.FOLLOW;
        const request = create(pb.WatchMembersRequestSchema, { heartbeatMs: HEARTBEAT_MS, onRedirect });
        const encoded = toBinary(pb.WatchMembersRequestSchema, request);
        const call = node.start(pb.Cluster.method.watchMembers, encoded, (message) => {
            const response = fromBinary(pb.WatchMembersResponseSchema, message);
            ticksLeft = SILENT_TICKS_MAX;
            if (!response.heartbeat) this.learn(response.members);
            isOtherZone = this.zone.shouldLeave(address);
            if (isOtherZone) throw connectionLost("the client is returning to its zone");
            if (phase !== "waiting") return;
            phase = "checking";
            void checkRelease(node, connectTicks * TICK_MS).then((rejection) => {
                if (phase === "ended" || this.failure) return;
                if (rejection) return call.cancel(rejection);
                phase = "connected";
                this.abandonCurrent = (error) => call.cancel(error);
                this.adopt(node);
            });
        });
        const watchdog = setInterval(() => {
            if (--ticksLeft <= 0) call.cancel(connectionLost("the node does not respond"));
        }, TICK_MS);

        const error = (await call.ended) ?? connectionLost("the node closed the connection");
        const wasConnected = phase === "connected";
        phase = "ended";
        clearInterval(watchdog);
        const redirect = call.trailers?.get("weft-redirect")[0]?.toString().split(",");
        if (redirect) this.learn(redirect.map((clientAddress) => create(pb.MemberSchema, { clientAddress })));
        this.disconnect(error);
        const mayFinishCalls = wasConnected && ticksLeft > 0 && (isStaleToken(error) || !isAccessError(error));
        void this.retire(node, error, mayFinishCalls);
        return { wasConnected, isOtherZone, error };
    }

    /** Closes a replaced channel once no consumer on it has a live node, which can differ behind a proxy. */
    private async retire(node: NodeChannel, error: WeftError, mayFinishCalls: boolean): Promise<void> {
        const isTokenRejected = error.code === "UNAUTHENTICATED" && !isStaleToken(error);
        if (mayFinishCalls) await pause(DRAIN_GRACE_MS, this.closed);
        while (node.hasLiveConsumer && !isTokenRejected) await pause(TICK_MS, this.closed);
        this.channels.delete(node);
        node.close(isTokenRejected ? error : connectionLost(`lost node ${node.address}: ${error.message}`));
    }

    private adopt(node: NodeChannel): void {
        if (this.state) log(this.settings.logger, "info", `connected to node ${node.address}`);
        this.current = node;
        this.setState("connected");
        for (const waiter of this.waiters) waiter.resolve(node);
        for (const listener of this.listeners) listener();
    }

    private disconnect(error: WeftError): void {
        if (!this.current) return;
        this.warn(`lost node ${this.current.address}: ${error.message}; reconnecting`);
        this.current = undefined;
        this.setState("reconnecting", error);
    }

    private setState(state: ConnectionState, error?: WeftError): void {
        const { metrics, onStateChange } = this.settings;
        if (state === "connected") metrics?.onConnected(this.state !== undefined);
        else if (this.state === "connected") metrics?.onDisconnected();
        this.state = state;
        Promise.resolve()
            .then(() => onStateChange?.(state, error))
            .catch((thrown: unknown) => this.warn(`onStateChange failed: ${describeThrown(thrown)}`));
    }

    private learn(members: pb.Member[]): void {
        if (this.settings.seedsOnly || members.length === 0) return;
        this.zone.learn(this.settings.zone, members);
        const present = members.filter((member) => member.state !== pb.MemberState.LEFT);
        this.members = shuffled(present, (member) => member.state !== pb.MemberState.ALIVE)
            .flatMap((member) => tryParseAddress(member.clientAddress)?.target ?? [])
            .slice(0, MEMBERS_MAX);
    }
}

function failedAttempt(thrown: unknown): Attempt {
    return { wasConnected: false, error: connectionLost(messageOf(thrown)) };
}

/** nginx completes the handshake with an expired certificate, and then responds to every request with 400. */
export function isProxyRejection(error: WeftError): boolean {
    return error.code === "UNREACHABLE" && error.message.includes("HTTP status code 400");
}
