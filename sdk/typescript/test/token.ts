import assert from "node:assert/strict";
import { mkdtempSync, rmSync, writeFileSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { test, type TestContext } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";

import * as grpc from "@grpc/grpc-js";
import type { Client } from "weft-mesh-sdk";
import * as pb from "weft-mesh-sdk/proto";

import { acceptSubscriber, FakeNode } from "./fake-node.js";

/** Longer than the time for which the client caches the file. */
const REREAD_WAIT_MS = 1100;
const LIMITS = { timeout: 30_000 };

function createTokenFile(context: TestContext, content: string | Buffer = "weft_first\n"): string {
    const directory = mkdtempSync(join(tmpdir(), "weft-token-"));
    context.after(() => rmSync(directory, { recursive: true }));
    const path = join(directory, "token");
    writeFileSync(path, content);
    return path;
}

function tokenOf(call: { stream: { metadata: grpc.Metadata } } | undefined): string {
    return String(call?.stream.metadata.get("weft-token"));
}

/** Sends a request, and returns the token that the node received with it. */
async function sentToken(node: FakeNode, client: Client): Promise<string> {
    const described = client.topics.describe("orders");
    const call = await Promise.race([node.accept(pb.Topics.method.describeTopic), described as Promise<never>]);
    call.respond({});
    await described;
    return tokenOf(call);
}

/** Ends the member watch as a node does when its token expires, and waits until the client opens another. */
async function expireMemberWatch(node: FakeNode, context: TestContext): Promise<void> {
    const expired = node.memberWatch;
    expired?.fail("UNAUTHENTICATED", "NEVER");
    while (node.memberWatch === expired) await sleep(5, undefined, { signal: context.signal });
}

test("requests and stubs use a rotated token file", LIMITS, async (context) => {
    const node = await FakeNode.start(context);
    const tokenFile = createTokenFile(context);
    const client = await node.connect(context, { tokenFile });
    writeFileSync(tokenFile, "weft_second");
    await sleep(REREAD_WAIT_MS);

    const stub = new grpc.Client("weft", grpc.credentials.createInsecure(), { channelOverride: client.channel() });
    const identity = (bytes: Buffer): Buffer => bytes;
    stub.makeUnaryRequest("/weft.v1.Topics/CreateTopic", identity, identity, Buffer.of(), () => {});
    assert.equal(tokenOf(await node.accept(pb.Topics.method.createTopic)), "weft_second");
    assert.equal(await sentToken(node, client), "weft_second");
});

test("the client reconnects with the new content of WEFT_TOKEN_FILE", LIMITS, async (context) => {
    const node = await FakeNode.start(context);
    const tokenFile = createTokenFile(context);
    process.env.WEFT_TOKEN_FILE = tokenFile;
    const client = await node.connect(context).finally(() => delete process.env.WEFT_TOKEN_FILE);
    writeFileSync(tokenFile, "weft_second");
    await expireMemberWatch(node, context);
    assert.equal(await sentToken(node, client), "weft_second");
    assert.equal(tokenOf(node.memberWatch), "weft_second");
});

test("the previous token stays in use while the file is missing, empty or invalid", LIMITS, async (context) => {
    const node = await FakeNode.start(context);
    const tokenFile = createTokenFile(context);
    const warnings: string[] = [];
    const client = await node.connect(context, { tokenFile, logger: { warn: (text) => warnings.push(text) } });
    for (const content of [undefined, "", "secret"]) {
        if (content === undefined) rmSync(tokenFile);
        else writeFileSync(tokenFile, content);
        await sleep(REREAD_WAIT_MS);
        assert.equal(await sentToken(node, client), "weft_first");
    }
    assert.equal(warnings.length, 1);
});

test("the client waits for a file that is missing when its token expires", LIMITS, async (context) => {
    const node = await FakeNode.start(context);
    const tokenFile = createTokenFile(context);
    const client = await node.connect(context, { tokenFile });
    rmSync(tokenFile);
    await expireMemberWatch(node, context);
    writeFileSync(tokenFile, "weft_second");
    await expireMemberWatch(node, context);
    assert.equal(await sentToken(node, client), "weft_second");
});

test("calls fail while the token is rejected, and a consumer resumes with its replacement", LIMITS, async (context) => {
    const node = await FakeNode.start(context);
    const tokenFile = createTokenFile(context);
    const client = await node.connect(context, { tokenFile });
    const consumer = client.consume("orders", { group: "billing" });
    const rejected = await acceptSubscriber(node);
    await consumer.ready();
    node.revokedToken = "weft_first";
    rejected.call.fail("UNAUTHENTICATED", "NEVER");
    await expireMemberWatch(node, context);
    await assert.rejects(client.topics.describe("orders"), { code: "UNAUTHENTICATED", retry: "NEVER" });

    writeFileSync(tokenFile, "weft_second");
    assert.equal(await sentToken(node, client), "weft_second");
    let stream;
    do stream = await acceptSubscriber(node);
    while (tokenOf(stream.call) !== "weft_second");
    stream.deliver(["a"]);
    assert.equal((await consumer.receive())?.offset, 0n);
});

for (const rejected of ["stream", "batch"]) {
    test(`a producer resends with the new token after its ${rejected} is rejected`, LIMITS, async (context) => {
        const node = await FakeNode.start(context);
        const tokenFile = createTokenFile(context);
        const client = await node.connect(context, { tokenFile });
        const published = client.publish("orders", "a");
        for (const token of ["weft_first", "weft_second"]) {
            const call = await Promise.race([node.accept(pb.Events.method.publishStream), published as Promise<never>]);
            assert.equal(tokenOf(call), token);
            await call.read();
            call.write({ opened: { topic: { id: 7, partitions: 1, eventBytesMax: 2000 } } });
            const { frame } = await call.read();
            assert.ok(frame.case === "batches");
            const requestId = frame.value.batches[0]?.requestId;

            writeFileSync(tokenFile, "weft_second");
            if (token === "weft_second") {
                call.write({ answers: [{ requestId, result: { case: "receipt", value: { offset: 4n } } }] });
            } else if (rejected === "stream") {
                call.fail("UNAUTHENTICATED", "NEVER");
            } else {
                const value = { code: pb.ErrorCode.UNAUTHENTICATED, retry: pb.Retry.NEVER };
                call.write({ answers: [{ requestId, result: { case: "error", value } }] });
            }
        }
        assert.equal((await published).offset, 4n);
    });
}

test("whitespace and a byte order mark in a token file are ignored", LIMITS, async (context) => {
    const node = await FakeNode.start(context);
    await node.connect(context, { tokenFile: createTokenFile(context, "\ufeff weft_first\r\n") });
    assert.equal(tokenOf(node.memberWatch), "weft_first");
});

test("connecting with an unusable token file reports its path, but not its content", LIMITS, async (context) => {
    const node = await FakeNode.start(context);
    const files = {
        "cannot be read": `${createTokenFile(context)}.missing`,
        "is empty": createTokenFile(context, "\n"),
        "is invalid": createTokenFile(context, "secret"),
        "is not valid UTF-8": createTokenFile(context, Buffer.from("\ufeffweft_secret", "utf16le")),
    };
    for (const [problem, tokenFile] of Object.entries(files)) {
        await assert.rejects(node.connect(context, { tokenFile }), (error: Error & { code: string }) => {
            assert.equal(error.code, "INVALID_ARGUMENT");
            assert.ok(error.message.includes(`${tokenFile} ${problem}`), error.message);
            return !error.message.includes("secret");
        });
    }
});
