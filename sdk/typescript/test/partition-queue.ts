import assert from "node:assert/strict";
import { test } from "node:test";

import { WeftError } from "weft-mesh-sdk";

import type { Batch, PendingEvent } from "#internal/producer/batch";
import { PartitionQueue } from "#internal/producer/partition-queue";

import { seededRandom } from "./random.js";

function pending(text: string, deliverAtMs = 0): PendingEvent {
    return { encoded: Buffer.from(text), deliverAtMs, condition: undefined, succeed() {}, fail() {} };
}

function take(queue: PartitionQueue, now: number): Batch[] {
    const ready: Batch[] = [];
    queue.takeReady(now, 20, ready);
    return ready;
}

const textsOf = (batches: Batch[]) => batches.map((batch) => batch.events.map((event) => event.encoded).join(" "));

test("a partition gathers events only while it has a batch in flight", () => {
    const queue = new PartitionQueue(0);
    queue.add(pending("a"), false);
    assert.deepEqual(textsOf(take(queue, 0)), ["a"]);
    queue.add(pending("b"), false);
    queue.add(pending("c"), false);
    assert.deepEqual(take(queue, 0), []);
    assert.deepEqual(textsOf(take(queue, performance.now() + 20)), ["b c"]);
});

test("events with another due time, and those that must be alone, start a new batch", () => {
    const queue = new PartitionQueue(0);
    queue.add(pending("a"), false);
    queue.add(pending("b", 5), false);
    queue.add(pending("c", 5), true);
    queue.add(pending("d", 5), false);
    assert.deepEqual(textsOf(take(queue, Infinity)), ["a", "b", "c", "d"]);
});

test("every event is stored once and in order, whatever is rejected, reordered or lost", () => {
    for (let seed = 0; seed < 40; seed++) {
        const random = seededRandom(seed);
        const queue = new PartitionQueue(0);
        const log: string[] = [];
        const storedSequences: number[] = [];
        const responses: { batch: Batch; error: WeftError | undefined }[] = [];
        const receive = (batch: Batch) => {
            if (random(8) === 0) return new WeftError("NO_OWNER", "", { retry: "SAME" });
            if (batch.firstSequence > log.length) return new WeftError("SEQUENCE_GAP", "");
            if (batch.firstSequence === log.length) {
                storedSequences.push(log.length);
                log.push(...batch.events.map((event) => event.encoded.toString()));
            }
            assert.ok(storedSequences.slice(-16).includes(batch.firstSequence), `seed ${seed}: the receipt is gone`);
            return random(8) === 0 ? new WeftError("OUTCOME_UNKNOWN", "", { retry: "IF_IDEMPOTENT" }) : undefined;
        };

        let added = 0;
        for (let now = 0; (added < 100 || !queue.isIdle) && now < 1e7; now += 500) {
            for (let count = random(6); count > 0 && added < 100; count--) queue.add(pending(`${added++}`), !random(2));
            for (const batch of take(queue, now)) responses.push({ batch, error: receive(batch) });
            for (const { batch, error } of responses.splice(random(responses.length), random(3))) {
                if (error) assert.ok(queue.onError(batch, error, now), `seed ${seed}: ${error.code} ended the session`);
                else queue.onReceipt(batch, now);
            }
            if (random(30) === 0) {
                responses.length = 0;
                queue.onStreamLost();
            }
        }
        assert.ok(queue.isIdle, `seed ${seed}`);
        assert.deepEqual(
            log,
            Array.from({ length: 100 }, (_, index) => `${index}`),
            `seed ${seed}`,
        );
    }
});
