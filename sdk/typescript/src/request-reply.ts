import { fromBinary, toBinary } from "@bufbuild/protobuf";

import type { Connection } from "./connection/connection.js";
import { type CallOptions, unary } from "./connection/requests.js";
import { checkInteger, checkOptions, choose, invalidArgument } from "./errors.js";
import { type EventOptions, WeftEvent } from "./event.js";
import * as pb from "./generated/weft/v1/events_pb.js";
import type { Payload } from "./serializer.js";
import { decodeEvent, dueTimeMs, encodeEvent } from "./wire/events.js";

/** How much longer than the timeout the client waits for the node to report it. */
const RESPONSE_MARGIN_MS = 2000;

/** Options of `client.request`. */
export interface RequestOptions extends EventOptions {
    /** How long to wait for replies, in milliseconds: at most 600,000. Defaults to 10,000. */
    timeoutMs?: number;
    /** With `accepted`, the default, the request can be lost in a failover. */
    ack?: "accepted" | "committed";
    /** Stops waiting. The request may still be processed. */
    signal?: AbortSignal;
}

export async function sendRequest(
    connection: Connection,
    topic: string,
    data: Payload,
    repliesMax: number,
    options: RequestOptions,
): Promise<WeftEvent[]> {
    const request = {
        topic,
        namespace: connection.settings.namespace,
        event: toMessage(connection, data, options),
        timeoutMs: checkInteger("timeoutMs", options.timeoutMs ?? 10_000, 1, 600_000),
        repliesMax: checkInteger("count", repliesMax, 1, 1000),
        ack: choose("ack", options.ack ?? "accepted", { accepted: pb.Ack.ACCEPTED, committed: pb.Ack.COMMITTED }),
    };
    const callOptions = { signal: options.signal, timeoutMs: request.timeoutMs + RESPONSE_MARGIN_MS };
    const { replies } = await unary(connection, pb.Events.method.request, request, callOptions);
    return replies.map((reply) => decodeEvent(toBinary(pb.EventSchema, reply), new WeftEvent()));
}

export async function sendReply(
    connection: Connection,
    request: WeftEvent,
    data: Payload,
    options: EventOptions = {},
    { signal, timeoutMs }: CallOptions = {},
): Promise<void> {
    connection.warnOfUnknown("reply", options);
    const replyTo = request.headers["weft-reply-to"];
    if (!replyTo) throw invalidArgument("the event has no weft-reply-to header; send it with request, not publish");
    const event = toMessage(connection, data, options);
    if (request.id) event.headers["weft-correlation-id"] ??= request.id;
    await unary(connection, pb.Events.method.reply, { replyTo, event }, { signal, timeoutMs });
}

function toMessage(connection: Connection, data: Payload, options: EventOptions): pb.Event {
    checkOptions(options);
    const encoded = encodeEvent(data, options, dueTimeMs(options), connection.settings.openTelemetry);
    return fromBinary(pb.EventSchema, encoded);
}
