// The requests about delayed events, behind the methods of `Client`.

import type { Connection } from "./connection/connection.js";
import { type CallOptions, unary } from "./connection/requests.js";
import { checkInteger, invalidArgument } from "./errors.js";
import { type ListDelayedEventsResponse, Schedules, type Ticket } from "./generated/weft/v1/schedules_pb.js";

/** Options of `Client.cancelDelayed`. */
export interface CancelDelayedOptions extends CallOptions {
    /** The `source` of the event, if it has one. */
    source?: string;
}

/** Options of `Client.listDelayed`. */
export interface ListDelayedOptions extends CallOptions {
    /** The `nextPageToken` of the previous page. */
    pageToken?: string;
}

/** @internal */
export async function callTicket(
    connection: Connection,
    method: "describeTicket" | "cancelTicket",
    { topic, partition, ticket }: { topic: string; partition: number; ticket: bigint | undefined },
    options: CallOptions = {},
): Promise<Ticket> {
    connection.warnOfUnknown("call", options);
    // Protobuf would send a missing value as 0, which identifies another event.
    if (typeof ticket !== "bigint") {
        throw invalidArgument("ticket must be a bigint, from the receipt of a delayed event");
    }
    checkInteger("partition", partition, 0);
    const request = { topic, namespace: connection.settings.namespace, partition, ticket };
    return unary(connection, Schedules.method[method], request, { ...options, idempotent: true });
}

/** @internal */
export async function cancelDelayed(
    connection: Connection,
    topic: string,
    id: string,
    options: CancelDelayedOptions = {},
): Promise<boolean> {
    connection.warnOfUnknown("cancelDelayed", options);
    const request = { topic, namespace: connection.settings.namespace, id, source: options.source };
    const limits = { ...options, idempotent: true };
    return (await unary(connection, Schedules.method.cancelDelayedEvent, request, limits)).cancelled;
}

/** @internal */
export function listDelayed(
    connection: Connection,
    topic: string,
    options: ListDelayedOptions = {},
): Promise<ListDelayedEventsResponse> {
    connection.warnOfUnknown("listDelayed", options);
    const request = { topic, namespace: connection.settings.namespace, pageToken: options.pageToken };
    return unary(connection, Schedules.method.listDelayedEvents, request, { ...options, idempotent: true });
}
