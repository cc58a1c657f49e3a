import { randomBytes } from "node:crypto";

import type { MessageInitShape } from "@bufbuild/protobuf";
import type { Server } from "@grpc/grpc-js";

import { pause, waitAtMost } from "../async.js";
import type { Connection } from "../connection/connection.js";
import { type CallOptions, unary } from "../connection/requests.js";
import { withDeadline } from "../deadline.js";
import { toWeftError } from "../errors.js";
import * as pb from "../generated/weft/v1/services_pb.js";
import { type Closeable, type CloseOptions, closeTimeoutMs } from "../lifecycle.js";
import { type SlotCallbacks, watchSlots } from "./ownership.js";

const RENEWALS_PER_LEASE = 3;
const IDEMPOTENT = { idempotent: true };

/** Identifies one registration of an address. The instance stays until all of its holders have left. */
type Holder = { "weft-holder": string };

/** Options of `client.register`. */
export interface RegisterOptions extends SlotCallbacks {
    /** A full gRPC service name such as `shop.Cart`, an alias, `thrift:NAME` or `http:NAME`. */
    service: string;
    /** The instance's `host:port`, as reachable from the nodes. */
    address: string;
    /** With an alias, the full gRPC service names. For an HTTP service, its routes. */
    grpcServices?: string[];
    /** The lease, from 1,000 to 3,600,000 milliseconds. Defaults to 10,000. With 0, the instance never expires. */
    ttlMs?: number;
    /** The relative share of calls: 1 to 10,000. Defaults to 100. */
    weight?: number;
    /** Defaults to the zone of the connected node. */
    zone?: string;
    /** Labels that select the instance for subsets. */
    metadata?: Record<string, string>;
    /** The health check. Defaults to a TCP connection every 2 seconds. */
    check?: MessageInitShape<typeof pb.HealthCheckSchema>;
    /** Makes nodes connect with TLS, optionally with these CA certificates and this expected name. */
    tls?: { caPem?: string; name?: string };
    /** The protocol and transport of a Thrift instance. By default, they are detected. */
    thrift?: MessageInitShape<typeof pb.ThriftInstanceSchema>;
}

/** A registered service instance. Its lease is renewed, and it is registered again after a failover or an expiry. */
export class Registration {
    private readonly stopping = new AbortController();
    private readonly renewing: Promise<void>;
    private readonly watching: Promise<void> | undefined;
    private readonly stopWatching = new AbortController();
    /** Interrupts the wait between renewals. */
    private wakeUp = new AbortController();
    private mustRegister = false;
    private closing: Promise<void> | undefined;

    private constructor(
        private readonly connection: Connection,
        private readonly options: RegisterOptions,
        private readonly holder: Holder,
        private registered: pb.RegisterInstanceResponse,
        private readonly owner: Set<Closeable>,
    ) {
        owner.add(this);
        this.renewing = this.keepRegistered();
        if (options.onSlotsGained || options.onSlotsLost) {
            this.watching = watchSlots(connection, options, options, this.stopWatching.signal);
        }
    }

    /** @internal */
    static async open(
        connection: Connection,
        options: RegisterOptions,
        limits: CallOptions,
        owner: Set<Closeable>,
    ): Promise<Registration> {
        const holder = { "weft-holder": randomBytes(8).toString("hex") };
        const registered = await register(connection, options, holder, limits);
        if (!registered.healthy) {
            connection.warn(
                `instance ${options.address} of ${options.service} is not healthy yet: ${registered.reason}`,
            );
        }
        return new Registration(connection, options, holder, registered, owner);
    }

    /** The instance ID. It changes if the lease expires and the instance is registered again. */
    get instance(): bigint {
        return this.registered.instance;
    }

    /**
     * Deregisters the instance, so that it receives no new calls. If that fails, its lease expires. An address that
     * several processes have registered stays in service until the last of them closes.
     */
    close(options: CloseOptions = {}): Promise<void> {
        const { timeoutMs } = options;
        return withDeadline("deregistering", { timeoutMs }, () => (this.closing ??= this.deregister()));
    }

    /** Deregisters the instance, lets the server finish its calls, and shuts it down. */
    async drain(server: Pick<Server, "tryShutdown" | "forceShutdown">, options: CloseOptions = {}): Promise<void> {
        const timeoutMs = closeTimeoutMs(options);
        try {
            await this.close();
        } finally {
            await waitAtMost(timeoutMs, new Promise((resolve) => server.tryShutdown(resolve)));
            server.forceShutdown();
        }
    }

    /** Deregisters the instance at the end of an `await using` block. */
    [Symbol.asyncDispose](): Promise<void> {
        return this.close();
    }

    private async deregister(): Promise<void> {
        this.stopping.abort();
        this.wakeUp.abort();
        await this.renewing;
        try {
            // A request by address would remove the instance for its other holders, too.
            const request = { instance: this.instance };
            await unary(this.connection, pb.Services.method.deregisterInstance, request, IDEMPOTENT, this.holder);
        } catch (error) {
            if (!["NOT_FOUND", "UNKNOWN_SERVICE"].includes(toWeftError(error).code)) throw error;
        } finally {
            this.stopWatching.abort();
            if (this.watching) await waitAtMost(this.connection.settings.timeoutMs, this.watching);
            this.owner.delete(this);
        }
    }

    private async keepRegistered(): Promise<void> {
        // Registering through the new node makes it the instance's home node.
        const onReconnected = () => {
            this.mustRegister = true;
            this.wakeUp.abort();
        };
        this.connection.listeners.add(onReconnected);
        const { signal } = this.stopping;
        while (!signal.aborted && !this.connection.failure) {
            await pause((this.registered.ttlMs || 10_000) / RENEWALS_PER_LEASE, this.wakeUp.signal);
            if (signal.aborted) break;
            this.wakeUp = new AbortController();
            await this.renew().catch((thrown) => {
                const error = toWeftError(thrown);
                if (!signal.aborted) this.connection.warn(`cannot renew ${this.options.service}: ${error.message}`);
            });
        }
        this.connection.listeners.delete(onReconnected);
    }

    private async renew(): Promise<void> {
        if (!this.mustRegister) {
            if (this.registered.ttlMs === 0) return;
            try {
                const options = { ...IDEMPOTENT, signal: this.stopping.signal };
                const request = { instance: this.instance };
                await unary(this.connection, pb.Services.method.renewInstance, request, options, this.holder);
                return;
            } catch (error) {
                if (toWeftError(error).code !== "NOT_FOUND") throw error;
            }
        }
        this.mustRegister = false;
        try {
            // This request is never aborted, because it could then take effect after the deregistration.
            this.registered = await register(this.connection, this.options, this.holder);
        } catch (error) {
            this.mustRegister = true;
            throw error;
        }
    }
}

function register(
    connection: Connection,
    options: RegisterOptions,
    holder: Holder,
    limits: CallOptions = {},
): Promise<pb.RegisterInstanceResponse> {
    const { service, address, grpcServices, weight, zone, metadata, check, thrift, tls, ttlMs = 10_000 } = options;
    const request = {
        ...{ service, address, grpcServices, weight, zone, metadata, check, thrift, ttlMs },
        namespace: connection.settings.namespace,
        tls: tls !== undefined,
        tlsCaPem: tls?.caPem,
        tlsName: tls?.name,
    };
    return unary(connection, pb.Services.method.registerInstance, request, { ...limits, ...IDEMPOTENT }, holder);
}
