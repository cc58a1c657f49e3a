// Uploads files to the topic "tus" with tus-js-client: node tus_client.js NODE
//
// Prints {"case", "passed", "why"} for each case.
const assert = require("assert");
const crypto = require("crypto");
const net = require("net");
const { Readable } = require("stream");
const tus = require("tus-js-client");

const origin = `http://${process.argv[2]}`;
const file = crypto.randomBytes(300_000);

// Resolves to the upload's URL. With `stopAfterChunk`, it aborts after the first chunk.
function upload(source, options, stopAfterChunk = false) {
  return new Promise((resolve, reject) => {
    const transfer = new tus.Upload(source, {
      endpoint: `${origin}/v1/topics/tus/files`,
      metadata: { filename: "Über.bin", customer: "7" },
      onError: reject,
      onSuccess: () => resolve(transfer.url),
      onChunkComplete: () => stopAfterChunk && transfer.abort().then(() => resolve(transfer.url)),
      ...options,
    });
    transfer.start();
  });
}

async function assertStored(url, expected) {
  const state = await (await fetch(url)).json();
  assert.strictEqual(state.file?.name, "Über.bin", JSON.stringify(state));
  const download = await fetch(`${origin}/v1/files/${state.file.id}`);
  assert(expected.equals(Buffer.from(await download.arrayBuffer())), "the content differs");
}

async function announcedFiles() {
  const page = await fetch(`${origin}/v1/topics/tus/events?from=earliest&filter=type%3Ddev.weft.file`);
  return (await page.json()).length;
}

const CASES = {
  async "tus resumes an upload with POST in place of PATCH"() {
    const uploadUrl = await upload(file, { chunkSize: 100_000 }, true);
    assert.strictEqual(await upload(file, { uploadUrl, overridePatchMethod: true }), uploadUrl);
    await assertStored(uploadUrl, file);
  },
  async "tus keeps the bytes of an interrupted request"() {
    const headers = { "tus-resumable": "1.0.0", "upload-length": "100" };
    const created = await fetch(`${origin}/v1/topics/tus/files`, { method: "POST", headers });
    const url = new URL(created.headers.get("location"), origin);
    const head = `PATCH ${url.pathname} HTTP/1.1\r\nhost: n\r\nupload-offset: 0\r\ncontent-length: 100\r\n\r\n`;
    const socket = net.connect(url.port, url.hostname);
    socket.write(`${head}abc`, () => socket.destroy());
    const deadline = Date.now() + 120_000;
    while ((await (await fetch(url)).json()).offset !== 3) {
      assert(Date.now() < deadline, "the bytes were not stored");
      await new Promise((resolve) => setTimeout(resolve, 50));
    }
  },
  async "tus uploads data during creation, and empty files"() {
    await assertStored(await upload(file, { uploadDataDuringCreation: true }), file);
    await assertStored(await upload(Buffer.alloc(0), {}), Buffer.alloc(0));
  },
  async "tus uploads a stream of unknown length"() {
    const stream = Readable.from([file], { objectMode: false });
    await assertStored(await upload(stream, { uploadLengthDeferred: true, chunkSize: 110_000 }), file);
  },
  async "tus fails a parallel upload and stores nothing"() {
    const before = await announcedFiles();
    await assert.rejects(upload(file, { parallelUploads: 2 }), /disable parallel uploads/);
    assert.strictEqual(await announcedFiles(), before);
  },
};

async function main() {
  for (const [name, run] of Object.entries(CASES)) {
    const why = await run().then(() => "", String);
    console.log(JSON.stringify({ case: name, passed: !why, why }));
  }
}

main();
