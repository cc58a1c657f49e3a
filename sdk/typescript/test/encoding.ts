import assert from "node:assert/strict";
import { test } from "node:test";

import { create, fromBinary, toBinary } from "@bufbuild/protobuf";
import { xxhash3 } from "hash-wasm";
import { WeftEvent } from "weft-mesh-sdk";
import { EventSchema } from "weft-mesh-sdk/proto";

import { parseServers, tryParseAddress } from "#internal/connection/address";
import { resolveOptions } from "#internal/connection/options";
import { loadWeftPartitioner, murmur2 } from "#internal/producer/partitioner";
import { decodeEvent, encodeEvent } from "#internal/wire/events";
import { WireReader } from "#internal/wire/primitives";

import { seededRandom } from "./random.js";

test("the partitioners match the protocol's vectors", async () => {
    const partition = await loadWeftPartitioner();
    const partitionsOf = (key: string) => [1, 2, 8, 64, 1024].map((count) => partition(Buffer.from(key), count));
    assert.deepEqual(partitionsOf(""), [0, 0, 0, 52, 241]);
    assert.deepEqual(partitionsOf("N14228"), [0, 1, 1, 1, 397]);
    assert.deepEqual(partitionsOf("NA"), [0, 1, 6, 29, 727]);
    const hashes = ["21", "foobar", "abc"].map((key) => murmur2(Buffer.from(key)));
    assert.deepEqual(hashes, [-973932308, -790332482, 479470107]);
});

test("the jump hash equals its 64-bit definition", async () => {
    const partition = await loadWeftPartitioner();
    for (let length = 0; length < 600; length++) {
        const key = Buffer.alloc(length, length);
        let state = BigInt(`0x${await xxhash3(key)}`);
        let bucket = 0;
        for (let next = 0; next < 1000; next = Math.floor((bucket + 1) * (2 ** 31 / (Number(state >> 33n) + 1)))) {
            bucket = next;
            state = BigInt.asUintN(64, state * 2862933555777941757n + 1n);
        }
        assert.equal(partition(key, 1000), bucket);
    }
});

test("events encode and decode as the generated code does", () => {
    const random = seededRandom(1);
    const text = () => ["", "a", "é€😀", "x".repeat(200)][random(4)] ?? "";
    for (let round = 0; round < 300; round++) {
        const shared = {
            key: Buffer.from(text()),
            id: text(),
            source: text(),
            type: text(),
            subject: text(),
            headers: Object.fromEntries([text(), text()].map((name) => [`h${name}`, text()])),
            emptyKey: random(2) === 0,
        };
        const data = random(4) === 0 ? null : Buffer.alloc(random(8) === 0 ? 70_000 : random(300), round);
        const timeMs = [0, 1, -1, -(2 ** 40), 1357000000000][random(5)] ?? 0;
        const deliverAtMs = random(2) * 2 ** 41;
        const rawHeaders = [null, Buffer.from(text())].slice(random(3)).map((value) => ({ name: text(), value }));
        const options = { ...shared, contentType: text(), timeMs, ttlSeconds: random(1000), rawHeaders };
        const decodedFields = { data: data ?? Buffer.alloc(0), nullData: data === null };
        const message = create(EventSchema, {
            ...shared,
            ...decodedFields,
            datacontenttype: options.contentType,
            timeMs: BigInt(timeMs),
            ttlS: options.ttlSeconds,
            deliverAtMs: BigInt(deliverAtMs),
            rawHeaders: rawHeaders.map(({ name, value }) => ({ name, value: value ?? undefined })),
        });
        const expected = toBinary(EventSchema, message);
        assert.deepEqual(
            toBinary(EventSchema, fromBinary(EventSchema, encodeEvent(data, options, deliverAtMs))),
            expected,
        );
        assert.deepEqual({ ...decodeEvent(expected, new WeftEvent()) }, { ...options, ...decodedFields, deliverAtMs });
    }
});

test("decoding skips unknown fields, rejects truncation, and keeps large offsets and odd header names", () => {
    assert.equal(decodeEvent(Buffer.from("f8070182080178120161", "hex"), new WeftEvent()).text(), "a");
    assert.throws(() => decodeEvent(Buffer.from("120561", "hex"), new WeftEvent()), { code: "CORRUPT" });
    assert.equal(new WireReader(Buffer.from("ffffffffffffffffff01", "hex")).uint64(), 2n ** 64n - 1n);
    const headers = Object.fromEntries([["__proto__", "x"]]);
    assert.deepEqual(decodeEvent(encodeEvent("", { headers }, 0), new WeftEvent()).headers, headers);
});

test("an invalid attribute is named in the error", () => {
    const error = (message: RegExp) => ({ code: "INVALID_ARGUMENT", message });
    assert.throws(() => encodeEvent({} as never, {}, 0), error(/^data .*JSON.stringify/));
    assert.throws(() => encodeEvent("", { key: 7 as never }, 0), error(/^key /));
    assert.throws(() => encodeEvent("", { headers: { size: 7 as never } }, 0), error(/^header size /));
    assert.throws(() => encodeEvent("", { timeMs: 1.5 }, 0), error(/^timeMs /));
});

test("addresses are host and port", () => {
    assert.deepEqual(parseServers([" https://a:1/, [::1]:80", "http://10.0.0.1:7400"]), [
        { target: "a:1", tls: true },
        { target: "[::1]:80", tls: undefined },
        { target: "10.0.0.1:7400", tls: false },
    ]);
    for (const text of [
        "",
        "a",
        "a:+80",
        "a:0",
        "a:65536",
        ":80",
        "::1:80",
        "[name]:80",
        "[]:80",
        "a/b:80",
        "a b:80",
    ]) {
        assert.throws(() => parseServers(text), { code: "INVALID_ARGUMENT", message: /127.0.0.1:7400/ }, text);
    }
});

test("an accepted address has a valid port, and parses to itself", () => {
    const random = seededRandom(2);
    const pieces = ["a", "b.c", ":", ":80", ":0", ":70000", "[::1]", "[", "]", "/", "https://", " ", "@", "é", "9"];
    let accepted = 0;
    for (let round = 0; round < 5000; round++) {
        const text = Array.from({ length: 1 + random(4) }, () => pieces[random(pieces.length)]).join("");
        const target = tryParseAddress(text)?.target;
        if (target === undefined) continue;
        accepted++;
        const port = Number(/^(?:\[::1\]|[a-z0-9.]+):(\d+)$/.exec(target)?.[1]);
        assert.ok(port >= 1 && port <= 65535, text);
        assert.equal(tryParseAddress(target)?.target, target);
    }
    assert.ok(accepted > 50);
});

test("options override the environment", () => {
    const env = { WEFT_SERVER: "a:1,b:2", WEFT_TOKEN: " weft_env\n" };
    assert.deepEqual(resolveOptions({}, {}).seeds, ["127.0.0.1:7400"]);
    assert.deepEqual(resolveOptions({}, env).seeds, ["a:1", "b:2"]);
    assert.equal(resolveOptions({}, env).tokens.current(), "weft_env");
    assert.equal(resolveOptions({ token: "weft_own" }, env).tokens.current(), "weft_own");
    assert.equal(resolveOptions({ servers: "http://a:1", tls: { ca: "missing" } }, {}).tls, undefined);
    assert.throws(() => resolveOptions({ token: "secret" }, {}), { code: "INVALID_ARGUMENT" });
    assert.throws(() => resolveOptions({ servers: "http://a:1,https://b:2" }, {}), { code: "INVALID_ARGUMENT" });
});
