// The JSON forms of the conformance suite's commands, events and results.

import { CallState, JobState, jsonSerializer, serialize, StoredEvent, WeftError } from "weft-mesh-sdk";
import type { EventOptions, Job, Payload, QueuedCall, Receipt, WeftEvent } from "weft-mesh-sdk";

export interface EventJson {
    key?: string;
    data?: string;
    id?: string;
    source?: string;
    type?: string;
    subject?: string;
    content_type?: string;
    time_ms?: number;
    headers?: Record<string, string>;
    raw_headers?: { name: string; value?: string | null }[];
    empty_key?: boolean;
    null_data?: boolean;
    delay_ms?: number;
    replace?: boolean;
    json?: unknown;
}

/** The union of all commands' fields. Each operation reads only its own. */
export interface Command {
    id: number;
    op: string;
    client: string;
    servers?: string[];
    seeds_only?: boolean;
    ignore_redirects?: boolean;
    zone?: string;
    token?: string;
    token_file?: string;
    namespace?: string;
    tls_ca?: string;
    tls_cert?: string;
    tls_key?: string;
    compression?: boolean;
    timeout_ms?: number;
    topic: string;
    topics: string[];
    partitions?: number;
    compacted?: boolean;
    event_bytes_max?: number;
    dedup_window_ms?: number;
    partitioner?: "weft" | "murmur2";
    group: string;
    ack_deadline_ms?: number;
    max_deliveries?: number;
    events: EventJson[];
    event: EventJson;
    ack?: "committed" | "handled";
    mode?: "handler" | "iterator" | "batch" | "typed" | "deletions" | "flush" | "close";
    handler_timeout_ms?: number;
    filter?: string;
    update_group?: boolean;
    prioritize?: boolean;
    max_events?: number;
    max_wait_ms?: number;
    concurrency?: number;
    start?: "earliest" | "now";
    until_end?: boolean;
    target: number;
    key?: string;
    data?: string;
    if_offset?: number;
    if_absent?: boolean;
    service: string;
    address?: string;
    partition?: number;
    offset?: number;
    ticket?: number;
    keep_results_ms?: number;
    ttl_ms?: number;
    try?: boolean;
    idempotency_key?: string;
    call_id: string;
    wait_ms?: number;
    page_token?: string;
}

export function bytes(base64: string | undefined): Buffer {
    return Buffer.from(base64 ?? "", "base64");
}

export function dataOf(event: EventJson): Payload {
    if ("json" in event) return serialize(jsonSerializer(), event.json);
    return event.null_data ? null : bytes(event.data);
}

export function optionsOf(event: EventJson): EventOptions {
    return {
        key: bytes(event.key),
        id: event.id,
        source: event.source,
        type: event.type,
        subject: event.subject,
        contentType: event.content_type,
        timeMs: event.time_ms,
        headers: event.headers,
        rawHeaders: event.raw_headers?.map(({ name, value }) => ({ name, value: value == null ? null : bytes(value) })),
        emptyKey: event.empty_key,
        delayMs: event.delay_ms,
        replace: event.replace,
    };
}

export function eventJson(event: WeftEvent): EventJson {
    return {
        key: event.key.toString("base64"),
        data: event.data.toString("base64"),
        id: event.id,
        source: event.source,
        type: event.type,
        subject: event.subject,
        content_type: event.contentType,
        time_ms: event.timeMs,
        headers: event.headers,
        raw_headers: event.rawHeaders.map(({ name, value }) => ({ name, value: value?.toString("base64") ?? null })),
        empty_key: event.emptyKey,
        null_data: event.nullData,
        ...(event instanceof StoredEvent && { topic: event.topic, partition: event.partition, offset: event.offset }),
    };
}

export function receiptJson({ partition, offset, ticket, duplicate, handled }: Receipt): object {
    const outcomes = handled.map(({ group, outcome, result }) => ({
        group,
        outcome,
        result: result.toString("base64"),
    }));
    return { partition, offset, ticket, duplicate, handled: outcomes };
}

export function callJson({ id, state, response }: QueuedCall): object {
    return { call_id: id, state: CallState[state], data: Buffer.from(response?.body ?? []).toString("base64") };
}

export function jobJson({ state, result }: Job): object {
    return { state: JobState[state], result: Buffer.from(result ?? []).toString("base64") };
}

export function errorJson(error: unknown): object {
    if (error instanceof WeftError) return { code: error.code, retry: error.retry, message: error.message };
    return { code: "INTERNAL", retry: "NEVER", message: String(error) };
}
