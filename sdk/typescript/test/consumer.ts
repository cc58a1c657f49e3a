import assert from "node:assert/strict";
import { EventEmitter, on, once } from "node:events";
import { test } from "node:test";

import type { Delivery } from "weft-mesh-sdk";
import * as pb from "weft-mesh-sdk/proto";

import { Deferred } from "#internal/async";
import { encodeEvent } from "#internal/wire/events";

import { FakeNode } from "./fake-node.js";

async function acceptSubscriber(node: FakeNode, offsets: Record<number, bigint> = {}) {
    const call = await node.accept(pb.Events.method.subscribe);
    const { frame } = await call.read();
    assert.ok(frame.case === "open");
    call.write({ frame: { case: "opened", value: { topic: { id: 7 }, ackDeadlineMs: 3_600_000, offsets } } });
    void call.halfClosed.then(() => call.stream.end());
    /** Delivers events with these keys at consecutive offsets. */
    const deliver = (keys: string[], { first = 0, epoch = 1n, dispatch = 1, attempt = 1 } = {}) => {
        const deliveries = keys.map((key, index) => {
            return { offset: BigInt(first + index), epoch, dispatch, attempt, event: encodeEvent("", { key }, 0) };
        });
        call.write({ frame: { case: "deliveries", value: { deliveries } } });
    };
    /** Reads a frame, confirms it if it is an ack, and describes it as `KIND FIRST-LAST@EPOCH.DISPATCH ...`. */
    const read = async (confirms = true) => {
        const { frame } = await call.read();
        assert.ok(frame.case === "ack" || frame.case === "nack" || frame.case === "extend");
        if (frame.case === "ack" && confirms)
            call.write({ frame: { case: "ack", value: { requestId: frame.value.requestId } } });
        const kind =
            frame.case !== "nack" ? frame.case : frame.value.release ? "release" : `nack(${frame.value.reason})`;
        return [kind, ...frame.value.ranges.map((r) => `${r.first}-${r.last}@${r.epoch}.${r.dispatch}`)].join(" ");
    };
    return { call, open: frame.value, deliver, read };
}

/** A handler that reports each delivery, and returns when the test finishes it. */
function controlledHandler() {
    const starts = new EventEmitter();
    const started = on(starts, "start");
    const handler = (delivery: Delivery) => new Promise((finish) => starts.emit("start", { delivery, finish }));
    const next = async () => (await started.next()).value[0] as { delivery: Delivery; finish: () => void };
    return { handler, next };
}

test("throwing nacks with the message, and returning acks", async (context) => {
    const node = await FakeNode.start(context);
    const client = await node.connect(context);
    const done = client.consume("orders", { group: "billing", concurrency: 300 }, (delivery) => {
        if (delivery.offset === 0n) throw new Error("no stock");
    });
    const stream = await acceptSubscriber(node);
    assert.equal(stream.open.prefetch, 300);
    stream.deliver(["a", "b"]);
    assert.deepEqual([await stream.read(), await stream.read()], ["nack(no stock) 0-0@1.1", "ack 1-1@1.1"]);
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
    const { handler, next } = controlledHandler();
    const consumer = client.consume("orders", { group: "billing" });
    const done = consumer.run(handler);
    const stream = await acceptSubscriber(node);
    stream.deliver(["a", "b", "c"]);
    const running = await next();
    stream.call.write({ frame: { case: "settings", value: { group: { ackDeadlineMs: 3_000_000 } } } });
    assert.equal(await stream.read(), "extend 0-2@1.1");

    void consumer.close({ timeoutMs: 600_000 });
    running.finish();
    assert.deepEqual([await stream.read(), await stream.read()], ["ack 0-0@1.1", "release 1-2@1.1"]);
    await done;
});

test("a delivery becomes stale when it has been extended for too long", async (context) => {
    const node = await FakeNode.start(context);
    const client = await node.connect(context);
    const { handler, next } = controlledHandler();
    void client.consume("orders", { group: "billing", extendMsMax: 50 }, handler);
    const stream = await acceptSubscriber(node);
    stream.deliver(["a"]);
    const { delivery, finish } = await next();
    stream.call.write({ frame: { case: "settings", value: { group: { ackDeadlineMs: 30 } } } });
    await once(delivery.signal, "abort");
    await assert.rejects(delivery.ackConfirmed(), { code: "STALE_EPOCH" });
    finish();
    await client.close();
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
