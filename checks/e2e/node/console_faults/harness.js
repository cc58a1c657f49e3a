// What the suites of `weft-e2e console-faults` share. A suite's only argument is its settings as JSON, and it prints a line
// {"case", "passed", "why"} for each case.
const assert = require("node:assert");
const { execFile } = require("node:child_process");
const path = require("node:path");
const { promisify } = require("node:util");
const axe = require("axe-core");
const { chromium } = require("playwright-core");

/** @typedef {import("playwright-core").Page} Page */

/**
 * `consoles` are the nodes' admin ports. `client` and `pid` belong to the first node, and `echo` is a server of e2e.Echo.
 * @type {{chromium: string, binary: string, pictures: string, consoles: string[], client: string, pid: number, echo: string,
 *   adminToken: string, oidcToken: string}}
 */
const settings = JSON.parse(process.argv[2]);
const TIMEOUT_MS = 60_000;

/** @param {string} target @param {number} node */
const link = (target, node = 0) => `https://${settings.consoles[node]}/console${target}`;

/** Runs a command as the administrator, and returns its output. @param {string[]} args */
async function weft(...args) {
  const all = ["--server", settings.client, "--token", settings.adminToken, ...args];
  return (await promisify(execFile)(settings.binary, all, { timeout: TIMEOUT_MS })).stdout.trim();
}

/** Sends a request to the client port as the administrator. @param {string} target @param {RequestInit} request */
async function send(target, request = {}) {
  const headers = { authorization: `Bearer ${settings.adminToken}`, ...request.headers };
  const response = await fetch(`http://${settings.client}${target}`, { ...request, headers, signal: AbortSignal.timeout(TIMEOUT_MS) });
  const text = await response.text();
  assert(response.ok, `${target} returned ${response.status}: ${text}`);
  return text;
}

/** @param {string} topic @param {string} key @param {string} body */
const publish = (topic, key, body = "tea") => send(`/v1/topics/${topic}/events`, { method: "POST", headers: { "weft-key": key }, body });

/** Publishes events and has a group park them. @param {string} topic @param {string} group @param {number} count */
async function park(topic, group, count, reason = "no such customer") {
  const base = `/v1/topics/${topic}/groups/${group}`;
  for (let number = 0; number < count; number++) {
    await publish(topic, `customer-${number}`);
    const { events } = JSON.parse(await send(`${base}/next?wait=30s`, { method: "POST" }));
    await send(`${base}/nack`, { method: "POST", body: JSON.stringify({ tokens: [events[0].token], park: true, reason }) });
  }
}

/** Returns the value of a labelled figure, such as "Lag". @param {Page} page @param {string} name */
const fact = (page, name) => page.locator(".facts > div", { has: page.getByText(name, { exact: true }) }).getByRole("definition");

/** @param {Page} page @param {string} name */
const rows = (page, name) => page.getByRole("region", { name }).locator("tbody tr");

/** @param {Page} page @param {string} name */
const press = (page, name) => page.getByRole("button", { name, exact: true }).click();

/** @param {Page} page @param {string} token */
async function signIn(page, token, node = 0) {
  await page.goto(link("/sign-in", node));
  await page.getByLabel("Token").fill(token);
  await press(page, "Sign in");
  await page.getByRole("button", { name: "Sign out" }).waitFor();
}

/** Takes a screenshot at two widths, and checks that the page is accessible and nothing is off screen. @param {Page} page @param {string} name */
async function inspect(page, name) {
  await page.evaluate(axe.source);
  for (const width of [390, 1280]) {
    await page.setViewportSize({ width, height: 800 });
    await page.screenshot({ path: path.join(settings.pictures, `faults ${name} ${width}.png`), fullPage: true });
    const { violations } = await page.evaluate(() => window.axe.run(document, { resultTypes: ["violations"] }));
    assert.deepEqual(violations.map(({ id, nodes }) => `${id}: ${nodes[0].html}`), []);
    const isCut = await page.locator("html, .scroll:has(table)").evaluateAll((boxes) => boxes.some((box) => box.scrollWidth > box.clientWidth));
    assert(!isCut, `content is off screen at ${width} px`);
  }
}

/** Runs each case in a new browser context, signed in as the administrator. @param {Record<string, (page: Page) => Promise<void>>} cases */
async function runCases(cases) {
  const browser = await chromium.launch({ executablePath: settings.chromium, timeout: TIMEOUT_MS });
  for (const [name, run] of Object.entries(cases)) {
    const context = await browser.newContext({ ignoreHTTPSErrors: true });
    context.setDefaultTimeout(TIMEOUT_MS);
    const page = await context.newPage();
    const why = await signIn(page, settings.adminToken).then(() => run(page)).then(() => "", (error) => String(error.stack));
    if (why) await page.screenshot({ path: path.join(settings.pictures, `failed ${name}.png`), fullPage: true });
    console.log(JSON.stringify({ case: name, passed: !why, why }));
    await context.close();
  }
  await browser.close();
}

module.exports = { fact, inspect, link, park, press, publish, rows, runCases, send, settings, signIn, weft };
