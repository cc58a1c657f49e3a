// The call form reports how a call ended, and a tap shows every attempt.
const assert = require("node:assert");
const { once } = require("node:events");
const http = require("node:http");
const { inspect, link, press, rows, runCases, send, weft } = require("./harness");

/** @typedef {import("playwright-core").Page} Page */

/** @param {Page} page */
async function reportsLateError(page) {
  await page.goto(link("/services/e2e.Echo/call/e2e.Echo/Count"));
  await page.getByLabel("Message, as JSON").fill(JSON.stringify({ count: 1_000, sleepMs: 100, data: "AAAA".repeat(10_000) }));
  await page.getByLabel("Timeout").fill("3");
  await press(page, "Call");
  await page.getByText("Only the first 64.0 KiB").waitFor();
  assert.match(await page.locator("#answer + p").innerText(), /^DEADLINE/);
}

/** @param {Page} page */
async function sendsMetadata(page) {
  await weft("service", "configure", "e2e.Echo", "--balance", "owned");
  await page.goto(link("/services/e2e.Echo/call/e2e.Echo/Unary"));
  await press(page, "Call");
  await page.getByText("INVALID_ARGUMENT").waitFor();
  await page.getByLabel("Metadata").fill("weft-key: customer-7");
  await press(page, "Call");
  await page.getByText("OK", { exact: true }).waitFor();
  await inspect(page, "call");
}

/** Registers an instance of http:stock that responds with `status`, and returns its address. @param {number} status */
async function register(status) {
  const server = http.createServer((_, response) => response.writeHead(status).end());
  await once(server.listen(0, "127.0.0.1").unref(), "listening");
  server.on("connection", (socket) => socket.unref());
  const address = `127.0.0.1:${server.address().port}`;
  await weft("service", "register", "http:stock", "--address", address, "--path", "/stock");
  return address;
}

/** @param {Page} page */
async function tapsEveryAttempt(page) {
  const broken = await register(503);
  await register(200);
  await weft("service", "configure", "http:stock", "--ejection", "off", "--balance", "round-robin");
  const callSeveralTimes = async () => {
    for (let call = 0; call < 4; call++) await send("/stock", { headers: { "weft-caller": "web" } });
  };
  await page.goto(link("/services/http:stock/tap?show=errors"));
  await callSeveralTimes();
  await page.getByRole("row", { name: new RegExp(`failure 503 .* GET /stock web n1 ${broken} 1`) }).first().waitFor();

  await page.getByRole("link", { name: "Pause" }).click();
  await page.getByRole("link", { name: "Resume" }).waitFor();
  const paused = await rows(page, "Calls").allInnerTexts();
  await callSeveralTimes();
  await page.getByRole("link", { name: "latency" }).click();
  await page.waitForURL(/sort=/);
  assert.deepEqual((await rows(page, "Calls").allInnerTexts()).sort(), paused.sort());
  await inspect(page, "tap");
}

runCases({
  "a stream that fails late": reportsLateError,
  "an owned service is called with metadata": sendsMetadata,
  "a tap shows every attempt": tapsEveryAttempt,
});
