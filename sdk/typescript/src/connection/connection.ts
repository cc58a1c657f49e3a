import { create, fromBinary, toBinary } from "@bufbuild/protobuf";

import { backoffMs, Deferred, onAbort, pause, sharedController } from "../async.js";
import { closedError, connectionLost, isAccessError, isStaleToken, toWeftError, WeftError } from "../errors.js";
import * as pb from "../generated/weft/v1/cluster_pb.js";
import { tryParseAddress } from "./address.js";
import { NodeChannel } from "./node.js";
import { type ConnectionSettings, logWarning } from "./options.js";

const HEARTBEAT_MS = 500;
/** The watchdog counts ticks and not elapsed time, so that a blocked event loop does not blame the node. */
const TICK_MS = 250;
const SILENT_TICKS_MAX = 10;
const CONNECT_TICKS = 4;
const DRAIN_GRACE_MS = 5000;
const MEMBERS_MAX = 256;
const WARNING_ROUNDS = 30;
const TLS_FAILURE = /certificate|SSL routines|ERR_TLS|ERR_SSL|tlsv1/i;

/** Keeps a connection to one live node, and moves to another when that node fails. */
export class Connection {
    /** The node in use; undefined while reconnecting. */
    current: NodeChannel | undefined;
    /** Why the connection has ended permanently. */
    failure: WeftError | undefined;
    /** Called after each successful connection. */
    readonly listeners = new Set<() => void>();

    private readonly stopping = sharedController();
    private readonly channels = new Set<NodeChannel>();
    private readonly waiters = new Set<Deferred<NodeChannel>>();
    private members: string[] = [];
    private lastFailed: string | undefined;
    private lastProblem = "no response";
    private abandonCurrent: ((error: WeftError) => void) | undefined;

    constructor(readonly settings: ConnectionSettings) {
        this.run().catch((error) => this.close(toWeftError(error)));
    }

    /** Aborted when the connection has ended permanently. */
    get closed(): AbortSignal {
        return this.stopping.signal;
    }

    /** Waits for a live node. Fails with `UNREACHABLE` after `timeoutMs`, if given. */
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

    /** Moves to another node if `error` shows that `node` is starting or shutting down. */
    report(node: NodeChannel, error: WeftError): void {
        if (error.code === "NOT_READY" && node === this.current) {
            this.current = undefined;
            this.abandonCurrent?.(error);
        }
    }

    /** The error for an operation that found no node. */
    unreachable(): WeftError {
        const remedy = "check that Weft is running, and the servers and tls options or WEFT_SERVER";
        return new WeftError("UNREACHABLE", `no node is reachable (${this.lastProblem}); ${remedy}`, { retry: "SAME" });
    }

    warn(message: string): void {
        logWarning(this.settings.logger, message);
    }

    /** Fails all pending and later operations with `reason`. */
    close(reason = closedError("client")): void {
        if (this.failure) return;
        this.failure = reason;
        this.current = undefined;
        for (const waiter of this.waiters) waiter.reject(reason);
        for (const channel of this.channels) channel.close(reason);
        this.stopping.abort(reason);
    }

    private async run(): Promise<void> {
        let failedRounds = 0;
        while (!this.failure) {
            failedRounds = (await this.tryCandidates(failedRounds)) ? 0 : failedRounds + 1;
            if (!this.failure && this.lastFailed && failedRounds % WARNING_ROUNDS === 5) {
                this.warn(`${this.unreachable().message}; retrying`);
            }
            await pause(backoffMs(failedRounds), this.closed);
        }
    }

    /** Tries each node once. Returns true after one of them was connected and has failed. */
    private async tryCandidates(round: number): Promise<boolean> {
        const known = [...new Set([...this.settings.seeds, ...this.members])];
        const candidates = known.sort((a, b) => Number(a === this.lastFailed) - Number(b === this.lastFailed));
        let outdated = 0;
        for (const address of candidates) {
            const { wasConnected, error } = await this.hold(address, CONNECT_TICKS * Math.min(round + 1, 5));
            if (this.failure) return false;
            if (isAccessError(error)) throw error;
            this.lastProblem = `${address}: ${error.message.replace(/\s*Resolution note:\s*$/, "")}`;
            if (wasConnected) {
                this.lastFailed = address;
                return true;
            }
            if (this.settings.usesTls && this.settings.seeds.includes(address) && TLS_FAILURE.test(error.message)) {
                throw new WeftError("UNREACHABLE", `TLS failed (${this.lastProblem}); check the tls option`);
            }
            if (error.code === "FEATURE_LEVEL" && ++outdated === candidates.length) throw error;
        }
        return false;
    }

    /** Connects to a node, and uses it until its member stream ends or goes silent. */
    private async hold(address: string, connectTicks: number): Promise<{ wasConnected: boolean; error: WeftError }> {
        const node = new NodeChannel(address, this.settings);
        this.channels.add(node);
        let wasConnected = false;
        let ticksLeft = connectTicks;

        const request = create(pb.WatchMembersRequestSchema, { heartbeatMs: HEARTBEAT_MS });
        const encoded = toBinary(pb.WatchMembersRequestSchema, request);
        const call = node.start(pb.Cluster.method.watchMembers, encoded, (message) => {
            const response = fromBinary(pb.WatchMembersResponseSchema, message);
            ticksLeft = SILENT_TICKS_MAX;
            if (!response.heartbeat) this.learn(response.members);
            if (wasConnected) return;
            if (response.heartbeatMs === 0) {
                throw new WeftError("FEATURE_LEVEL", `node ${address} is too old for this SDK; upgrade the cluster`);
            }
            wasConnected = true;
            this.abandonCurrent = (error) => call.cancel(error);
            this.adopt(node);
        });
        const watchdog = setInterval(() => {
            if (--ticksLeft <= 0) call.cancel(connectionLost("the node does not respond"));
        }, TICK_MS);

        const error = (await call.ended) ?? connectionLost("the node closed the connection");
        clearInterval(watchdog);
        this.current = undefined;
        const retire = () => {
            this.channels.delete(node);
            node.close(isAccessError(error) ? error : connectionLost(`lost node ${address}: ${error.message}`));
        };
        const mayFinishCalls = error.code === "NOT_READY" || isStaleToken(error);
        if (wasConnected && mayFinishCalls) void pause(DRAIN_GRACE_MS, this.closed).then(retire);
        else retire();
        return { wasConnected, error };
    }

    private adopt(node: NodeChannel): void {
        this.current = node;
        for (const waiter of this.waiters) waiter.resolve(node);
        for (const listener of this.listeners) listener();
    }

    private learn(members: pb.Member[]): void {
        if (this.settings.seedsOnly || members.length === 0) return;
        this.members = members
            .filter((member) => member.state !== pb.MemberState.LEFT)
            .sort((a, b) => Number(a.state !== pb.MemberState.ALIVE) - Number(b.state !== pb.MemberState.ALIVE))
            .flatMap((member) => tryParseAddress(member.clientAddress)?.target ?? [])
            .slice(0, MEMBERS_MAX);
    }
}
