import assert from "node:assert/strict";
import { test } from "node:test";
import { setImmediate } from "node:timers/promises";

import * as pb from "weft-mesh-sdk/proto";

import { FakeNode } from "./fake-node.js";

const TOPIC = { id: 7, name: "orders", partitions: 1, eventBytesMax: 2000 };

async function acceptProducer(node: FakeNode) {
    const call = await node.accept(pb.Events.method.publishStream);
    const { frame } = await call.read();
    assert.ok(frame.case === "open");
    call.write({ opened: { topic: TOPIC } });
    const readBatch = async () => {
        const request = await call.read();
        assert.ok(request.frame.case === "batches" && request.frame.value.batches[0]);
        return request.frame.value.batches[0];
    };
    const commit = ({ requestId, partition }: pb.EventBatch, offset: bigint, rejectedIndexes: number[] = []) => {
        const error = { code: pb.ErrorCode.SCHEMA_MISMATCH, retry: pb.Retry.NEVER };
        const rejected = rejectedIndexes.map((index) => ({ index, error }));
        call.write({ answers: [{ requestId, result: { case: "receipt", value: { partition, offset } }, rejected }] });
    };
    const reject = ({ requestId }: pb.EventBatch, code: pb.ErrorCode, retry: pb.Retry) =>
        call.write({ answers: [{ requestId, result: { case: "error", value: { code, retry } } }] });
    return { call, open: frame.value, readBatch, commit, reject };
}

test("rejected and oversized events fail alone, and the others get consecutive offsets", async (context) => {
    const node = await FakeNode.start(context);
    const client = await node.connect(context);
    const results = ["a", "b", "x".repeat(3000), "c"].map((data) =>
        client.publish("orders", data).then(
            (receipt) => receipt.offset,
            (error) => error.code,
        ),
    );
    const stream = await acceptProducer(node);
    stream.commit(await stream.readBatch(), 10n, [1]);
    assert.deepEqual(await Promise.all(results), [10n, "SCHEMA_MISMATCH", "TOO_LARGE", 11n]);

    const next = client.publish("orders", "d");
    const batch = await stream.readBatch();
    assert.equal(batch.firstSequence, 3n);
    stream.commit(batch, 12n);
    await next;
});

test("an unanswered batch is resent unchanged through the next node, even if its caller gave up", async (context) => {
    const first = await FakeNode.start(context);
    const second = await FakeNode.start(context);
    first.memberAddresses = [second.address];
    const client = await first.connect(context);
    const controller = new AbortController();
    const abandoned = client.publish("orders", "a", { signal: controller.signal });
    const receipt = client.publish("orders", "b");
    const lost = await acceptProducer(first);
    const original = await lost.readBatch();
    controller.abort();
    await assert.rejects(abandoned, { name: "AbortError" });
    first.server.forceShutdown();

    const stream = await acceptProducer(second);
    const resent = await stream.readBatch();
    assert.deepEqual([stream.open.topicId, stream.open.producerId], [7, lost.open.producerId]);
    assert.deepEqual([resent.firstSequence, resent.events], [0n, original.events]);
    stream.commit(resent, 0n);
    assert.equal((await receipt).offset, 1n);
});

test("only new events use added partitions, and a reconnect keeps the count", async (context) => {
    const node = await FakeNode.start(context);
    const client = await node.connect(context);
    const receipts = [client.publish("orders", "a", { key: "NA" })];
    const lost = await acceptProducer(node);
    await lost.readBatch();
    lost.call.write({ opened: { topic: { ...TOPIC, partitions: 64 } } });
    lost.call.fail("NO_OWNER", "SAME");

    const stream = await acceptProducer(node);
    assert.deepEqual([stream.open.followsPartitions, stream.open.knownPartitions], [true, 64]);
    stream.commit(await stream.readBatch(), 0n);
    receipts.push(client.publish("orders", "b", { key: "NA" }));
    stream.commit(await stream.readBatch(), 0n);
    assert.deepEqual(
        (await Promise.all(receipts)).map((receipt) => receipt.partition),
        [0, 29],
    );
});

test("producers share a stream, and closing one fails only its own events", async (context) => {
    const node = await FakeNode.start(context);
    const client = await node.connect(context);
    const open = () => client.producer("orders", { lingerMs: 60_000 });
    const [leaving, staying, stream] = await Promise.all([open(), open(), acceptProducer(node)]);
    const publishBoth = () =>
        [leaving, staying].map((producer) =>
            producer.publish("a").then(
                (receipt) => receipt.offset,
                (error) => error.code,
            ),
        );
    const sent = publishBoth();
    const first = await stream.readBatch();
    const unsent = publishBoth();
    await leaving.close({ timeoutMs: 0 });

    stream.commit(first, 10n);
    const second = await stream.readBatch();
    assert.deepEqual([second.firstSequence, second.events.length], [2n, 1]);
    stream.commit(second, 12n);
    assert.deepEqual(await Promise.all([...sent, ...unsent]), ["OUTCOME_UNKNOWN", 11n, "FAILED_PRECONDITION", 12n]);
});

test("a final error after an unknown outcome is OUTCOME_UNKNOWN, and a new session follows", async (context) => {
    const node = await FakeNode.start(context);
    const client = await node.connect(context);
    const failed = assert.rejects(client.publish("orders", "a"), { code: "OUTCOME_UNKNOWN", retry: "IF_IDEMPOTENT" });
    const ended = await acceptProducer(node);
    ended.reject(await ended.readBatch(), pb.ErrorCode.DEADLINE, pb.Retry.IF_IDEMPOTENT);
    ended.reject(await ended.readBatch(), pb.ErrorCode.FAILED_PRECONDITION, pb.Retry.NEVER);
    await failed;

    const receipt = client.publish("orders", "b");
    const stream = await acceptProducer(node);
    const batch = await stream.readBatch();
    assert.deepEqual([stream.open.producerId, stream.open.topicId, batch.firstSequence], [2n, 0, 0n]);
    stream.commit(batch, 0n);
    await receipt;
});

test("fencing ends a named producer, and flush reports the failure of push", async (context) => {
    const node = await FakeNode.start(context);
    const client = await node.connect(context);
    const [producer, stream] = await Promise.all([client.producer("orders", { name: "p" }), acceptProducer(node)]);
    await producer.push("a");
    stream.reject(await stream.readBatch(), pb.ErrorCode.PRODUCER_FENCED, pb.Retry.NEVER);
    await assert.rejects(producer.flush(), { code: "PRODUCER_FENCED" });
    await assert.rejects(producer.publish("b"), { code: "PRODUCER_FENCED" });
});

test("memory is bounded while the cluster is down", async (context) => {
    const node = await FakeNode.start(context);
    const client = await node.connect(context);
    const opening = client.producer("orders", { bufferBytes: 10_000 });
    const [producer] = await Promise.all([opening, acceptProducer(node)]);
    node.server.forceShutdown();

    const data = Buffer.alloc(741);
    for (let count = 0; count < 9; count++) await producer.push(data);
    assert.equal(await Promise.race([producer.push(data), setImmediate("waiting")]), "waiting");
    const codes = Array.from({ length: 100 }, () => producer.publish(data).catch((error) => error.code));
    await assert.rejects(producer.close({ timeoutMs: 0 }));
    assert.equal((await Promise.all(codes)).filter((code) => code === "OVERLOADED").length, 30);
});

test("a producer gives up after its timeout without progress", async (context) => {
    const node = await FakeNode.start(context);
    const client = await node.connect(context);
    const [producer, stream] = await Promise.all([client.producer("orders"), acceptProducer(node)]);
    const failed = assert.rejects(producer.publish("a"), { code: "OUTCOME_UNKNOWN", message: /no progress/ });
    await stream.readBatch();
    stream.call.fail("NO_OWNER", "SAME");
    await node.accept(pb.Events.method.publishStream);
    const later = performance.now() + 121_000;
    context.mock.method(performance, "now", () => later);
    await failed;
});
