// Looks at the console in headless Chromium: node console.js CHROMIUM ADDRESS DOOR FOLDER [BREAK]
//
// ADDRESS: the admin port of a node, host:port. Its cluster has the topic orders, the group billing, the service shop.Cart and
// the schedule wake. DOOR: the client port of a node. FOLDER gets a picture of each page.
// Prints a line {"case", "passed", "why"} for each case.
const assert = require("assert");
const fs = require("fs");
const http = require("http");
const path = require("path");
const axe = require("axe-core");
const { chromium } = require("playwright-core");

const [executablePath, address, door, folder, spoil] = process.argv.slice(2);
const PAGES = {
  cluster: "",
  topics: "/topics?sort=-events",
  topic: "/topics/orders",
  events: "/topics/orders/events",
  event: "/topics/orders/events/0/0",
  groups: "/groups",
  group: "/groups/orders/billing",
  "kafka group": "/groups/kafka?group=warehouse",
  flow: "/flow?within=200ms",
  "flow of a group": "/flow/orders/billing?within=200ms",
  services: "/services",
  service: "/services/shop.Cart",
  tap: "/services/shop.Cart/tap",
  "form of a method": "/services/e2e.Echo/call/e2e.Echo/Unary",
  schedules: "/schedules",
  schedule: "/schedules/wake",
  handlers: "/handlers",
  observers: "/observers",
  map: "/map",
  why: "/why?about=orders/0/0",
};
const VIEWS = [
  { width: 1280, colorScheme: "light" },
  { width: 1280, colorScheme: "dark" },
  { width: 360, colorScheme: "light" },
  { width: 360, colorScheme: "dark" },
];
// What the first page may weigh, how long a change may take to be on a page that is open, and anything else that is waited for.
const BYTES_MAX = 100 << 10;
const LIVE_MS = 60_000;
const TIMEOUT_MS = 180_000;

const link = (at) => `http://${address}/console${at}`;

async function note(name, check) {
  const why = await check().then(() => "", (error) => String(error.message || error));
  console.log(JSON.stringify({ case: name, passed: !why, why }));
}

// A page that notes what the browser complains of.
async function openIn(context) {
  context.setDefaultTimeout(TIMEOUT_MS);
  const page = await context.newPage();
  const complaints = [];
  page.on("console", (message) => message.type() === "error" && complaints.push(message.text()));
  page.on("pageerror", (error) => complaints.push(String(error)));
  return { context, page, complaints };
}

async function open(browser, options) {
  return openIn(await browser.newContext(options));
}

async function load(page, at) {
  const response = await page.goto(link(at));
  assert.equal(response.status(), 200);
  const bytes = (await response.body()).length;
  assert(bytes <= BYTES_MAX, `it has ${bytes} bytes`);
  if (spoil === "label") await page.evaluate(() => document.documentElement.removeAttribute("lang"));
  await page.evaluate(axe.source);
}

// Looks at a page in each view. It is loaded once: a view is a matter of its style sheet alone.
async function look(context, name, at) {
  const { page, complaints } = await openIn(context);
  const loading = load(page, at);
  for (const { width, colorScheme } of VIEWS) {
    await note(`${name}, ${width} wide, ${colorScheme}`, async () => {
      await loading;
      await page.setViewportSize({ width, height: 800 });
      await page.emulateMedia({ colorScheme });
      await page.screenshot({ path: path.join(folder, `${name}-${width}-${colorScheme}.png`), fullPage: true });
      const seen = await page.evaluate(() => [document.documentElement.scrollWidth, document.querySelectorAll("h1").length]);
      assert.deepEqual(seen, [width, 1], "its width and how many headings it has");
      const { violations } = await page.evaluate(() => window.axe.run(document, { resultTypes: ["violations"] }));
      const found = violations.map(({ id, nodes }) => `${id}: ${nodes.map((node) => node.html).slice(0, 3).join(" ")}`);
      assert.equal(found.join("; "), "", "accessibility");
      assert.deepEqual(complaints, [], "the browser complains");
    });
  }
  await page.close();
}

// Looks at the pages that are left, one after another.
async function lookAtAll(context, left) {
  for (let next = left.shift(); next; next = left.shift()) await look(context, ...next);
}

// An event that somebody publishes by the form is on a page that is open already, and its HTML is text.
async function publishes(browser) {
  const { context, page: reader, complaints } = await open(browser);
  await reader.goto(link("/topics/orders"));
  await reader.getByText("live", { exact: true }).waitFor({ timeout: LIVE_MS });
  const data = `<img src=x onerror=alert(1)> ${Date.now()}`;
  if (spoil !== "live") {
    const writer = await context.newPage();
    await writer.goto(link("/topics/orders"));
    await writer.getByLabel("Key").fill("console");
    await writer.getByLabel("Data").fill(data);
    await writer.getByRole("button", { name: "Publish" }).click();
    await writer.getByRole("heading", { name: /^Event \d+\/\d+$/ }).waitFor();
    assert.equal(await writer.locator("pre").innerText(), data);
  }
  await reader.getByText(data).waitFor({ timeout: LIVE_MS });
  assert.deepEqual(complaints, [], "the browser complains");
  await context.close();
}

// The format that is chosen for a list is that of its events, too.
async function converts(browser) {
  const { context, page } = await open(browser, { javaScriptEnabled: false });
  await page.goto(link("/topics/orders/events?partition=0&offset=0"));
  await page.getByLabel("Format").selectOption("XML");
  await page.getByRole("button", { name: "Show" }).click();
  await page.waitForURL(/format=xml/);
  await page.getByRole("link", { name: "0/0", exact: true }).click();
  assert.match(await page.locator("pre").innerText(), /^<data .*<order weft:type="number">/);
  await context.close();
}

// What a group has given up is given out once more, and the group is paused and goes on.
async function settles(browser) {
  const { context, page } = await open(browser);
  await page.goto(link("/groups/orders/billing"));
  await page.getByRole("checkbox").first().check();
  await page.getByRole("button", { name: "Retry selected" }).click();
  await page.getByRole("button", { name: "Retry", exact: true }).click();
  await page.getByText("1 event queued for redelivery.").waitFor();
  await page.getByRole("button", { name: "Pause" }).click();
  await page.getByText("No events are delivered until the group is resumed.").waitFor();
  await page.getByRole("button", { name: "Resume" }).click();
  await page.getByRole("button", { name: "Pause" }).waitFor();
  await context.close();
}

// A method is called by its form, without JavaScript; its answer is there, and what is wrong with a message.
async function calls(browser) {
  const { context, page } = await open(browser, { javaScriptEnabled: false });
  await page.goto(link("/services/e2e.Echo"));
  await page.getByRole("link", { name: "e2e.Echo/Unary" }).click();
  const message = page.getByLabel("Message, as JSON");
  assert("sleepMs" in JSON.parse(await message.inputValue()), "the form has the message's fields");
  await message.fill('{"id": "<b>Ada</b>"}');
  await page.getByRole("button", { name: "Call" }).click();
  await page.getByText("OK", { exact: true }).first().waitFor();
  assert((await page.locator("pre").innerText()).includes("<b>Ada</b>"), "HTML in an answer is text");
  await page.getByLabel("Message, as JSON").fill('{"nobody": 1}');
  await page.getByRole("button", { name: "Call" }).click();
  await page.getByText("INVALID_ARGUMENT").first().waitFor();
  await page.goto(link("/map"));
  await page.getByRole("cell", { name: "console", exact: true }).waitFor();
  await context.close();
}

// Without JavaScript all is readable, and sorting works.
async function plain(browser) {
  const { context, page } = await open(browser, { javaScriptEnabled: false });
  await page.goto(link("/topics"));
  await page.getByRole("link", { name: "events", exact: true }).click();
  assert(page.url().includes("sort=-events"), page.url());
  await page.getByRole("link", { name: "orders", exact: true }).click();
  await page.getByRole("heading", { name: "orders", level: 1 }).waitFor();
  await context.close();
}

// A page of another site sends a form here.
async function foreign(browser) {
  const form = `<form method="post" action="${link("/topics/orders/publish")}"><input name="data" value="x"><button>Send</button></form>`;
  const server = http.createServer((_, response) => response.setHeader("content-type", "text/html").end(form));
  await new Promise((resolve) => server.listen(0, "127.0.0.1", resolve).unref());
  const { context, page } = await open(browser);
  if (spoil === "foreign") await page.goto(link("/topics/orders"));
  else await page.goto(`http://127.0.0.1:${server.address().port}/`);
  if (spoil === "foreign") await page.getByLabel("Data").fill("x");
  const answered = page.waitForResponse((response) => response.request().method() === "POST");
  await page.getByRole("button").last().click();
  assert.equal((await answered).status(), 403);
  await context.close();
  server.close();
}

async function keyboard(browser) {
  const { context, page } = await open(browser);
  await page.goto(link("/topics"));
  await page.keyboard.press("Tab");
  assert.equal(await page.evaluate(() => document.activeElement.textContent), "Skip to the content");
  await page.keyboard.press("/");
  assert.equal(await page.evaluate(() => document.activeElement.name), "q");
  await context.close();
}

// What a function returns that runs in a page of the door's own origin.
async function atDoor(browser, run) {
  // That page is not made for scripts.
  const { context, page } = await open(browser, { bypassCSP: true });
  await page.goto(`http://${door}/v1/topics`);
  const seen = await page.evaluate(run, TIMEOUT_MS);
  await context.close();
  return seen;
}

// The browser's EventSource gets what its fetch publishes, with an id to go on from.
async function observes(browser) {
  const { data, id } = await atDoor(browser, (timeout) => new Promise((resolve, reject) => {
    setTimeout(() => reject(new Error("no event has come")), timeout);
    const events = new EventSource("/v1/topics/payments/events?from=earliest");
    events.onopen = () => fetch("/v1/topics/payments/events", { method: "POST", body: "paid" }).catch(reject);
    events.onmessage = ({ data, lastEventId }) => resolve({ data: JSON.parse(data).data, id: lastEventId });
    events.onerror = () => reject(new Error("the stream has ended"));
  }));
  assert.equal(data, "paid");
  assert.match(id, /\d+:\d+/);
}

// The browser's WebSocket consumes an event, and is told that its ack is committed.
async function consumes(browser) {
  const [delivered, acked] = await atDoor(browser, (timeout) => new Promise((resolve, reject) => {
    setTimeout(() => reject(new Error("nothing is acked")), timeout);
    const [socket, frames] = [new WebSocket(`ws://${location.host}/v1/topics/orders/groups/page/ws?credit=1`), []];
    socket.onmessage = ({ data }) => {
      const frame = JSON.parse(data);
      if (frames.push(frame) === 1) socket.send(JSON.stringify({ type: "ack", tokens: [frame.token] }));
      else if (frame.type !== "event") resolve([frames[0], frame]);
    };
    socket.onclose = ({ code, reason }) => reject(new Error(`it is closed with ${code} ${reason}`));
  }));
  assert.deepEqual([delivered.type, delivered.event.specversion], ["event", "1.0"]);
  assert.deepEqual(acked, { type: "acked", ack: 1, refused: [] });
}

async function main() {
  fs.mkdirSync(folder, { recursive: true });
  const browser = await chromium.launch({ executablePath, timeout: TIMEOUT_MS });
  const [context, left] = [await browser.newContext(), Object.entries(PAGES)];
  // Two at a time: a page that is looked at keeps one processor busy.
  await Promise.all([lookAtAll(context, left), lookAtAll(context, left)]);
  await context.close();
  await note("an event in another format", () => converts(browser));
  await note("an event is published and seen", () => publishes(browser));
  await note("parked events and pauses", () => settles(browser));
  await note("a method is called by its form", () => calls(browser));
  await note("no JavaScript", () => plain(browser));
  await note("a form of another site", () => foreign(browser));
  await note("keyboard", () => keyboard(browser));
  await note("server-sent events in a page", () => observes(browser));
  await note("a WebSocket in a page", () => consumes(browser));
  await browser.close();
}

main();
