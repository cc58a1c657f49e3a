import assert from "node:assert/strict";
import { test, type TestContext } from "node:test";

import type { Delivery, WeftError } from "weft-mesh-sdk";
import * as pb from "weft-mesh-sdk/proto";
import { fakeDelivery } from "weft-mesh-sdk/testing";

import { acceptSubscriber, FakeNode } from "./fake-node.js";

type Stream = Awaited<ReturnType<typeof acceptSubscriber>>;

/** Acks `count` deliveries with an output each, and returns the error codes of their confirmations. */
async function ackWithOutputs(context: TestContext, count: number) {
    const node = await FakeNode.start(context);
    const consumer = (await node.connect(context)).consume("orders", { group: "billing" });
    const stream = await acceptSubscriber(node);
    stream.deliver(Array.from({ length: count }, String));
    const deliveries: Delivery[] = [];
    while (deliveries.length < count) deliveries.push((await consumer.receive())!);
    const output = { topic: "invoices", data: "espresso" };
    assert.throws(() => deliveries[0]!.ack({ publish: Array(1001).fill(output) }), { code: "TOO_LARGE" });
    const codes = deliveries.map((delivery) =>
        delivery.ackConfirmed({ publish: [output] }).catch((error: WeftError) => error.code),
    );
    return { node, consumer, stream, codes: Promise.all(codes) };
}

/** Reads a frame of acks with outputs, refuses those with an error, and returns the offsets. */
async function respond(
    { call, readFrame }: Stream,
    errors: Record<number, [pb.ErrorCode, pb.Retry]> = {},
): Promise<number[]> {
    const frame = await readFrame();
    assert.ok(frame.case === "ackPublish");
    assert.ok(frame.value.acks.every(({ outputs }) => outputs[0]?.topic === "invoices"));
    const refused = Object.entries(errors).map(([offset, [code, retry]]) => {
        return { range: { first: BigInt(offset), last: BigInt(offset) }, error: { code, retry, message: "scripted" } };
    });
    call.write({ frame: { case: "ack", value: { requestId: frame.value.requestId, refused } } });
    return frame.value.acks.map(({ ranges }) => Number(ranges[0]?.first));
}

test("closing waits while transient refusals are retried and rejected outputs are nacked", async (context) => {
    const { consumer, stream, codes } = await ackWithOutputs(context, 4);
    const closed = consumer.close();
    const sent = await respond(stream, {
        1: [pb.ErrorCode.OVERLOADED, pb.Retry.SAME],
        2: [pb.ErrorCode.UNKNOWN_TOPIC, pb.Retry.NEVER],
        3: [pb.ErrorCode.STALE_EPOCH, pb.Retry.NEVER],
    });
    assert.deepEqual(sent, [0, 1, 2, 3]);
    assert.equal(await stream.read(), "nack(outputs were rejected: scripted) 2-2@1.1");
    assert.deepEqual(await respond(stream), [1]);
    assert.deepEqual(await codes, [undefined, undefined, "UNKNOWN_TOPIC", "STALE_EPOCH"]);
    await closed;
});

test("a refusal of outputs after a lost stream is an unknown outcome", async (context) => {
    const { node, consumer, stream, codes } = await ackWithOutputs(context, 1);
    await stream.call.read();
    stream.call.fail("NO_OWNER", "SAME");
    const next = await acceptSubscriber(node);
    await respond(next, { 0: [pb.ErrorCode.FAILED_PRECONDITION, pb.Retry.NEVER] });
    assert.deepEqual(await codes, ["OUTCOME_UNKNOWN"]);
    await consumer.close();
});

test("a settled delivery rejects outputs and results", async (context) => {
    const node = await FakeNode.start(context);
    const consumer = (await node.connect(context)).consume("orders", { group: "billing" });
    const stream = await acceptSubscriber(node);
    for (const [first, settle] of (["ack", "nack", "park"] as const).entries()) {
        stream.deliver([settle], { first });
        for (const delivery of [(await consumer.receive())!, fakeDelivery()]) {
            delivery[settle]();
            for (const dropped of [{ publish: [{ topic: "invoices", data: "espresso" }] }, "billed"]) {
                assert.throws(() => delivery.ack(dropped), { code: "INVALID_ARGUMENT", message: /already settled/ });
            }
            delivery.ack();
        }
        await stream.read();
    }
});

test("the acks of two deliveries of one event have separate outcomes", async (context) => {
    const { node, consumer, stream, codes } = await ackWithOutputs(context, 1);
    await stream.call.read();
    stream.deliver(["0"], { attempt: 2 });
    const redelivered = (await consumer.receive())!;
    const second = redelivered.ackConfirmed({ publish: [{ topic: "invoices", data: "espresso" }] });
    const secondCode = second.catch((error: WeftError) => error.code);
    await stream.call.read();

    // Both acks are resent together.
    stream.call.fail("NO_OWNER", "SAME");
    const next = await acceptSubscriber(node);
    assert.deepEqual(await respond(next), [0]);
    await respond(next, { 0: [pb.ErrorCode.FAILED_PRECONDITION, pb.Retry.NEVER] });
    assert.deepEqual([await codes, await secondCode], [[undefined], "OUTCOME_UNKNOWN"]);
    await consumer.close();
});
