import assert from "node:assert/strict";
import { execFile } from "node:child_process";
import dns from "node:dns/promises";
import { once } from "node:events";
import { type AddressInfo, createServer } from "node:net";
import { test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { promisify } from "node:util";

import * as grpc from "@grpc/grpc-js";
import { type Client, EpochFence, type SlotEpoch } from "weft-mesh-sdk";
import * as pb from "weft-mesh-sdk/proto";

import { Deferred, ignore } from "#internal/async";

import { FakeNode } from "./fake-node.js";

test("a silent node fails its calls, and only idempotent ones move to the next node", async (context) => {
    const first = await FakeNode.start(context);
    const second = await FakeNode.start(context);
    first.memberAddresses = [second.address];
    const client = await first.connect(context);
    first.isSilent = true;
    const created = assert.rejects(client.topics.create("orders"), { code: "UNREACHABLE", retry: "IF_IDEMPOTENT" });
    const described = client.topics.describe("orders");
    (await second.accept(pb.Topics.method.describeTopic)).respond({ topic: { id: 7 } });
    assert.equal((await described).topic?.id, 7);
    await created;
});

test("a TLS handshake that never completes does not keep the process running", async (context) => {
    const server = createServer((socket) => socket.resume().on("error", () => {})).listen(0, "127.0.0.1");
    context.after(() => server.close());
    await once(server, "listening");
    const options = { servers: `https://127.0.0.1:${(server.address() as AddressInfo).port}`, timeoutMs: 300 };
    const program = `require(${JSON.stringify(require.resolve("weft-mesh-sdk"))})
        .connect(${JSON.stringify(options)}).catch((error) => console.log(error.code))`;
    const { stdout } = await promisify(execFile)(process.execPath, ["--eval", program], { timeout: 120_000 });
    assert.equal(stdout, "UNREACHABLE\n");
});

test("a cluster below level 6 is rejected, and a node that does not know its level is skipped", async (context) => {
    const older = await FakeNode.start(context);
    const newer = await FakeNode.start(context);
    older.featureLevel = 5;
    await assert.rejects(older.connect(context), { code: "FEATURE_LEVEL", message: /level 5.*upgrade finalize/ });
    older.featureLevel = 0;
    await assert.rejects(older.connect(context, { timeoutMs: 500 }), { code: "UNREACHABLE" });
    const client = await older.connect(context, { servers: [older.address, newer.address] });
    assert.equal(client.channel().getTarget(), newer.address);
});

test("a revoked token fails pending and later operations, but does not end the client", async (context) => {
    const node = await FakeNode.start(context);
    const log: string[] = [];
    const changes: unknown[] = [];
    const client = await node.connect(context, {
        token: "weft_secret",
        logger: { warn: (line) => log.push(line), info: (line) => log.push(line) },
        onStateChange: (state, error) => changes.push([state, error?.code]),
    });
    const pending = [client.publish("orders", "a"), client.consume("orders", { group: "billing" }, () => {})];
    const failed = pending.map((operation) => assert.rejects(operation, { code: "UNAUTHENTICATED" }));
    assert.deepEqual(node.memberWatch?.stream.metadata.get("weft-token"), ["weft_secret"]);
    node.revokedToken = "weft_secret";
    node.memberWatch?.fail("UNAUTHENTICATED", "NEVER");
    await Promise.all(failed);
    await assert.rejects(client.publish("orders", "b"), { code: "UNAUTHENTICATED" });

    node.revokedToken = undefined;
    const described = client.topics.describe("orders");
    (await node.accept(pb.Topics.method.describeTopic)).respond({});
    await described;
    await client.close();
    assert.equal(changes.join(" "), "connected, reconnecting,UNAUTHENTICATED connected, closed,");
    assert.match(log.join("\n"), /lost node 127.0.0.1:\d+: scripted UNAUTH.*connected to node 127.0.0.1:/s);
});

test("each address of a name is tried", async (context) => {
    const node = await FakeNode.start(context);
    const port = Number(node.address.split(":")[1]);
    const frozen = createServer((socket) => socket.resume().on("error", () => {})).listen(port, "127.0.0.2");
    context.after(() => frozen.close());
    const wasTried = once(frozen, "connection");
    context.mock.method(dns, "lookup", () => Promise.resolve([{ address: "127.0.0.2" }, { address: "127.0.0.1" }]));
    context.mock.method(Math, "random", () => 0);
    await node.connect(context, { servers: `localhost:${port}` });
    await wasTried;
});

test("a proxy that rejects the connection is named", async (context) => {
    const proxy = createServer((socket) =>
        socket
            .on("error", () => {})
            .resume()
            .end("HTTP/1.1 403 Forbidden\r\n\r\n"),
    );
    context.after(() => proxy.close());
    await once(proxy.listen(0, "127.0.0.1"), "listening");
    const env = { grpc_proxy: `http://127.0.0.1:${(proxy.address() as AddressInfo).port}` };
    const program = `require(${JSON.stringify(require.resolve("weft-mesh-sdk"))})
        .connect({ servers: "node.invalid:7400", timeoutMs: 2000 }).catch((error) => console.log(error.message))`;
    const { stdout } = await promisify(execFile)(process.execPath, ["--eval", program], { env, timeout: 120_000 });
    assert.match(stdout, /the proxy in grpc_proxy is unreachable or rejects the connection/);
});

test("waits of a producer take a timeout", async (context) => {
    const node = await FakeNode.start(context);
    const client = await node.connect(context);
    const expired = { code: "DEADLINE", retry: "IF_IDEMPOTENT" };
    await assert.rejects(client.publish("orders", "a", { timeoutMs: 1 }), expired);
    await assert.rejects(client.flush({ timeoutMs: 1 }), expired);
    await assert.rejects(client.keyValue("settings").put("theme", "dark", { timeoutMs: 1 }), expired);
    await assert.rejects(client.publish("orders", "a", { timeoutMs: -1 }), { code: "INVALID_ARGUMENT" });
    await assert.rejects(client.producer("orders", { signal: AbortSignal.abort() }), { name: "AbortError" });
});

test("a draining node finishes a stub's call, and the next call goes to another node", async (context) => {
    const first = await FakeNode.start(context);
    const second = await FakeNode.start(context);
    first.memberAddresses = [second.address];
    const client = await first.connect(context, { token: "weft_secret", namespace: "shop" });
    const channel = client.channel();
    const stub = new grpc.Client("weft", grpc.credentials.createInsecure(), { channelOverride: channel });
    const identity = (bytes: Buffer) => bytes;
    const callStub = () =>
        new Promise((resolve) =>
            stub.makeUnaryRequest("/weft.v1.Topics/CreateTopic", identity, identity, Buffer.of(), resolve),
        );

    const earlier = callStub();
    const draining = await first.accept(pb.Topics.method.createTopic);
    first.memberWatch?.fail("NOT_READY", "SAME");
    while (channel.getTarget() !== second.address) await sleep(5, undefined, { signal: context.signal });
    draining.respond({});
    assert.equal(await earlier, null);

    const later = callStub();
    const call = await second.accept(pb.Topics.method.createTopic);
    const { "weft-token": token, "weft-namespace": namespace } = call.stream.metadata.getMap();
    assert.deepEqual([token, namespace], ["weft_secret", "shop"]);
    call.respond({});
    assert.equal(await later, null);
});

const rejectedOperations: Record<string, (client: Client, node: FakeNode) => Promise<void>> = {
    async publish(client, node) {
        client.publish("orders", "").catch(ignore);
        const call = await node.accept(pb.Events.method.publishStream);
        call.write({ opened: { topic: { id: 7, partitions: 1, eventBytesMax: 1000 } } });
        const error = { code: pb.ErrorCode.NOT_READY, retry: pb.Retry.SAME };
        for (let rejections = 0; rejections < 3;) {
            const { frame } = await call.read();
            for (const { requestId } of frame.case === "batches" ? frame.value.batches : []) {
                call.write({ answers: [{ requestId, result: { case: "error", value: error } }] });
                rejections++;
            }
        }
    },
    async consume(client, node) {
        client.consume("orders", { group: "billing" });
        (await node.accept(pb.Events.method.subscribe)).fail("NOT_READY", "SAME");
    },
    async request(client, node) {
        client.topics.describe("orders").catch(ignore);
        (await node.accept(pb.Topics.method.describeTopic)).fail("NOT_READY", "SAME");
    },
    async stub(client, node) {
        const stub = new grpc.Client("weft", grpc.credentials.createInsecure(), { channelOverride: client.channel() });
        const identity = (bytes: Buffer) => bytes;
        stub.makeUnaryRequest("/weft.v1.Topics/CreateTopic", identity, identity, Buffer.of(), ignore);
        (await node.accept(pb.Topics.method.createTopic)).fail("NOT_READY", "SAME");
    },
};

for (const [name, reject] of Object.entries(rejectedOperations)) {
    test(`the client leaves a node that is not ready for: ${name}`, async (context) => {
        const first = await FakeNode.start(context);
        const second = await FakeNode.start(context);
        first.memberAddresses = [second.address];
        const client = await first.connect(context);
        await reject(client, first);
        while (client.channel().getTarget() !== second.address) await sleep(5, undefined, { signal: context.signal });
    });
}

test("an expired instance registers again, and its slots are compared after a reconnect", async (context) => {
    const node = await FakeNode.start(context);
    const client = await node.connect(context);
    const changes: string[] = [];
    const moved = new Deferred();
    const record = (kind: string) => (slots: SlotEpoch[]) => {
        if (changes.push(`${kind} ${slots.map(({ slot, epoch }) => `${slot}@${epoch}`)}`) === 3) moved.resolve();
    };
    const callbacks = { onSlotsGained: record("gained"), onSlotsLost: record("lost") };
    const registering = client.register({ service: "shop.Cart", address: "127.0.0.1:1", ...callbacks });
    const registered = await node.accept(pb.Services.method.registerInstance);
    registered.respond({ instance: 1n, ttlMs: 30 });
    const registration = await registering;
    (await node.accept(pb.Services.method.renewInstance)).fail("NOT_FOUND", "NEVER");
    (await node.accept(pb.Services.method.registerInstance)).respond({ instance: 2n, ttlMs: 30 });
    assert.equal((await (await node.accept(pb.Services.method.renewInstance)).read()).instance, 2n);

    (await node.accept(pb.Ownership.method.watchSlots)).respond({
        gained: [1, 2].map((slot) => ({ slot, epoch: 7n })),
    });
    (await node.accept(pb.Ownership.method.watchSlots)).write({
        gained: [
            { slot: 1, epoch: 7n },
            { slot: 2, epoch: 9n },
        ],
    });
    await moved.promise;
    const closed = registration.close();
    const deregistered = await node.accept(pb.Services.method.deregisterInstance);
    assert.equal((await deregistered.read()).instance, 2n);
    deregistered.respond({});
    const holders = [registered, deregistered].map((call) => call.stream.metadata.get("weft-holder"));
    assert.match(holders.join(), /^([0-9a-f]{16}),\1$/);
    await closed;
    assert.deepEqual(changes, ["gained 1@7,2@7", "lost 2@7", "gained 2@9", "lost 1@7,2@9"]);
});

test("the fence rejects older and revoked epochs of a slot", () => {
    const fence = new EpochFence();
    const check = (slot: string, epoch: string) =>
        fence.check(grpc.Metadata.fromHttp2Headers({ "weft-slot": slot, "weft-epoch": epoch }));
    assert.equal(fence.check(new grpc.Metadata()), undefined);
    assert.deepEqual(check("3", "8"), { slot: 3, epoch: 8n });
    assert.throws(() => check("3", "7"), { code: "STALE_EPOCH", retry: "SAME" });
    assert.deepEqual(check("4", "7"), { slot: 4, epoch: 7n });
    fence.revoke([{ slot: 3, epoch: 8n }]);
    assert.throws(() => check("3", "8"), { code: "STALE_EPOCH" });
    assert.throws(() => check("4096", "1"), { code: "INVALID_ARGUMENT" });
});
