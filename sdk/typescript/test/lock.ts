import assert from "node:assert/strict";
import { test } from "node:test";

import { create } from "@bufbuild/protobuf";
import { type PutOptions, WeftError } from "weft-mesh-sdk";
import * as pb from "weft-mesh-sdk/proto";

import { Lock, type LockedKey } from "#internal/lock";

import { acceptSubscriber, FakeNode } from "./fake-node.js";

/** The declarations of the package omit internal members. */
type InternalLock = Lock & { acquire(waits: boolean, limits: object): Promise<boolean> };

/** One key in memory. Its log has the headers of each value, and undefined for a deletion. */
class MemoryKey implements LockedKey {
    name = "leader";
    losesReceipt = false;
    readonly log: PutOptions["headers"][] = [];
    readonly closing = new AbortController();

    newLock(): InternalLock {
        const connection = { closed: this.closing.signal, settings: { timeoutMs: 60_000 } };
        return Reflect.construct(Lock, [connection, this, { ttlSeconds: 600 }]);
    }

    async lookUp(): Promise<pb.GetKeyResponse> {
        const headers = this.log.at(-1);
        const latest = headers && { offset: BigInt(this.log.length - 1), event: { headers } };
        return create(pb.GetKeyResponseSchema, { latest });
    }

    async put(_: string, { headers, ifAbsent, ifOffset }: PutOptions): Promise<bigint> {
        const hasChanged = ifAbsent ? this.log.at(-1) : ifOffset !== BigInt(this.log.length - 1);
        if (hasChanged) throw new WeftError("CONDITION_FAILED", "the key has changed");
        const offset = BigInt(this.log.push(headers) - 1);
        if (!this.losesReceipt) return offset;
        this.losesReceipt = false;
        throw new WeftError("OUTCOME_UNKNOWN", "lost", { retry: "IF_IDEMPOTENT" });
    }

    delete(ifOffset: bigint): Promise<bigint> {
        return this.put("", { ifOffset });
    }
}

test("a lock recognizes its own writes without their receipts", async () => {
    const key = Object.assign(new MemoryKey(), { losesReceipt: true });
    const lock = key.newLock();
    await lock.acquire(true, {});
    assert.deepEqual([lock.token, lock.isHeld], [1n, true]);
    key.log.push(key.log.at(-1));
    await lock.release();
    assert.deepEqual([lock.signal.aborted, key.log.length, key.log.at(-1)], [true, 4, undefined]);
});

test("releasing a lock keeps the value of another holder", async () => {
    const key = new MemoryKey();
    const lock = key.newLock();
    await lock.acquire(true, {});
    key.log.push({ "weft-lock-id": "other" });
    await lock.release();
    assert.deepEqual([key.log.length, await key.newLock().acquire(false, {})], [2, false]);
});

test("a lock ends with its client, and needs keys that expire", async () => {
    const key = new MemoryKey();
    const lock = key.newLock();
    await lock.acquire(true, {});
    key.closing.abort();
    assert.deepEqual([lock.isHeld, lock.signal.aborted], [false, true]);
});

test("a watch resumes with the state of its first stream, and fails after a missed deletion", async (context) => {
    const node = await FakeNode.start(context);
    const next = (await node.connect(context)).keyValue("settings").watch().next();
    const sent = [];
    for (const from of [5n, 9n, 9n]) {
        const { call, open } = await acceptSubscriber(node, { 0: 0n }, { watch: { deletionsFrom: { 0: from } } });
        const isLast = sent.push(open.watch && { ...open.watch.deletionsFrom }) === 3;
        call.fail(isLast ? "OFFSET_TRIMMED" : "NO_OWNER", isLast ? "NEVER" : "SAME");
    }
    assert.deepEqual(sent, [{}, { 0: 5n }, { 0: 5n }]);
    await assert.rejects(next, { code: "OFFSET_TRIMMED" });
});
