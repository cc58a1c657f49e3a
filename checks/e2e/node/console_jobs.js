// Finds and resolves failing jobs in the console: node console_jobs.js CHROMIUM WEFT ADMIN CLIENT FOLDER
//
// WEFT is the path of the binary. ADMIN and CLIENT are the admin port of one node and the client port of another.
// Screenshots are written to FOLDER. Prints a line {"case", "passed", "why"} for each case.
const assert = require("assert");
const { execFile } = require("child_process");
const path = require("path");
const { promisify } = require("util");
const axe = require("axe-core");
const { chromium } = require("playwright-core");

const [executablePath, binary, admin, client, folder] = process.argv.slice(2);
const TIMEOUT_MS = 120_000;
const GROUP = "/v1/topics/invoices/groups/mail";
// Applications choose keys, errors and IDs, so pages must show this as text.
const MARKUP = "<img src=x onerror=alert(1)>";

const link = (page) => `http://${admin}/console${page}`;
const weft = (...args) => promisify(execFile)(binary, ["--server", client, ...args], { timeout: TIMEOUT_MS });

async function report(name, check) {
  const why = await check().then(() => "", (error) => String(error.message || error));
  console.log(JSON.stringify({ case: name, passed: !why, why }));
}

async function post(target, body, headers = {}) {
  const request = { method: "POST", body, headers, signal: AbortSignal.timeout(TIMEOUT_MS) };
  const response = await fetch(`http://${client}${target}`, request);
  const text = await response.text();
  assert(response.ok, `${target} returned ${response.status}: ${text}`);
  return text;
}

const next = async () => JSON.parse(await post(`${GROUP}/next?wait=60s`)).events[0];

async function failNext(delay) {
  const { token } = await next();
  await post(`${GROUP}/nack`, JSON.stringify({ tokens: [token], delay, reason: `KeyError: ${MARKUP}` }));
}

// Event 0 has failed five times, events 1 and 2 once, and event 3 is running.
async function causeFailures() {
  await weft("topic", "create", "invoices", "--partitions", "1");
  await weft("group", "create", "invoices", "mail", "--ack-deadline", "1h", "--max-concurrent", "7", "--rate-limit", "600/s");
  await weft("publish", "invoices", "--key", MARKUP, "--data", MARKUP);
  for (const delay of ["1ms", "1ms", "1ms", "1ms", "1h"]) await failNext(delay);
  for (const key of ["bob", "carol"]) {
    await weft("publish", "invoices", "--key", key, "--data", "tea");
    await failNext("1h");
  }
  await weft("publish", "invoices", "--key", "dave", "--data", "tea");
  await next();
}

// Checks that the page is accessible, fits a wide and a narrow window, and has made no element of MARKUP.
async function inspect(page, name) {
  assert.equal(await page.locator("main img").count(), 0);
  await page.evaluate(axe.source);
  const { violations } = await page.evaluate(() => window.axe.run(document, { resultTypes: ["violations"] }));
  assert.deepEqual(violations.map(({ id, nodes }) => `${id}: ${nodes[0].html}`), []);
  for (const width of [360, 1280]) {
    await page.setViewportSize({ width, height: 800 });
    assert.equal(await page.evaluate(() => document.documentElement.scrollWidth), width);
  }
  await page.screenshot({ path: path.join(folder, `jobs ${name}.png`), fullPage: true });
}

const pendingRow = (page, name) =>
  page.getByRole("region", { name: "Running and retrying events" }).getByRole("row").filter({ hasText: name });

async function findsFailingEvent(page) {
  await page.goto(link(""));
  const problem = page.getByRole("listitem").filter({ hasText: "Event 0/0 has failed 5 times" });
  await problem.getByRole("link", { name: "invoices/mail" }).click();
  await page.getByRole("definition").getByText("failing", { exact: true }).waitFor();
  await page.getByRole("definition").getByText("600 per 1.0 s").waitFor();
  const [, , key, state, , attempts, due, error] = await pendingRow(page, "0/0").getByRole("cell").allInnerTexts();
  assert.deepEqual([key, state, attempts, error], [MARKUP, "retrying", "5", `KeyError: ${MARKUP}`]);
  assert.match(due, /^in \d+ min$/);
  await page.getByRole("link", { name: "Show all" }).click();
  await pendingRow(page, "0/3").getByText("running").waitFor();
  await inspect(page, "pending");
}

async function checkReportsGroup() {
  const { stdout } = await weft("check").catch((failure) => failure);
  assert.match(stdout, /^bad +groups +event 0\/0 of topic invoices has failed 5 times in group mail$/m);
}

async function act(page, event, action, outcome) {
  await page.goto(link("/groups/invoices/mail"));
  await page.getByLabel(`Pending event ${event}`).check();
  await page.getByRole("button", { name: action, exact: true }).click();
  if (action === "Skip") {
    await page.getByRole("heading", { name: "Skip 1 event of group mail?" }).waitFor();
    await page.getByRole("button", { name: action }).click();
  }
  await page.getByText(outcome).waitFor();
}

async function retries(page) {
  await act(page, "0/1", "Retry now", "1 event retried ahead of the backoff.");
  const { token, event } = await next();
  assert.match(JSON.stringify(event), /bob/);
  await post(`${GROUP}/ack`, JSON.stringify({ tokens: [token] }));
}

async function deadLetters(page) {
  await act(page, "0/0", "Dead-letter", "1 event dead-lettered.");
  await page.getByRole("region", { name: "Parked events" }).getByText(`last error: KeyError: ${MARKUP}`).waitFor();
  await page.getByRole("definition").getByText("failing", { exact: true }).waitFor({ state: "detached" });
}

async function skips(page) {
  await act(page, "0/2", "Skip", "1 event skipped.");
  const listed = JSON.parse((await weft("--json", "group", "pending", "list", "invoices", "mail")).stdout);
  assert.deepEqual(listed.map(({ offset, state }) => [offset, state]), [[3, "running"]]);
}

async function listsDelayedEvents(page) {
  await weft("publish", "invoices", "--key", MARKUP, "--data", "reminder", "--delay", "1h");
  await page.goto(link("/topics/invoices"));
  await page.getByRole("link", { name: "List the delayed events" }).click();
  await page.getByRole("row").filter({ hasText: MARKUP }).getByText(/^in \d+ min$/).waitFor();
  await inspect(page, "delayed");
}

async function listsQueuedCalls(page) {
  await weft("service", "configure", "http:bank", "--create", "--idempotency-window", "1h");
  await post("/bank/transfers?secret=1", "secret=2", { prefer: "respond-async", "idempotency-key": MARKUP });
  await page.goto(link("/services/http:bank"));
  await page.getByRole("link", { name: "List the queued calls" }).click();
  await page.getByRole("row").filter({ hasText: MARKUP }).getByText("POST /bank/transfers").waitFor();
  assert.doesNotMatch(await page.content(), /secret=/);
  await inspect(page, "queued calls");
}

async function searches(page) {
  await page.goto(link("/topics/invoices/events"));
  await page.getByLabel("Key").fill(MARKUP);
  await page.getByRole("button", { name: "Show" }).click();
  await page.getByText(/^1 match in the newest 4 events/).waitFor();
  await page.getByText(/^A search stops after about 100\s000 events, 64 MiB or 3 seconds/).waitFor();
  await inspect(page, "search");
}

async function main() {
  await causeFailures();
  const browser = await chromium.launch({ executablePath, timeout: TIMEOUT_MS });
  const page = await browser.newPage({ viewport: { width: 1280, height: 800 } });
  page.setDefaultTimeout(TIMEOUT_MS);
  await report("a failing event is a problem, with its error", () => findsFailingEvent(page));
  await report("weft check reports the failing group", checkReportsGroup);
  await report("retry now", () => retries(page));
  await report("dead-letter", () => deadLetters(page));
  await report("skip", () => skips(page));
  await report("delayed events", () => listsDelayedEvents(page));
  await report("queued calls", () => listsQueuedCalls(page));
  await report("a search states its budget", () => searches(page));
  await browser.close();
}

main();
