// Installs the SDK outside the checkout, from a tarball and from a fresh copy of its source, and runs the README's
// example with each. Usage: node scripts/check-install.mjs SOURCE_COPY
import assert from "node:assert/strict";
import { execFile } from "node:child_process";
import { mkdir, mkdtemp, readFile, rm, writeFile } from "node:fs/promises";
import { tmpdir } from "node:os";
import { join, resolve } from "node:path";
import process from "node:process";
import { promisify } from "node:util";

import { startDevCluster } from "weft-mesh-sdk/testing";

const COMMON_JS = `
    const { connect } = require("weft-mesh-sdk");
    require("weft-mesh-sdk/proto");
    require("weft-mesh-sdk/testing");
    connect().then((client) => client.close()).then(() => console.log("closed"));
`;

const TYPED_PROGRAM = `
    import { connect } from "weft-mesh-sdk";
    import { Topics } from "weft-mesh-sdk/proto";
    import { startDevCluster } from "weft-mesh-sdk/testing";
    startDevCluster().then((cluster) => connect(cluster.servers)).then((it) => it.rpc(Topics.method.listTopics, {}));
`;

const source = process.argv[2];
const example = /```js\n(.*?)```/s.exec(await readFile(join(source, "README.md"), "utf8"))[1];
const directory = await mkdtemp(join(tmpdir(), "weft-sdk-"));
const cluster = await startDevCluster();
const env = { ...process.env, WEFT_SERVER: cluster.servers.join(), npm_config_prefer_offline: "true" };

async function run(cwd, command, ...commandArguments) {
    return (await promisify(execFile)(command, commandArguments, { cwd, env, timeout: 600_000 })).stdout;
}

async function check(name, ...installArguments) {
    const project = join(directory, name);
    await mkdir(project);
    await writeFile(join(project, "package.json"), "{}");
    await writeFile(join(project, "example.mjs"), example);
    await run(project, "npm", "install", "--no-audit", ...installArguments);
    assert.match(
        await run(project, process.execPath, "example.mjs"),
        /^published at offset \d+\nreceived one espresso\n$/,
    );
    assert.equal(await run(project, process.execPath, "--input-type=commonjs", "--eval", COMMON_JS), "closed\n");
    process.stdout.write(`the README's example runs after installing from the ${name}\n`);
}

/** With `--moduleResolution node10`, TypeScript ignores the `exports` of package.json. */
async function checkTypes(project) {
    await writeFile(join(project, "program.ts"), TYPED_PROGRAM);
    const options = "--noEmit --strict --skipLibCheck --target es2022 --module commonjs --types node".split(" ");
    options.push("--moduleResolution", "node10", "--ignoreDeprecations", "6.0");
    const tsc = resolve("node_modules/.bin/tsc");
    await run(project, tsc, ...options, "--typeRoots", resolve("node_modules/@types"), "program.ts");
}

try {
    await check("source", "--install-links", source);
    const tarball = await run(".", "npm", "pack", "--silent", "--ignore-scripts", "--pack-destination", directory);
    await check("tarball", join(directory, tarball.trim()));
    await checkTypes(join(directory, "tarball"));
} finally {
    await cluster.stop();
    await rm(directory, { recursive: true, force: true });
}
