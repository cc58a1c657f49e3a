// The program that the conformance suite drives, with JSON lines on standard input and output.

import { once } from "node:events";
import { createInterface } from "node:readline";
import { setTimeout as sleep } from "node:timers/promises";
import { promisify } from "node:util";

import * as grpc from "@grpc/grpc-js";
import { connect, fromStatus, jsonSerializer } from "weft-mesh-sdk";
import type { Client, ConnectionState, Consumer, Delivery, JobHandle, SlotEpoch } from "weft-mesh-sdk";

import { bytes, callJson, dataOf, errorJson, eventJson, jobJson, optionsOf, receiptJson } from "./messages.js";
import type { Command } from "./messages.js";

const clients = new Map<string, Client>();
const stateChanges = new Map<string, ConnectionState[]>();
const consumers = new Map<number, Consumer>();
const running = new Map<number, { controller: AbortController; done: Promise<void> }>();
const identity = (message: Buffer) => message;

function print(line: object): void {
    process.stdout.write(
        `${JSON.stringify(line, (_, value) => (typeof value === "bigint" ? Number(value) : value))}\n`,
    );
}

function failIfRequested({ attempt, headers }: Delivery): void {
    if (attempt <= Number(headers["fail-attempts"] ?? 0)) throw new Error(`attempt ${attempt} fails`);
}

function outcomeOf(action: () => void): object {
    try {
        action();
        return {};
    } catch (error) {
        return { error: errorJson(error) };
    }
}

async function connectClient(command: Command): Promise<void> {
    const { servers, seeds_only: seedsOnly, zone, token, token_file: tokenFile, namespace } = command;
    const { tls_ca: ca, tls_cert: cert, tls_key: key } = command;
    const changes: ConnectionState[] = [];
    const client = await connect({
        ...{ servers, seedsOnly, zone, token, tokenFile, namespace },
        ignoreRedirects: command.ignore_redirects,
        tls: ca ? { ca, cert, key } : undefined,
        compression: command.compression ? "gzip" : "none",
        onStateChange: (state) => changes.push(state),
    });
    clients.set(command.client, client);
    stateChanges.set(command.client, changes);
}

async function consume(client: Client, command: Command, signal: AbortSignal): Promise<void> {
    const { id, topics, group, concurrency } = command;
    const { filter, prioritize } = command;
    const settings = { timeoutMs: command.handler_timeout_ms, filter, prioritize, updateGroup: command.update_group };
    const consumer = client.consume(topics, { group, concurrency: concurrency || undefined, signal, ...settings });
    consumers.set(id, consumer);
    const deliveryJson = (event: Delivery) => ({ ...eventJson(event), attempt: event.attempt });
    const printStarted = (event: Delivery) => print({ id, started: deliveryJson(event) });
    const printFinished = ({ topic, partition, offset }: Delivery) =>
        print({ id, finished: { topic, partition, offset } });
    if (command.mode === "batch") {
        const handler = (batch: Delivery[]) => {
            print({ id, batch: batch.map(deliveryJson) });
            batch.forEach(failIfRequested);
        };
        return consumer.runBatch(handler, { maxEvents: command.max_events, maxWaitMs: command.max_wait_ms });
    }
    if (command.mode === "typed" || command.mode === "deletions") {
        const handler = (value: unknown, event: Delivery) => print({ id, value, content_type: event.contentType });
        const onDelete = (event: Delivery) => print({ id, deleted: deliveryJson(event) });
        return consumer.runTyped(jsonSerializer(), handler, command.mode === "deletions" ? onDelete : undefined);
    }
    if (command.mode === "iterator") {
        for await (const delivery of consumer) {
            printStarted(delivery);
            if (delivery.attempt <= Number(delivery.headers["fail-attempts"] ?? 0)) break;
            delivery.ack();
            printFinished(delivery);
        }
        return;
    }
    await consumer.run(async (delivery) => {
        const { headers, attempt, partition, offset } = delivery;
        printStarted(delivery);
        if (headers["sleep-ms"] && attempt === 1) {
            try {
                await sleep(Number(headers["sleep-ms"]), undefined, { signal: delivery.signal });
            } catch {
                return print({ id, cancelled: { partition, offset } });
            }
        }
        failIfRequested(delivery);
        if (headers["postpone-ms"]) delivery.postpone(Number(headers["postpone-ms"]));
        if (headers["weft-reply-to"]) await delivery.reply(delivery.data);
        const topic = headers["output-topic"];
        if (topic) {
            const publish = [{ topic, data: delivery.data, key: delivery.key }];
            delivery.ack({ publish });
            if (headers["ack-again"]) print({ id, acked_again: outcomeOf(() => delivery.ack({ publish })) });
        }
        printFinished(delivery);
        if (headers.result !== undefined) delivery.ack(headers.result);
        return Buffer.alloc(Number(headers["result-bytes"] ?? 0));
    });
}

async function serve(client: Client, command: Command, signal: AbortSignal): Promise<void> {
    const { id, service, address } = command;
    const server = new grpc.Server();
    const echo: grpc.handleUnaryCall<Buffer, Buffer> = (call, respond) => respond(null, call.request);
    server.register(`/${service}/Echo`, echo, identity, identity, "unary");
    const port = await promisify(server.bindAsync.bind(server))("127.0.0.1:0", grpc.ServerCredentials.createInsecure());
    const numbers = (slots: SlotEpoch[]) => slots.map(({ slot }) => slot);
    const registration = await client.register({
        service,
        address: address ?? `127.0.0.1:${port}`,
        ttlMs: command.ttl_ms,
        onSlotsGained: (slots) => print({ id, slots: { gained: numbers(slots), lost: [] } }),
        onSlotsLost: (slots) => print({ id, slots: { gained: [], lost: numbers(slots) } }),
    });
    print({ id, registered: true });
    if (!signal.aborted) await new Promise((resolve) => signal.addEventListener("abort", resolve));
    await registration.drain(server);
}

async function lock(client: Client, command: Command, signal: AbortSignal): Promise<object> {
    const options = { ttlSeconds: command.ttl_ms && command.ttl_ms / 1000, timeoutMs: command.timeout_ms };
    const held = await client.keyValue(command.topic)[command.try ? "tryLock" : "lock"](bytes(command.key), options);
    if (!held) return { outcome: "busy" };
    print({ id: command.id, locked: { token: held.token } });
    await Promise.race([once(signal, "abort"), once(held.signal, "abort")]);
    const outcome = held.isHeld ? "released" : "lost";
    await held.release();
    return { outcome };
}

function call(client: Client, { service, key, data, idempotency_key: idempotencyKey }: Command): Promise<object> {
    const stub = new grpc.Client("weft", grpc.credentials.createInsecure(), { channelOverride: client.channel() });
    const metadata = new grpc.Metadata();
    if (key) metadata.set("weft-key", key);
    if (idempotencyKey) metadata.set("idempotency-key", idempotencyKey);
    return new Promise((resolve, reject) => {
        stub.makeUnaryRequest(`/${service}/Echo`, identity, identity, bytes(data), metadata, (error, response) => {
            if (error) reject(fromStatus(error));
            else resolve({ data: response?.toString("base64") });
        });
    });
}

function jobOf(client: Client, { topic, group, event, partition = 0, offset, ticket }: Command): JobHandle {
    if (event?.id) return client.groups.jobWithId(topic, group, event.id, event.source);
    const toBigInt = (value: number | undefined) => (value === undefined ? undefined : BigInt(value));
    return client.groups.job(topic, group, { partition, offset: toBigInt(offset), ticket: toBigInt(ticket) });
}

async function execute(command: Command, signal: AbortSignal): Promise<object | void> {
    const { id, op, topic, group, timeout_ms: timeoutMs } = command;
    if (op === "connect") return connectClient(command);
    if (op === "pause" || op === "resume") return consumers.get(command.target)?.[op]();
    if (op === "stop") {
        running.get(command.target)?.controller.abort();
        return running.get(command.target)?.done;
    }
    const client = clients.get(command.client);
    if (!client) throw new Error(`unknown client ${command.client}`);

    switch (op) {
        case "close":
            return client.close();
        case "state":
            return { state: client.state, changes: stateChanges.get(command.client) };
        case "create_topic": {
            const { partitions, compacted, partitioner } = command;
            const limits = { eventBytesMax: command.event_bytes_max, dedupWindowMs: command.dedup_window_ms };
            return void (await client.topics.create(topic, { partitions, compacted, partitioner, ...limits }));
        }
        case "describe_topic":
            return { partitions: (await client.topics.describe(topic)).topic?.partitions };
        case "set_partitions":
            return { partitions: (await client.topics.setPartitions(topic, command.partitions ?? 0)).partitions };
        case "truncate": {
            const before = command.offset === undefined ? "now" : BigInt(command.offset);
            return { starts: await client.topics.truncate(topic, before, { partition: command.partition }) };
        }
        case "cancel_delayed": {
            const { id: eventId = "", source } = command.event;
            return { cancelled: await client.cancelDelayed(topic, eventId, { source }) };
        }
        case "list_delayed": {
            const page = await client.listDelayed(topic, { pageToken: command.page_token });
            return { ids: page.events.map((event) => event.id), next_page_token: page.nextPageToken };
        }
        case "create_group": {
            const settings = { ackDeadlineMs: command.ack_deadline_ms, maxDeliveries: command.max_deliveries };
            const keepResultsMs = command.keep_results_ms;
            return void (await client.groups.create(topic, group, { ...settings, keepResultsMs }));
        }
        case "describe_job":
            return jobJson(await jobOf(client, command).describe());
        case "wait_job":
            return jobJson(await jobOf(client, command).wait({ timeoutMs: command.wait_ms }));
        case "cancel_job":
            return jobJson(await jobOf(client, command).cancel());
        case "describe_group":
            return { ack_deadline_ms: (await client.groups.describe(topic, group)).group?.ackDeadlineMs };
        case "publish": {
            const results = command.events.map((event) =>
                client
                    .publish(topic, dataOf(event), { ...optionsOf(event), ack: command.ack, timeoutMs })
                    .then(receiptJson, (error) => ({ error: errorJson(error) })),
            );
            return { results: await Promise.all(results) };
        }
        case "send_unread": {
            const producer = await client.producer(topic);
            for (const event of command.events) await producer.push(dataOf(event), optionsOf(event));
            return command.mode === "flush" ? producer.flush() : producer.close();
        }
        case "consume":
            return consume(client, command, signal);
        case "observe":
            for await (const event of client.observe(topic, {
                start: command.start,
                untilEnd: command.until_end,
                signal,
            })) {
                print({ id, event: eventJson(event) });
            }
            return;
        case "request":
            return { event: eventJson(await client.request(topic, dataOf(command.event), optionsOf(command.event))) };
        case "kv_get": {
            const entry = await client.keyValue(topic).get(bytes(command.key), { timeoutMs });
            return { found: entry !== undefined, data: entry?.data.toString("base64"), offset: entry?.offset };
        }
        case "kv_put": {
            const ifOffset = command.if_offset === undefined ? undefined : BigInt(command.if_offset);
            const ttlSeconds = command.ttl_ms && command.ttl_ms / 1000;
            const options = { ifOffset, ifAbsent: command.if_absent, ttlSeconds };
            return { offset: await client.keyValue(topic).put(bytes(command.key), bytes(command.data), options) };
        }
        case "kv_delete":
            return { offset: await client.keyValue(topic).delete(bytes(command.key)) };
        case "kv_watch": {
            const watch = client.keyValue(topic).watch(command.key ? bytes(command.key) : undefined, { signal });
            for await (const { key, data, offset, deleted } of watch) {
                print({ id, change: { key: key.toString("base64"), data: data.toString("base64"), offset, deleted } });
            }
            return;
        }
        case "lock":
            return lock(client, command, signal);
        case "submit_call": {
            const options = { idempotencyKey: command.idempotency_key };
            return callJson(await client.calls.submit(command.service, "Echo", bytes(command.data), options));
        }
        case "get_call":
            return callJson(await client.calls.get(command.call_id));
        case "wait_call":
            return callJson(await client.calls.wait(command.call_id, { timeoutMs: command.wait_ms }));
        case "cancel_call":
            return callJson(await client.calls.cancel(command.call_id));
        case "serve":
            return serve(client, command, signal);
        case "call":
            return call(client, command);
        default:
            throw new Error(`unknown operation ${op}`);
    }
}

const input = createInterface({ input: process.stdin });
input.on("line", (line) => {
    const command = JSON.parse(line) as Command;
    const { id } = command;
    const controller = new AbortController();
    const done = execute(command, controller.signal)
        .then(
            (ok) => print({ id, ok: ok ?? {} }),
            (error) => print({ id, error: errorJson(error) }),
        )
        .finally(() => running.delete(id));
    running.set(id, { controller, done });
});
input.on("close", () => process.stdout.write("", () => process.exit(0)));
print({ ready: true });
