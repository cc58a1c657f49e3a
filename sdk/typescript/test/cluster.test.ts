// Tests against `weft dev`, which WEFT_BIN or the PATH must provide.

import assert from "node:assert/strict";
import { AsyncLocalStorage } from "node:async_hooks";
import { execFileSync } from "node:child_process";
import { once } from "node:events";
import { copyFileSync, mkdtempSync, readFileSync, rmSync, writeFileSync } from "node:fs";
import * as net from "node:net";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { after, before, test } from "node:test";
import { promisify } from "node:util";

import * as grpc from "@grpc/grpc-js";
import { type Client, connect, EpochFence, type OpenTelemetryApi, protobufSerializer, serialize } from "weft-mesh-sdk";
import { Balance, Services, TicketState, TopicSchema } from "weft-mesh-sdk/proto";
import { type DevCluster, startDevCluster } from "weft-mesh-sdk/testing";

import { Deferred, ignore } from "#internal/async";
import { TlsSource } from "#internal/connection/tls";

let cluster: DevCluster;
let client: Client;
const warnings: string[] = [];
process.on("warning", (warning) => warnings.push(warning.message));

before(async () => {
    cluster = await startDevCluster({ tls: true, access: true });
    client = await cluster.connect({ timeoutMs: 60_000 });
});
after(() => cluster.stop());

test("an untrusted certificate and a missing token fail the first connection", async () => {
    const servers = cluster.servers.map((server) => `https://${server}`);
    await assert.rejects(connect({ servers, timeoutMs: 60_000 }), { retry: "NEVER", message: /TLS failed/ });
    await assert.rejects(cluster.connect({ token: "", timeoutMs: 60_000 }), { code: "UNAUTHENTICATED" });
});

test("TLS to an IP address causes no warning, and the certificate must cover the address", async (context) => {
    assert.doesNotMatch(warnings.join(), /ServerName/);
    const port = Number(cluster.servers[0]?.split(":")[1]);
    const proxy = net.createServer((socket) => {
        socket.on("error", ignore).pipe(net.connect(port, "127.0.0.1").on("error", ignore)).pipe(socket);
    });
    context.after(() => proxy.close());
    await once(proxy.listen(0, "127.0.0.2"), "listening");
    const servers = `127.0.0.2:${(proxy.address() as net.AddressInfo).port}`;
    await assert.rejects(cluster.connect({ servers, timeoutMs: 60_000 }), { message: /TLS failed.*127.0.0.2 is not/ });
});

test("the last usable TLS files stay in use during a rotation", (context) => {
    const directory = mkdtempSync(join(tmpdir(), "weft-tls-"));
    context.after(() => rmSync(directory, { recursive: true }));
    for (const command of ["init --for-clients", "issue old --dns app", "issue new --dns app"]) {
        execFileSync(process.env.WEFT_BIN ?? "weft", ["ca", ...command.split(" "), "--dir", directory]);
    }
    const files = { cert: join(directory, "old.pem"), key: join(directory, "old.key") };
    const logged: string[] = [];
    const source = new TlsSource(files, (message) => logged.push(message));
    const createSsl = context.mock.method(grpc.credentials, "createSsl");
    source.credentialsFor("node");
    copyFileSync(join(directory, "new.pem"), files.cert);
    source.credentialsFor("node");
    copyFileSync(join(directory, "new.key"), files.key);
    source.credentialsFor("node");
    const [first, during, after] = createSsl.mock.calls.map((call) => String(call.arguments[2]));
    assert.deepEqual([during === first, after === first, logged.length], [true, false, 1]);
});

test("a compressing producer publishes protobuf messages", async () => {
    const topic = await client.topics.create("typed", { partitions: 1 });
    const topics = protobufSerializer(TopicSchema);
    const producer = await client.producer("typed", { compression: "gzip" });
    await producer.publish(serialize(topics, topic));
    const event = await client.observe("typed", { start: "earliest" }).receive();
    assert.deepEqual([event?.contentType, event?.decode(topics)], ["application/protobuf", topic]);
});

test("a PEM file may have a byte order mark and CRLF, but must be UTF-8", async (context) => {
    const directory = mkdtempSync(join(tmpdir(), "weft-pem-"));
    context.after(() => rmSync(directory, { recursive: true }));
    const ca = join(directory, "ca.pem");
    const text = `\ufeff${readFileSync(cluster.tlsCa ?? "", "utf8").replaceAll("\n", "\r\n")}`;
    writeFileSync(ca, text);
    await (await cluster.connect({ tls: { ca } })).close();
    writeFileSync(ca, text, "utf16le");
    await assert.rejects(cluster.connect({ tls: { ca } }), { message: /tls.ca is not valid UTF-8/ });
});

test("mistaken arguments are rejected instead of ignored", async () => {
    const invalid = { code: "INVALID_ARGUMENT" };
    await client.topics.create("mistakes", { partitions: 1 });
    const producer = await client.producer("mistakes");
    const headers = new Map([["region", "eu"]]);
    for (const options of ["customer-7", null, { headers }, { delayMs: NaN }, { signal: new AbortController() }]) {
        await assert.rejects(client.publish("mistakes", "", options as never), invalid);
        await assert.rejects(producer.publish("", options as never), invalid);
    }
    const generator = function* () {
        yield;
    };
    await assert.rejects(client.consume("mistakes", { group: "billing" }, generator), invalid);
    await assert.rejects(connect(7400 as never), invalid);
    await assert.rejects(cluster.connect({ server: cluster.servers[0] } as never), invalid);
    await assert.rejects(client.publish("mistakes", "", { ack: "handled", groups: "absent" as never }), /"absent"/);
});

test("a group and an observer receive each key's events in order", async () => {
    await client.topics.create("orders", { partitions: 4 });
    assert.equal((await client.topics.create("orders", { ifNotExists: true })).partitions, 4);
    const numbers = Array.from({ length: 200 }, (_, number) => number);
    await Promise.all(numbers.map((number) => client.publish("orders", `${number}`, { key: `${number % 10}` })));
    const byKey = (values: number[]) => values.toSorted((a, b) => (a % 10) - (b % 10));

    const consumed: number[] = [];
    for await (const delivery of client.consume("orders", { group: "billing" })) {
        if (delivery.attempt === 1) consumed.push(delivery.json());
        delivery.ack();
        if (consumed.length === numbers.length) break;
    }
    const observed: number[] = [];
    for await (const event of client.observe("orders", { start: "earliest", untilEnd: true }))
        observed.push(event.json());
    assert.deepEqual(byKey(consumed), byKey(numbers));
    assert.deepEqual(byKey(observed), byKey(numbers));
});

test("a handler replies, returns a result, and runs in the publisher's trace", async () => {
    const storage = new AsyncLocalStorage<unknown>();
    const openTelemetry: OpenTelemetryApi = {
        context: { active: () => storage.getStore(), with: (context, run) => storage.run(context, run) },
        propagation: {
            inject: (context, carrier) => void (context && (carrier.traceparent = String(context))),
            extract: (_, carrier) => carrier.traceparent,
        },
    };
    const traced = await cluster.connect({ openTelemetry, timeoutMs: 60_000 });
    await traced.topics.create("prices", { partitions: 1 });
    const consumer = traced.consume("prices", { group: "pricing" });
    const done = consumer.run((delivery) =>
        delivery.text() === "ask" ? delivery.reply("2.80") : delivery.ack(String(storage.getStore())),
    );
    await consumer.ready();

    const traceId = "1".repeat(32);
    const publish = () => traced.publish("prices", "", { ack: "handled" });
    const { handled } = await storage.run(`00-${traceId}-${"2".repeat(16)}-00`, publish);
    assert.deepEqual(
        handled.map(({ outcome, result }) => [outcome, result.includes(traceId)]),
        [["ACKED", true]],
    );
    assert.equal((await traced.request("prices", "ask", { timeoutMs: 60_000 })).text(), "2.80");
    await traced.close();
    await done;
});

test("a key-value store compares, sets and watches", async () => {
    await client.topics.create("settings", { compacted: true });
    const store = client.keyValue("settings");
    const created = await store.create("theme", "dark");
    const watch = store.watch("theme");
    assert.equal((await watch.next()).value?.text(), "dark");
    await assert.rejects(store.create("theme", "blue"), { code: "CONDITION_FAILED" });
    const updated = await store.compareAndSet("theme", "light", created);
    await assert.rejects(store.compareAndSet("theme", "blue", created), { code: "CONDITION_FAILED" });
    assert.equal((await store.get("theme"))?.offset, updated);
    await store.delete("theme");
    assert.equal(await store.get("theme"), undefined);
    assert.equal((await watch.next()).value?.text(), "light");
    assert.equal((await watch.next()).value?.deleted, true);
    await watch.return();
});

test("a registered server is called through the channel, behind its fence", async (context) => {
    const service = "shop.Cart";
    const fence = new EpochFence();
    const server = new grpc.Server({ interceptors: [fence.interceptor] });
    context.after(() => server.forceShutdown());
    const identity = (bytes: Buffer) => bytes;
    const echo: grpc.handleUnaryCall<Buffer, Buffer> = (call, respond) => respond(null, call.request);
    server.register(`/${service}/Echo`, echo, identity, identity, "unary");
    const port = await promisify(server.bindAsync.bind(server))("127.0.0.1:0", grpc.ServerCredentials.createInsecure());
    await client.rpc(Services.method.configureService, { service, create: true, balance: Balance.OWNED });
    const gained = new Deferred<unknown>();
    const registration = await client.register({
        service,
        address: `127.0.0.1:${port}`,
        onSlotsGained: gained.resolve,
    });
    await gained.promise;

    const stub = new grpc.Client("weft", grpc.credentials.createInsecure(), { channelOverride: client.channel() });
    const metadata = grpc.Metadata.fromHttp2Headers({ "weft-key": "customer-7" });
    const call = () =>
        new Promise((resolve) => {
            stub.makeUnaryRequest(
                `/${service}/Echo`,
                identity,
                identity,
                Buffer.from("hi"),
                metadata,
                (error, response) => resolve(error?.code ?? response?.toString()),
            );
        });
    assert.equal(await call(), "hi");
    fence.revoke(Array.from({ length: 4096 }, (_, slot) => ({ slot, epoch: 2n ** 63n })));
    assert.equal(await call(), grpc.status.ABORTED);
    await registration.drain(server);
});

test("a delayed event is cancelled by its ticket", async () => {
    await client.topics.create("reminders", { partitions: 4 });
    const remind = () => client.publish("reminders", "", { key: "booking-7", delayMs: 3_600_000 });
    const kept = await remind();
    const { partition, ticket } = await remind();
    for (let round = 0; round < 2; round++) {
        assert.equal((await client.cancelTicket("reminders", partition, ticket)).state, TicketState.CANCELLED);
    }
    // The receipt of an event without a delay has no ticket, which must not select ticket 0.
    await assert.rejects(client.cancelTicket("reminders", partition, undefined), { code: "INVALID_ARGUMENT" });
    assert.equal((await client.describeTicket("reminders", partition, kept.ticket)).state, TicketState.WAITING);
    await assert.rejects(client.describeTicket("reminders", partition, 1000n), { code: "NOT_FOUND" });
});

test("a delayed event is replaced and cancelled by its ID", async () => {
    await client.topics.create("carts", { partitions: 4, dedupWindowMs: 60_000 });
    const remind = (text: string, delayMs: number) =>
        client.publish("carts", text, { id: "cart-7", source: "shop", delayMs, replace: true });
    const waiting = async () => (await client.listDelayed("carts")).events.map(({ id, ticket }) => [id, ticket]);
    await remind("first", 3_600_000);
    const { ticket } = await remind("second", 7_200_000);
    assert.deepEqual(await waiting(), [["cart-7", ticket]]);
    assert.equal(await client.cancelDelayed("carts", "cart-7"), false);
    assert.equal(await client.cancelDelayed("carts", "cart-7", { source: "shop" }), true);

    await remind("third", 3_600_000);
    await remind("now", 0);
    for await (const event of client.observe("carts", { start: "earliest" })) {
        assert.equal(event.text(), "now");
        break;
    }
    assert.deepEqual(await waiting(), []);
});

test("a group's limits are set, and one that differs is reported", async (context) => {
    const logged: string[] = [];
    const admin = await cluster.connect({ timeoutMs: 60_000, logger: { warn: (text) => void logged.push(text) } });
    context.after(() => admin.close());
    await admin.topics.create("limited", { partitions: 1 });
    const declared = { maxConcurrent: 4, rateLimit: 100, ratePeriodMs: 60_000, fairHeader: "tenant" };
    const { settings } = await admin.groups.create("limited", "billing", declared);
    assert.deepEqual({ ...settings, ...declared }, { ...settings });
    await admin.groups.configure("limited", "billing", { maxConcurrent: 0 });
    assert.equal(logged.length, 0);

    await admin.groups.create("limited", "billing", { ...declared, ifNotExists: true });
    assert.equal(logged.length, 1);
    assert.match(logged.join(), /group billing of topic limited has maxConcurrent 0, not the declared 4/);
});
