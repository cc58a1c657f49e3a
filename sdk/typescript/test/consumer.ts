import assert from "node:assert/strict";
import { once } from "node:events";
import { test, type TestContext } from "node:test";

import { type Delivery, jsonSerializer } from "weft-mesh-sdk";
import * as pb from "weft-mesh-sdk/proto";

import { Deferred } from "#internal/async";

import { acceptSubscriber, controlledHandler, FakeNode } from "./fake-node.js";

/** Keeps a slow machine from releasing the deliveries that wait. */
function freezeClock(context: TestContext): void {
    const now = performance.now();
    context.mock.method(performance, "now", () => now);
}

test("throwing nacks with the error's type and location, and returning acks", async (context) => {
    const node = await FakeNode.start(context);
    const client = await node.connect(context);
    const done = client.consume("orders", { group: "billing", concurrency: 300 }, (delivery) => {
        if (delivery.offset === 0n) throw new RangeError("no stock");
    });
    const stream = await acceptSubscriber(node);
    assert.equal(stream.open.prefetch, 300);
    stream.deliver(["a", "b"]);
    assert.match(await stream.read(), /^nack\(RangeError: no stock \(consumer\.[jt]s:\d+\)\) 0-0@1.1$/);
    assert.equal(await stream.read(), "ack 1-1@1.1");
    await client.close();
    await done;
});

for (const [cause, newer] of Object.entries({
    epoch: { epoch: 2n },
    dispatch: { dispatch: 2 },
    attempt: { attempt: 2 },
})) {
    test(`a newer ${cause} cancels the handler, and its key waits until it has returned`, async (context) => {
        const node = await FakeNode.start(context);
        const client = await node.connect(context);
        freezeClock(context);
        const { handler, next } = controlledHandler();
        void client.consume("orders", { group: "billing", concurrency: 4 }, handler);
        const stream = await acceptSubscriber(node);
        stream.deliver(["a"]);
        const stale = await next();
        const { signal } = stale.delivery;
        stream.deliver(["a", "b"], newer);
        const other = await next();
        assert.equal(other.delivery.key.toString(), "b");
        assert.ok(signal.aborted);

        stale.finish();
        const again = await next();
        other.finish();
        assert.match(await stream.read(), /^ack 1-1@\S+$/);
        again.finish();
        assert.match(await stream.read(), /^ack 0-0@\S+$/);
        await client.close();
    });
}

test("new settings extend all deliveries, and closing finishes the handler and releases the rest", async (context) => {
    const node = await FakeNode.start(context);
    const client = await node.connect(context);
    freezeClock(context);
    const { handler, next } = controlledHandler();
    const consumer = client.consume("orders", { group: "billing" });
    const done = consumer.run(handler);
    const stream = await acceptSubscriber(node);
    stream.deliver(["a", "b", "c"]);
    const running = await next();
    stream.call.write({ frame: { case: "settings", value: { group: { ackDeadlineMs: 3_000_000 } } } });
    assert.equal(await stream.read(), "extend 0-2@1.1");

    void consumer.close({ timeoutMs: 600_000 });
    assert.equal(await stream.read(), "release 1-2@1.1");
    running.finish();
    assert.equal(await stream.read(), "ack 0-0@1.1");
    await done;
});

test("a hung handler is replaced, blocks only its own event, and fails it once per timeout", async (context) => {
    const node = await FakeNode.start(context);
    const client = await node.connect(context);
    let now = performance.now();
    context.mock.method(performance, "now", () => now);
    const { handler, next } = controlledHandler();
    void client.consume("orders", { group: "billing", timeoutMs: 1500 }, handler);
    const stream = await acceptSubscriber(node);
    stream.deliver(["a"]);
    const hung = await next();
    const aborted = once(hung.delivery.signal, "abort");
    now += 1501;
    await aborted;
    await assert.rejects(hung.delivery.ackConfirmed(), { code: "STALE_EPOCH" });
    assert.equal(await stream.read(), "nack(the handler timed out after 1500 ms) 0-0@1.1");

    const failure = "nack(an earlier attempt is still running)";
    for (const [attempt, elapsedMs, outcome] of [
        [2, 1001, "release"],
        [2, 500, failure],
        [3, 1001, "release"],
        [3, 500, failure],
    ] as const) {
        stream.deliver(["a"], { attempt });
        // The extension shows that the redelivery has arrived.
        stream.call.write({ frame: { case: "settings", value: { group: { ackDeadlineMs: 3_000_000 } } } });
        assert.equal(await stream.read(), "extend 0-0@1.1");
        now += elapsedMs;
        assert.equal(await stream.read(), `${outcome} 0-0@1.1`);
    }

    stream.deliver(["a", "a"], { attempt: 4 });
    const other = await next();
    assert.equal(other.delivery.offset, 1n);
    other.finish();
    assert.equal(await stream.read(), "ack 1-1@1.1");
    hung.finish();
    (await next()).finish();
    assert.equal(await stream.read(), "ack 0-0@1.1");
});

test("a group that keeps results gets a returned one, or a dead letter", async (context) => {
    const node = await FakeNode.start(context);
    const client = await node.connect(context);
    const results = ["x".repeat(5000), { pages: 12 }, "12 pages"];
    void client.consume("orders", { group: "billing" }, ({ offset }) => results[Number(offset)]);
    const stream = await acceptSubscriber(node, {}, { group: { settings: { keepResultsMs: 60_000 } } });
    stream.deliver(["a", "b", "c"]);
    for (const frame of [await stream.readFrame(), await stream.readFrame()]) {
        assert.ok(frame.case === "nack" && frame.value.park && frame.value.reason.includes("cannot be kept"));
    }
    const frame = await stream.readFrame();
    assert.ok(frame.case === "ack" && Buffer.from(frame.value.result).toString() === "12 pages");
    stream.call.write({ frame: { case: "ack", value: { requestId: frame.value.requestId } } });
});

test("too many hung handlers end the consumer", async (context) => {
    const node = await FakeNode.start(context);
    const client = await node.connect(context);
    const hang = () => new Promise(() => {});
    const running = client.consume("orders", { group: "billing", concurrency: 17, timeoutMs: 1 }, hang);
    const stream = await acceptSubscriber(node);
    let first = 0;
    const feeder = setInterval(() => stream.deliver(Array<string>(17).fill(""), { first: (first += 17) }), 200);
    await assert.rejects(running, { code: "DEADLINE" }).finally(() => clearInterval(feeder));
});

test("a waiting delivery is extended, and released after a second", async (context) => {
    const node = await FakeNode.start(context);
    const client = await node.connect(context);
    let now = performance.now();
    context.mock.method(performance, "now", () => now);
    const { handler, next } = controlledHandler();
    void client.consume("orders", { group: "billing" }, handler);
    const stream = await acceptSubscriber(node);
    const extend = () => stream.call.write({ frame: { case: "settings", value: { group: { ackDeadlineMs: 1e6 } } } });
    stream.deliver(["a", "b", "c"]);
    const first = await next();
    now += 90;
    first.finish();
    const second = await next();
    assert.equal(await stream.read(), "ack 0-0@1.1");
    now += 90;
    extend();
    assert.equal(await stream.read(), "extend 1-2@1.1");
    now += 900;
    extend();
    assert.deepEqual([await stream.read(), await stream.read()], ["extend 1-2@1.1", "release 2-2@1.1"]);
    second.finish();
});

test("an ack reaches the node before the next handler blocks the event loop", async (context) => {
    const node = await FakeNode.start(context);
    const client = await node.connect(context);
    let now = performance.now();
    context.mock.method(performance, "now", () => now);
    let calls = 0;
    void client.consume("orders", { group: "billing" }, () => {
        calls++;
        now += 300;
    });
    const stream = await acceptSubscriber(node);
    stream.deliver(["a", "b", "c"]);
    for (const offset of [0, 1, 2])
        assert.deepEqual([await stream.read(), calls], [`ack ${offset}-${offset}@1.1`, offset + 1]);
    await client.close();
});

test("a failed handler is logged with its stack, and without control characters", async (context) => {
    const node = await FakeNode.start(context);
    const warned = new Deferred<string>();
    const client = await node.connect(context, { logger: { warn: warned.resolve } });
    void client.consume("orders", { group: "billing" }, function priceOfOrder() {
        throw new Error("\x1b[2J\nforged");
    });
    (await acceptSubscriber(node)).deliver(["a"]);
    assert.match(await warned.promise, /orders\/0\/0, attempt 1: Error: \\x1b\[2J\n {2}forged\n +at priceOfOrder/);
});

test("pausing in a handler finishes it and releases the rest, and resuming joins again", async (context) => {
    const node = await FakeNode.start(context);
    const client = await node.connect(context);
    const consumer = client.consume("orders", { group: "billing" });
    const done = consumer.run(() => {
        consumer.pause();
        throw new Error("overloaded");
    });
    for (const topicId of [0, 7]) {
        const stream = await acceptSubscriber(node);
        assert.equal(stream.open.topicId, topicId);
        stream.deliver(["a", "b", "c"]);
        assert.match(await stream.read(), /^nack\(Error: overloaded .*\) 0-0@1.1$/);
        assert.equal(await stream.read(), "release 1-2@1.1");
        await stream.call.halfClosed;
        assert.ok(consumer.paused);
        if (topicId === 0) consumer.resume();
    }
    await consumer.close();
    await done;
});

test("a batch is passed on when it is full or due, and settles what its handler has not", async (context) => {
    const node = await FakeNode.start(context);
    const client = await node.connect(context);
    const handler = (batch: Delivery[]) => batch.splice(0)[0]?.nack();
    void client.consume("orders", { group: "billing", prefetch: 1 }).runBatch(handler, { maxEvents: 3, maxWaitMs: 20 });
    const stream = await acceptSubscriber(node);
    assert.equal(stream.open.prefetch, 3);
    stream.deliver(["a", "b", "c", "d", "e"]);
    // If the second batch is due by the time the first one runs, their acks share a frame.
    const settled: string[] = [];
    while (settled.length < 4) {
        const [kind, ...ranges] = (await stream.read()).split(" ");
        settled.push(...ranges.map((range) => `${kind} ${range}`));
    }
    assert.deepEqual(settled.sort(), ["ack 1-2@1.1", "ack 4-4@1.1", "nack() 0-0@1.1", "nack() 3-3@1.1"]);
    await client.close();
});

test("a typed handler parks an event that it cannot decode", async (context) => {
    const node = await FakeNode.start(context);
    const client = await node.connect(context);
    void client.consume("orders", { group: "billing" }).runTyped(jsonSerializer(), assert.ifError);
    const stream = await acceptSubscriber(node);
    stream.deliver(["a"]);
    const { frame } = await stream.call.read();
    assert.ok(frame.case === "nack" && frame.value.park);
    assert.match(frame.value.reason, /not valid application\/json/);
});

test("receiving with a timeout loses no event", async (context) => {
    const node = await FakeNode.start(context);
    const client = await node.connect(context);
    const consumer = client.consume("orders", { group: "billing" });
    const stream = await acceptSubscriber(node);
    assert.equal(await consumer.receive({ timeoutMs: 1 }), undefined);
    await assert.rejects(consumer.receive({ signal: AbortSignal.abort() }), { name: "AbortError" });
    stream.deliver(["a"]);
    assert.equal((await consumer.receive())?.offset, 0n);
    const rejected = assert.rejects(consumer.receive(), { code: "FAILED_PRECONDITION" });
    await consumer.close();
    await rejected;
    assert.equal(await client.observe("orders").receive({ timeoutMs: 1 }), undefined);
});

test("an unconfirmed ack is resent on the next stream, and a final error ends the iteration", async (context) => {
    const node = await FakeNode.start(context);
    const client = await node.connect(context);
    const confirmed = new Deferred();
    const seen: bigint[] = [];
    const iterate = async () => {
        for await (const delivery of client.consume("orders", { group: "billing" })) {
            seen.push(delivery.offset);
            await delivery.ackConfirmed();
            confirmed.resolve();
        }
    };
    const failed = assert.rejects(iterate(), { code: "UNKNOWN_GROUP" });
    const lost = await acceptSubscriber(node);
    lost.deliver(["a", "b"]);
    assert.equal(await lost.read(false), "ack 0-0@1.1");
    lost.call.fail("NO_OWNER", "SAME");

    const stream = await acceptSubscriber(node);
    assert.equal(stream.open.topicId, 7);
    assert.equal(await stream.read(), "ack 0-0@1.1");
    await confirmed.promise;
    stream.call.fail("UNKNOWN_GROUP", "NEVER");
    await failed;
    assert.deepEqual(seen, [0n]);
});

test("an observer resumes after its last event in each partition", async (context) => {
    const node = await FakeNode.start(context);
    const client = await node.connect(context);
    const events = client.observe("orders", { untilEnd: true })[Symbol.asyncIterator]();
    const lost = await acceptSubscriber(node, { 0: 5n, 1: 9n });
    lost.call.write({ frame: { case: "events", value: { events: [{ offset: 6n, event: { id: "six" } }] } } });
    assert.equal((await events.next()).value?.id, "six");
    const last = events.next();
    lost.call.fail("NO_OWNER", "SAME");

    const { open, call } = await acceptSubscriber(node);
    assert.deepEqual([open.start, open.topicId, { ...open.offsets }], [pb.StartAt.OFFSET, 7, { 0: 7n, 1: 9n }]);
    call.write({ frame: { case: "end", value: true } });
    assert.ok((await last).done);
});

for (const target of ["consumer", "client"]) {
    test(`a handler that awaits closing its ${target} returns, and its event is acked`, async (context) => {
        const node = await FakeNode.start(context);
        const client = await node.connect(context);
        const consumer = client.consume("orders", { group: "billing" });
        const done = consumer.run(async () => {
            await new Promise(setImmediate);
            await (target === "client" ? client : consumer).close();
        });
        const stream = await acceptSubscriber(node);
        stream.deliver(["a"]);
        assert.equal(await Promise.race([stream.read(), done.then(() => "left without an ack")]), "ack 0-0@1.1");
        await done;
    });
}
