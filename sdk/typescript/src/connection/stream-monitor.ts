import { create, type DescMethod, toBinary } from "@bufbuild/protobuf";

import { connectionLost } from "../errors.js";
import * as pb from "../generated/weft/v1/events_pb.js";
import type { NodeCall } from "./node.js";

/** The heartbeat interval that every long-lived stream requests. */
export const STREAM_HEARTBEAT_MS = 1000;
/** A stream that has been silent for fewer ticks has a live node. */
export const LIVE_TICKS = 4;
/** Ticks are counted and not elapsed time, so that a blocked event loop does not blame the node. */
const TICK_MS = 500;
const KEEP_ALIVE_TICKS = 4;
const SILENT_TICKS = 10;
const SILENT_TICKS_MAX = 640;
/** Exceeds the node's own waits, so that its more specific error arrives first. */
const OPEN_TICKS = 24;

const emptyExtension = create(pb.SubscribeRequestSchema, { frame: { case: "extend", value: {} } });
const emptyBatches = create(pb.PublishStreamRequestSchema, { frame: { case: "batches", value: {} } });
/** Requests without effect. */
const KEEP_ALIVES = new Map<DescMethod, Uint8Array>([
    [pb.Events.method.subscribe, toBinary(pb.SubscribeRequestSchema, emptyExtension)],
    [pb.Events.method.publishStream, toBinary(pb.PublishStreamRequestSchema, emptyBatches)],
]);

/**
 * Keeps the successive calls of one stream from looking idle, and ends a call that has gone silent. Behind a proxy,
 * each call can reach another node than the connection's member stream.
 */
export class StreamMonitor {
    private limit = SILENT_TICKS;

    watch(call: NodeCall): void {
        const { activity } = call;
        const keepAlive = KEEP_ALIVES.get(activity.method);
        let ticks = 0;
        const timer = setInterval(() => {
            if (++ticks % KEEP_ALIVE_TICKS === 0 && keepAlive) call.write(keepAlive);
            if (activity.isPaused) return;
            if (++activity.silentTicks < (activity.hasResponse ? this.limit : OPEN_TICKS)) return;
            // On a slow network, a large message looks like silence, and would end each new call in the same way.
            const endsEarly = activity.hasResponse && ticks < 2 * this.limit;
            this.limit = endsEarly ? Math.min(2 * this.limit, SILENT_TICKS_MAX) : SILENT_TICKS;
            call.cancel(connectionLost("the node does not respond"));
        }, TICK_MS).unref();
        void call.ended.then(() => clearInterval(timer));
    }
}
