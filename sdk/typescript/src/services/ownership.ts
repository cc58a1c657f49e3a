import { fromBinary } from "@bufbuild/protobuf";
import { type Metadata, ServerInterceptingCall, type ServerInterceptor, status as GrpcStatus } from "@grpc/grpc-js";

import { onAbort } from "../async.js";
import type { Connection } from "../connection/connection.js";
import { encode, keepStreaming } from "../connection/requests.js";
import { STREAM_HEARTBEAT_MS } from "../connection/stream-monitor.js";
import { invalidArgument, isAccessError, toWeftError, WeftError } from "../errors.js";
import * as pb from "../generated/weft/v1/ownership_pb.js";
import { describeThrown } from "../logging.js";

const SLOTS_MAX = 4096;

/** A slot of a service with key ownership, and the fencing token of its assignment. */
export interface SlotEpoch {
    slot: number;
    epoch: bigint;
}

/**
 * Callbacks for the slots of an instance. A slot whose epoch changes is lost and then gained. A callback can run after
 * the first call that it affects, so use it for caches and not for mutual exclusion.
 */
export interface SlotCallbacks {
    onSlotsGained?: (slots: SlotEpoch[]) => unknown;
    onSlotsLost?: (slots: SlotEpoch[]) => unknown;
}

/** Reports the slots of an instance until `stop` is aborted, and then reports the remaining ones as lost. */
export async function watchSlots(
    connection: Connection,
    instance: { service: string; address: string },
    callbacks: SlotCallbacks,
    stop: AbortSignal,
): Promise<void> {
    let owned = new Map<number, bigint>();
    // Callbacks run one at a time. Updates that arrive meanwhile are merged into the next change.
    let reported = owned;
    let reporting: Promise<void> | undefined;
    const notify = async (callback: SlotCallbacks["onSlotsLost"], slots: SlotEpoch[]) => {
        try {
            if (slots.length > 0) await callback?.(slots);
        } catch (error) {
            connection.warn(`a slot callback of service ${instance.service} failed: ${describeThrown(error)}`);
        }
    };
    const report = async () => {
        while (reported !== owned) {
            const before = reported;
            reported = owned;
            await notify(callbacks.onSlotsLost, missingFrom(reported, before));
            await notify(callbacks.onSlotsGained, missingFrom(before, reported));
        }
        reporting = undefined;
    };
    const update = (slots: Map<number, bigint>) => {
        owned = slots;
        reporting ??= report();
    };

    const { service, address } = instance;
    const watch = { service, address, namespace: connection.settings.namespace, heartbeatMs: STREAM_HEARTBEAT_MS };
    const request = encode(pb.WatchSlotsRequestSchema, watch);
    const failure = await keepStreaming(connection, {
        description: `slot watch of service ${service}`,
        stop,
        open: (node, onOpened) => {
            let isFirst = true;
            const call = node.start(pb.Ownership.method.watchSlots, request, (message) => {
                const { gained, lost, heartbeat } = fromBinary(pb.SlotsUpdateSchema, message);
                if (heartbeat) return;
                const slots = new Map(isFirst ? [] : owned);
                for (const { slot } of lost) slots.delete(slot);
                for (const { slot, epoch } of gained) slots.set(slot, epoch);
                isFirst = false;
                onOpened();
                update(slots);
            });
            void call.ended.then(onAbort(stop, () => call.cancel()));
            return call;
        },
        onLost: (error) => {
            if (error.code === "NOT_FOUND" || error.code === "UNKNOWN_SERVICE") update(new Map());
        },
        // The instance may be registered again, and its service may be given key ownership later.
        isTransient: (error) => !isAccessError(error),
        awaitsCredentials: () => true,
    });
    if (failure) connection.warn(`the slot watch of service ${service} ended: ${failure.message}`);
    update(new Map());
    await reporting;
}

/** The assignments of `slots` that `other` does not have. */
function missingFrom(other: Map<number, bigint>, slots: Map<number, bigint>): SlotEpoch[] {
    return [...slots].filter(([slot, epoch]) => other.get(slot) !== epoch).map(([slot, epoch]) => ({ slot, epoch }));
}

/**
 * Rejects calls whose epoch is older than one that this process has seen for the slot. A paused process can resume a
 * call after its slot has moved, so also pass the epoch to your database with each write.
 *
 * @example
 * const fence = new EpochFence();
 * const server = new grpc.Server({ interceptors: [fence.interceptor] });
 * await client.register({ service: "shop.Cart", address, onSlotsLost: (slots) => fence.revoke(slots) });
 */
export class EpochFence {
    private readonly epochsMin = new Map<number, bigint>();

    /** A gRPC server interceptor that rejects stale calls with `ABORTED`. Calls without an epoch pass. */
    readonly interceptor: ServerInterceptor = (_method, call) =>
        new ServerInterceptingCall(call, {
            start: (start) =>
                start({
                    onReceiveMetadata: (metadata, next) => {
                        try {
                            this.check(metadata);
                        } catch (thrown) {
                            const error = toWeftError(thrown);
                            const code =
                                error.code === "STALE_EPOCH" ? GrpcStatus.ABORTED : GrpcStatus.INVALID_ARGUMENT;
                            return call.sendStatus({ code, details: error.message });
                        }
                        next(metadata);
                    },
                }),
        });

    /** Admits the call with this metadata, and returns its slot and epoch if it has them. See {@link admit}. */
    check(metadata: Metadata): SlotEpoch | undefined {
        const slot = metadata.get("weft-slot").join();
        const epoch = metadata.get("weft-epoch").join();
        if (!slot && !epoch) return undefined;
        if (!/^\d{1,4}$/.test(slot) || !/^\d{1,20}$/.test(epoch)) throw invalidSlot();
        const assignment = { slot: Number(slot), epoch: BigInt(epoch) };
        this.admit(assignment);
        return assignment;
    }

    /** Throws `STALE_EPOCH` if the epoch has ended. Otherwise, rejects older epochs of the slot from now on. */
    admit({ slot, epoch }: SlotEpoch): void {
        if (!Number.isInteger(slot) || slot < 0 || slot >= SLOTS_MAX) throw invalidSlot();
        if (this.raise(slot, epoch) > epoch) {
            const message = `epoch ${epoch} of slot ${slot} has ended; retry the call`;
            throw new WeftError("STALE_EPOCH", message, { retry: "SAME" });
        }
    }

    /** Ends the epochs of slots that the instance has lost. */
    revoke(lost: readonly SlotEpoch[]): void {
        for (const { slot, epoch } of lost) this.raise(slot, epoch + 1n);
    }

    private raise(slot: number, epoch: bigint): bigint {
        const known = this.epochsMin.get(slot) ?? 0n;
        if (known >= epoch) return known;
        this.epochsMin.set(slot, epoch);
        return epoch;
    }
}

function invalidSlot(): WeftError {
    return invalidArgument("the weft-slot or weft-epoch header is invalid; call the service through a Weft node");
}
