// Installs the Express example as its README describes, and runs it. Usage: node scripts/check-example.mjs SOURCE_COPY
import assert from "node:assert/strict";
import { execFileSync, spawn } from "node:child_process";
import { once } from "node:events";
import { join } from "node:path";
import process from "node:process";
import { setTimeout as sleep } from "node:timers/promises";

import { startDevCluster } from "weft-mesh-sdk/testing";

const WAIT_STEPS_MAX = 1200;
const ORDER = { customer: "customer-7", item: "espresso" };

const cwd = join(process.argv[2], "examples/express");
execFileSync("npm", ["install", "--install-links", "--prefer-offline"], { cwd, stdio: "inherit", timeout: 600_000 });
const cluster = await startDevCluster();
const children = [];

async function waitFor(condition) {
    for (let step = 0; !(await condition()); step++) {
        assert.ok(step < WAIT_STEPS_MAX, `timed out waiting for ${condition}`);
        await sleep(100);
    }
}

async function startServer() {
    const env = { ...process.env, WEFT_SERVER: cluster.servers.join(), HOST: "127.0.0.1", PORT: "0" };
    const child = spawn(process.execPath, ["server.mjs"], { cwd, env, stdio: ["ignore", "pipe", "inherit"] });
    children.push(child);
    let output = "";
    child.stdout.setEncoding("utf8").on("data", (text) => (output += text));
    await waitFor(() => output.includes("listening") || child.exitCode !== null);
    const origin = `http://127.0.0.1:${/"port":(\d+)/.exec(output)[1]}`;
    return {
        output: () => output,
        async status(path, body) {
            const post = {
                method: "POST",
                headers: { "content-type": "application/json" },
                body: JSON.stringify(body),
            };
            const response = await globalThis.fetch(origin + path, body && post);
            await response.text();
            return response.status;
        },
        async terminate() {
            child.kill("SIGTERM");
            const exit = await once(child, "exit", { signal: globalThis.AbortSignal.timeout(120_000) });
            assert.deepEqual(exit, [0, null]);
        },
    };
}

try {
    const first = await startServer();
    assert.equal(await first.status("/ready"), 200);
    assert.equal(await first.status("/orders", { item: 7 }), 400);
    assert.equal(await first.status("/orders", ORDER), 202);
    await waitFor(() => first.output().includes('billed "customer-7" for "espresso"'));
    await first.terminate();

    // The key's next order follows any redelivery of the first one.
    const second = await startServer();
    assert.equal(await second.status("/orders", { ...ORDER, item: "tea" }), 202);
    await waitFor(() => second.output().includes("tea"));
    assert.doesNotMatch(second.output(), /espresso/);

    await cluster.stop();
    await waitFor(async () => (await second.status("/ready")) === 503);
    assert.equal(await second.status("/orders", ORDER), 503);
    await second.terminate();
    process.stdout.write("the Express example starts, reports its readiness and stops gracefully\n");
} finally {
    for (const child of children) child.kill("SIGKILL");
    await cluster.stop();
}
