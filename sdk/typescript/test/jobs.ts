import assert from "node:assert/strict";
import { spawn } from "node:child_process";
import { once } from "node:events";
import { text } from "node:stream/consumers";
import { test } from "node:test";

import { connect, type Delivery, type PublishOptions } from "weft-mesh-sdk";
import { fakeDelivery } from "weft-mesh-sdk/testing";

import { type DeliverySource, HeldDelivery } from "#internal/consumer/delivery";
import { decoding, describeFailure } from "#internal/consumer/handlers";
import { Prefetch } from "#internal/consumer/prefetch";
import { WireReader } from "#internal/wire/primitives";

import { acceptSubscriber, controlledHandler, FakeNode } from "./fake-node.js";

const WITH_WINDOWS = { showsWindows: true };

test("about 100 ms of work is prefetched, and a topic whose deliveries were released is asked first", () => {
    for (const [elapsedMs, low, high] of [
        [0.1, 256, 256],
        [10, 5, 10],
        [200, 0, 0],
    ] as const) {
        const prefetch = new Prefetch(256);
        for (let job = 0; job < 1000; job++) prefetch.onFinished(1, elapsedMs, 1);
        const spare = prefetch.spare("fast", 0, 0);
        assert.ok(low <= spare && spare <= high, `${spare} with jobs of ${elapsedMs} ms`);

        prefetch.onOverdue("slow", 0);
        const spares = [prefetch.spare("fast", 1, 0), prefetch.spare("slow", 1, 0), prefetch.spare("fast", 1, 100)];
        assert.deepEqual(spares, [0, 1, 1]);
    }
});

test("a fake delivery records its first settlement", async () => {
    const order = fakeDelivery("one espresso", { key: "customer-7", attempt: 2 });
    await order.ackConfirmed({ publish: [{ topic: "invoices", data: order.data, key: order.key }] });
    order.nack();
    await order.reply("2.50");
    const outputs = order.outputs.map((output) => `${output.topic} ${output.key} ${output.text()}`);
    assert.deepEqual([order.outcome, order.attempt, order.replies[0]?.text()], ["acked", 2, "2.50"]);
    assert.deepEqual(outputs, ["invoices customer-7 one espresso"]);

    const empty = fakeDelivery();
    empty.park("no item");
    assert.deepEqual([empty.outcome, empty.reason], ["parked", "no item"]);

    const early = fakeDelivery();
    early.postpone(60_000);
    assert.deepEqual([early.outcome, early.delayMs], ["postponed", 60_000]);
});

test("the delay of a nack or postponement is kept up to 49 days, and rejected above", () => {
    const delayMsMax = 2 ** 32 - 1;
    for (const settle of [
        (job: Delivery, delayMs: number) => job.nack({ delayMs }),
        (job: Delivery, delayMs: number) => job.postpone(delayMs),
    ]) {
        const job = fakeDelivery();
        assert.throws(() => settle(job, delayMsMax + 1), { code: "INVALID_ARGUMENT" });
        settle(job, delayMsMax);
        assert.equal(job.delayMs, delayMsMax);
    }
});

test("a deletion without a callback is dead-lettered, even if empty data decodes", () => {
    const deletion = fakeDelivery("", { key: "tea", type: "weft.tombstone" });
    const serializer = { contentType: "text/plain", serialize: () => Buffer.alloc(0), deserialize: () => "" };
    assert.throws(() => decoding(serializer, () => undefined, undefined)(deletion), { code: "INVALID_ARGUMENT" });
    assert.equal(deletion.outcome, "parked");
    assert.match(deletion.reason ?? "", /onDelete/);
});

test("a reason has the error's type, and its location in the application instead of a library", () => {
    assert.throws(
        () => new URL("not a URL"),
        (thrown) => /^TypeError: Invalid URL \(jobs\.js:\d+.*\)$/.test(describeFailure(thrown)),
    );

    const error = new Error("no connection");
    const library = "Error: no connection\n    at connect (/shop/node_modules/pg/client.js:7:1)";
    error.stack = `${library}\n    at async charge (/shop/billing.js:12:5)`;
    assert.equal(describeFailure(error), "Error: no connection (billing.js:12 in charge)");
    error.stack = library;
    assert.equal(describeFailure(error), "Error: no connection (client.js:7 in connect)");
});

test("a fast job grows the window, and a slow one shrinks it and releases what waits", async (context) => {
    const node = await FakeNode.start(context);
    const client = await node.connect(context);
    let now = performance.now();
    context.mock.method(performance, "now", () => now);
    const { handler, next } = controlledHandler();
    void client.consume("orders", { group: "billing" }, handler);
    const stream = await acceptSubscriber(node, {}, WITH_WINDOWS);
    assert.equal(stream.open.window, 1);
    stream.deliver(["a", "b", "c"]);
    (await next()).finish();
    const slow = await next();
    assert.deepEqual([await stream.read(), await stream.read()], ["window 2", "ack 0-0@1.1"]);

    now += 1001;
    stream.call.write({ frame: { case: "heartbeat", value: true } });
    assert.deepEqual([await stream.read(), await stream.read()], ["window 1", "release 2-2@1.1"]);
    slow.finish();
});

test("a paused group starts no waiting delivery", async (context) => {
    const node = await FakeNode.start(context);
    const client = await node.connect(context);
    const { handler, next } = controlledHandler();
    void client.consume("orders", { group: "billing" }, handler);
    const stream = await acceptSubscriber(node, {}, WITH_WINDOWS);
    stream.deliver(["a"]);
    const running = await next();
    const group = { ackDeadlineMs: 1e6, settings: { paused: true } };
    stream.call.write({ frame: { case: "settings", value: { group } } });
    assert.deepEqual([await stream.read(), await stream.read()], ["extend 0-0@1.1", "window 0"]);
    running.finish();
    assert.equal(await stream.read(), "ack 0-0@1.1");
    stream.deliver(["b"], { first: 1 });
    assert.equal(await stream.read(), "release 1-1@1.1");
});

test("a loop that throws nacks its delivery, and releases the others", async (context) => {
    const node = await FakeNode.start(context);
    const client = await node.connect(context);
    const failed = assert.rejects(async () => {
        for await (const order of client.consume("orders", { group: "billing" })) order.json();
    });
    const stream = await acceptSubscriber(node);
    stream.deliver(["a", "b"]);
    const nack = "nack(the consumer closed before the delivery was settled) 0-0@1.1";
    assert.deepEqual([await stream.read(), await stream.read()], ["release 1-1@1.1", nack]);
    await failed;
});

test("running deliveries are claimed on the next stream, and those that are not kept become stale", async (context) => {
    const node = await FakeNode.start(context);
    const client = await node.connect(context);
    const { handler, next } = controlledHandler();
    void client.consume("orders", { group: "billing", concurrency: 3 }, handler);
    const lost = await acceptSubscriber(node);
    lost.deliver(["a", "b", "c", "d"]);
    const [kept, rejected, failed] = [await next(), await next(), await next()];
    lost.call.fail("NO_OWNER", "SAME");

    const stream = await acceptSubscriber(node);
    const { consumerId, stream: number, ranges } = stream.open.claims!;
    assert.deepEqual([consumerId, number], [lost.open.claims?.consumerId, 2]);
    assert.deepEqual([ranges.length, ranges[0]?.first, ranges[0]?.last], [1, 0n, 2n]);
    failed.delivery.nack();
    failed.finish();
    const value = { epoch: 2n, dispatch: 1, kept: [{ epoch: 1n, dispatch: 1, first: 0n, last: 0n }] };
    stream.call.write({ frame: { case: "epoch", value } });
    await once(rejected.delivery.signal, "abort");
    rejected.finish();
    kept.finish();
    assert.equal(await stream.read(), "ack 0-0@1.1");
});

test("unknown options and the node's warnings are logged once", async (context) => {
    const node = await FakeNode.start(context);
    const warnings: string[] = [];
    const client = await node.connect(context, { logger: { warn: (message) => warnings.push(message) } });
    for (let round = 0; round < 2; round++) {
        const options = { delay: 5000, ack: "accepted", signal: AbortSignal.abort() };
        await assert.rejects(client.publish("orders", "", options as PublishOptions));
        const consumer = client.consume("orders", { group: "billing" });
        await acceptSubscriber(node, {}, { warnings: ["the filter differs"] });
        await consumer.ready();
    }
    assert.deepEqual(warnings, [
        'weft: the publish option "delay" is unknown and has no effect; use delayMs',
        "weft: the filter differs",
    ]);
});

for (const [library, prelude] of [
    ["no other listener", ""],
    ["signal-exit", `(await import("signal-exit")).onExit(() => {});`],
]) {
    test(`SIGTERM ends a worker after its job, with ${library}`, async (context) => {
        const node = await FakeNode.start(context);
        const program = `${prelude}
            const client = await (await import("weft-mesh-sdk")).connect({ servers: "${node.address}", timeoutMs: 60000 });
            await client.consume("orders", { group: "billing" }, async () => {
                process.kill(process.pid, "SIGTERM");
                await new Promise((resolve) => process.stdin.once("data", resolve));
            });
            process.exit(1);`;
        const worker = spawn(process.execPath, ["--input-type=module", "--eval", program]);
        context.after(() => worker.kill("SIGKILL"));
        const exited = once(worker, "exit");
        const stream = await acceptSubscriber(node, {}, WITH_WINDOWS);
        stream.deliver(["a"]);
        assert.equal(await stream.read(), "window 0");
        worker.stdin.write("finish");
        assert.equal(await stream.read(), "ack 0-0@1.1");
        assert.deepEqual(await exited, [null, "SIGTERM"]);
    });
}

test("after SIGTERM, only an explicit close timeout interrupts a job", async (context) => {
    for (const isExplicit of [false, true]) {
        const node = await FakeNode.start(context);
        // The default timeout elapses at once.
        const program = `
            const { setTimeout } = globalThis;
            const client = await (await import("weft-mesh-sdk")).connect({ servers: "${node.address}", timeoutMs: 60000 });
            process.on("SIGTERM", () => {
                globalThis.setTimeout = (run, ms) => setTimeout(run, ms === 10000 ? 0 : ms);
                client.close(${isExplicit ? "{ timeoutMs: 0 }" : ""}).then(() => process.exit(0));
                globalThis.setTimeout = setTimeout;
            });
            await client.consume("orders", { group: "billing" }, async () => {
                process.kill(process.pid, "SIGTERM");
                await new Promise((resolve) => ${isExplicit} || setTimeout(resolve, 300));
            });`;
        const worker = spawn(process.execPath, ["--input-type=module", "--eval", program]);
        context.after(() => worker.kill("SIGKILL"));
        const errors = text(worker.stderr);
        const stream = await acceptSubscriber(node);
        stream.deliver(["a"]);
        assert.match(await stream.read(), isExplicit ? /^nack/ : /^ack/);
        assert.equal((await errors).includes("will run again"), isExplicit);
    }
});

test("the ack of a job that blocked the event loop applies to its redelivery, but not after a seek", async (context) => {
    const node = await FakeNode.start(context);
    const warnings: string[] = [];
    const client = await connect({ servers: node.address, logger: { warn: (line) => void warnings.push(line) } });
    context.after(() => client.close({ timeoutMs: 0 }));
    const attempts: number[] = [];
    void client.consume("orders", { group: "billing" }, ({ attempt }) => {
        attempts.push(attempt);
        Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0, 100);
    });
    const stream = await acceptSubscriber(node, {}, { ackDeadlineMs: 50 });
    for (const delivery of [{ attempt: 1 }, { attempt: 2 }, { attempt: 3 }, { attempt: 4, dispatch: 2 }]) {
        stream.deliver(["a"], delivery);
        while (!(await stream.read()).startsWith("ack"));
    }
    assert.deepEqual(attempts, [1, 4]);
    assert.match(warnings.join(), /the event loop was blocked/);
});

test("the ack of a stale delivery is kept only if its job cannot have given up", () => {
    const giveUps = [undefined, (job: Delivery) => job.signal, (job: Delivery) => job.nack()];
    const kept = giveUps.map((giveUp) => {
        let isKept = false;
        const source = { warnOfUnknown: () => undefined, ackStale: () => (isKept = true) };
        const job = new HeldDelivery(source as unknown as DeliverySource, new WireReader(Buffer.of(0)));
        job.markStale();
        giveUp?.(job);
        job.ack();
        return isKept;
    });
    assert.deepEqual(kept, [true, false, false]);
});
