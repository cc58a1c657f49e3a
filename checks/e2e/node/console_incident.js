// Causes an incident and diagnoses it in the console: node console_incident.js CHROMIUM WEFT ADMIN CLIENT FOLDER
//
// WEFT is the path of the binary. ADMIN and CLIENT are the admin port of one node and the client port of another, so that
// the console must show calls that its own node did not handle. Screenshots are written to FOLDER.
// Prints a line {"case", "passed", "why"} for each case.
const assert = require("assert");
const { execFile } = require("child_process");
const http = require("http");
const path = require("path");
const { setTimeout: sleep } = require("timers/promises");
const { promisify } = require("util");
const axe = require("axe-core");
const { chromium } = require("playwright-core");

const [executablePath, binary, admin, client, folder] = process.argv.slice(2);
const TIMEOUT_MS = 120_000;
const WIDTH = 1280;
// Names of nearly the maximum length, with no character at which a browser would wrap them.
const [TOPIC, GROUP, SERVICE, SCHEDULE] = ["t", "g", "http:s", "w"].map((prefix) => prefix + "wide_name_".repeat(12));
const LONG_PAGES = {
  cluster: "",
  topics: "/topics",
  topic: `/topics/${TOPIC}`,
  events: `/topics/${TOPIC}/events`,
  event: `/topics/${TOPIC}/events/0/0`,
  groups: "/groups",
  group: `/groups/${TOPIC}/${GROUP}`,
  "kafka group": `/groups/kafka?group=${GROUP}`,
  flow: "/flow?within=200ms",
  services: "/services",
  service: `/services/${SERVICE}`,
  tap: `/services/${SERVICE}/tap`,
  schedules: "/schedules",
  handlers: "/handlers",
  map: "/map",
};

const link = (page) => `http://${admin}/console${page}`;
const weft = (...args) => promisify(execFile)(binary, ["--server", client, ...args], { timeout: TIMEOUT_MS });
const screenshot = (page, name) => page.screenshot({ path: path.join(folder, `incident ${name}.png`), fullPage: true });

async function report(name, check) {
  const why = await check().then(() => "", (error) => String(error.message || error));
  console.log(JSON.stringify({ case: name, passed: !why, why }));
}

async function send(target, options) {
  const response = await fetch(`http://${client}${target}`, { ...options, signal: AbortSignal.timeout(TIMEOUT_MS) });
  await response.arrayBuffer();
  return response.status;
}

async function publish(topic, key) {
  const request = { method: "POST", headers: { "weft-key": key }, body: `${key} `.repeat(30) };
  const status = await send(`/v1/topics/${topic}/events`, request);
  assert(status < 300, `publishing to ${topic} returned ${status}`);
}

// Registers an HTTP server that responds to everything with `status`.
async function register(service, route, status, metadata) {
  const server = http.createServer((_, response) => response.writeHead(status).end());
  await new Promise((resolve) => server.listen(0, "127.0.0.1", resolve));
  const address = `127.0.0.1:${server.address().port}`;
  await weft("service", "register", service, "--address", address, "--path", route, "--metadata", metadata);
}

// Half the calls of http:checkout fail, one instance of SERVICE is broken, and several groups have no consumers.
async function causeIncident() {
  await register("http:checkout", "/checkout", 200, "version=v1");
  await register("http:checkout", "/checkout", 500, "version=v2");
  await weft("service", "split", "http:checkout", "version=v1:50", "version=v2:50", "--fallback", "off");
  for (const status of [200, 200, 500]) await register(SERVICE, "/long", status, `version=${GROUP}`);
  await weft("topic", "create", "clicks", "--partitions", "2");
  await weft("group", "create", "clicks", "index");
  await weft("topic", "create", TOPIC, "--partitions", "1");
  await weft("handler", "bind", TOPIC, GROUP, `absent.${GROUP}/Handle`);
  await weft("schedule", "create", SCHEDULE, "--topic", TOPIC, "--cron", "0 8 * * *", "--data", "x");
  await weft("group", "kafka", "seek", GROUP, "--topic", TOPIC, "--to-start");
  await weft("group", "kafka", "seek", "etl", "--topic", "clicks", "--to-start");
  await register("http:gone", "/gone", 404, "version=v1");
  await weft("topic", "create", "refunds", "--partitions", "1");
  await weft("group", "create", "refunds", "payouts");
  await publish(TOPIC, GROUP);
  await publish("clicks", "needle");
}

async function load(signal) {
  for (let round = 0; !signal.aborted; round++) {
    const calls = ["/checkout", "/long", "/long"].map((route) => send(route, { method: "POST", headers: { "weft-caller": "web" } }));
    await Promise.all([...calls, publish("clicks", `hay-${round}`), sleep(200)]);
  }
}

async function assertAccessible(page) {
  await page.evaluate(axe.source);
  const { violations } = await page.evaluate(() => window.axe.run(document, { resultTypes: ["violations"] }));
  assert.deepEqual(violations.map(({ id, nodes }) => `${id}: ${nodes[0].html}`), []);
}

async function listsProblems(page) {
  await page.goto(link(""));
  const problem = (name, text) => page.getByRole("listitem").filter({ hasText: name }).filter({ hasText: text }).waitFor();
  await problem("http:checkout", /fail/);
  await problem(SERVICE, /ejected/);
  await problem("clicks/index", /No consumers are connected, and the lag has grown/);
  await problem("Kafka group etl", /No consumers are connected, and the lag has grown/);
  await page.getByRole("img", { name: /^Error rate, .* peak [1-9]/ }).waitFor();
  await page.getByRole("img", { name: /^Total lag, .* peak [1-9]/ }).waitFor();
  await assertAccessible(page);
  await screenshot(page, "problems");
}

async function showsCanary(page) {
  await page.goto(link("/services/http:checkout"));
  await page.getByRole("definition").getByText("many errors").waitFor();
  const subsets = page.getByRole("region", { name: "Subsets" }).getByRole("row");
  const success = (subset) => subsets.filter({ hasText: subset }).getByRole("cell").nth(4).innerText();
  assert.deepEqual([await success("version=v1"), await success("version=v2")], ["100%", "0%"]);
  assert.match(await page.getByRole("region", { name: "Policies" }).innerText(), /version=v2/);
  assert.match(await page.getByRole("region", { name: "Routes" }).innerText(), /POST \/checkout/);
  await screenshot(page, "canary");
}

async function showsDeadLetters(page) {
  await publish("refunds", "broken");
  const group = "/v1/topics/refunds/groups/payouts";
  const { events } = await (await fetch(`http://${client}${group}/next?wait=30s`)).json();
  await send(`${group}/nack`, { method: "POST", body: JSON.stringify({ tokens: [events[0].token], park: true }) });
  await page.goto(link(""));
  await page.getByRole("listitem").filter({ hasText: "refunds/payouts" }).getByText("dead-letter topic has grown by 1 event").waitFor();
}

// The calls pass through another node than the console's.
async function showsMap(page) {
  await page.goto(link("/map"));
  await page.getByRole("link", { name: /etl \(Kafka\)/ }).getByText(/no consumers/).waitFor();
  await page.getByRole("group", { name: "Service dependencies" }).getByRole("link", { name: /http:checkout/ }).getByText("many errors").waitFor();
  await page.getByRole("region", { name: "Callers" }).getByRole("row", { name: /web http:checkout/ }).waitFor();
  await assertAccessible(page);
  await screenshot(page, "map");
}

async function taps(page) {
  await page.goto(link("/services/http:gone"));
  await page.getByRole("link", { name: "Tap live calls" }).click();
  await page.getByLabel("Results").selectOption("errors");
  await page.getByRole("button", { name: "Show" }).click();
  await page.waitForURL(/show=errors/);
  assert.equal(await send("/gone/7?secret=1"), 404);
  await page.getByRole("row", { name: /client-error 404 .* GET \/gone\/7 / }).waitFor();
  assert.doesNotMatch(await page.content(), /secret=1/);
  await assertAccessible(page);
  await screenshot(page, "tap");
}

async function resetsAndDeletesKafkaGroup(page) {
  await page.goto(link("/topics/clicks"));
  await page.getByRole("link", { name: "etl" }).click();
  await page.getByRole("img", { name: /^Lag, .* peak [1-9]/ }).waitFor();
  await screenshot(page, "kafka group");
  await page.getByLabel("Move to").selectOption("now");
  await page.getByRole("button", { name: "Reset offsets" }).click();
  await page.getByRole("button", { name: "Move the group" }).click();
  await page.getByText("Moved the group in 2 partitions.").waitFor();
  await page.getByRole("definition").getByText("idle", { exact: true }).waitFor();
  await page.getByLabel("Delete all committed offsets").check();
  await page.getByRole("button", { name: "Delete group" }).click();
  await page.waitForURL(link("/groups"));
  assert.doesNotMatch((await weft("group", "kafka", "list")).stdout, /\betl\b/);
}

// The text that somebody types must survive a live update that adds content above the form.
async function keepsTyping(page) {
  await weft("topic", "create", "drafts", "--partitions", "1", "--event-bytes-max", "2KiB");
  await page.goto(link("/topics/drafts"));
  await page.getByText("This topic is empty").waitFor();
  await page.getByLabel("Data").fill("draft");
  await weft("group", "create", "drafts", "readers");
  await page.getByRole("link", { name: "readers" }).waitFor();
  assert.equal(await page.getByLabel("Data").inputValue(), "draft");

  await page.getByLabel("Key").fill("k".repeat(5_000));
  await page.getByRole("button", { name: "Publish" }).click();
  assert.match(await page.getByRole("alert").innerText(), /bytes/i);
  assert.equal(await page.getByLabel("Data").inputValue(), "draft");
  await screenshot(page, "rejected form");
}

async function searches(page) {
  await page.goto(link("/topics/clicks/events"));
  await page.getByLabel("Key").fill("needle");
  await page.getByLabel("Filter").fill("colour = red");
  await page.getByRole("button", { name: "Show" }).click();
  await page.getByRole("alert").getByText("Invalid filter").waitFor();
  await page.getByLabel("Filter").fill("");
  await page.getByRole("button", { name: "Show" }).click();
  await page.getByText(/^1 match in the newest .* The search is complete/).waitFor();
  await page.getByRole("cell", { name: "needle", exact: true }).waitFor();
  await screenshot(page, "search");
}

async function seeks(page) {
  await page.goto(link("/groups/clicks/index"));
  await page.getByLabel("Move to").selectOption("now");
  await page.getByRole("textbox", { name: "Partition" }).fill("9");
  await page.getByRole("button", { name: "Seek" }).click();
  await page.getByRole("alert").getByText("Partition 9 does not exist").waitFor();
  await screenshot(page, "seek");
  await page.getByRole("textbox", { name: "Partition" }).fill("");
  await page.getByRole("button", { name: "Seek" }).click();
  await page.getByRole("button", { name: "Move the group" }).click();
  await page.getByText("Moved the group in 2 partitions.").waitFor();
  await page.getByRole("definition").getByText("idle", { exact: true }).waitFor();
}

async function fits(page, name, target) {
  assert.equal((await page.goto(link(target))).status(), 200);
  await screenshot(page, `long ${name}`);
  const overflowing = await page.evaluate(() => {
    const boxes = [...document.querySelectorAll("html, .scroll, .facts, .chart, .problems")];
    return boxes.filter((box) => box.scrollWidth > box.clientWidth).map((box) => box.ariaLabel || box.className || "page");
  });
  assert.deepEqual(overflowing, [], "content is cut off");
}

async function main() {
  await causeIncident();
  const stop = new AbortController();
  const loading = load(stop.signal);
  const browser = await chromium.launch({ executablePath, timeout: TIMEOUT_MS });
  const page = await browser.newPage({ viewport: { width: WIDTH, height: 800 } });
  page.setDefaultTimeout(TIMEOUT_MS);
  await report("typed and rejected input is kept", () => keepsTyping(page));
  await report("the first page lists the problems", () => listsProblems(page));
  await report("a failing canary", () => showsCanary(page));
  await report("growing dead letters", () => showsDeadLetters(page));
  await report("the map", () => showsMap(page));
  await report("a tap", () => taps(page));
  for (const [name, target] of Object.entries(LONG_PAGES)) await report(`long names: ${name}`, () => fits(page, name, target));
  stop.abort();
  await loading;
  await report("event search", () => searches(page));
  await report("group seek", () => seeks(page));
  await report("Kafka group reset and deletion", () => resetsAndDeletesKafkaGroup(page));
  await browser.close();
  // The instances' servers are still listening.
  process.stdout.write("", () => process.exit());
}

main();
