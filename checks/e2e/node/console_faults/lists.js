// A page never presents a part as the whole, and can be read in a narrow window.
const assert = require("node:assert");
const { inspect, link, park, press, publish, rows, runCases, weft } = require("./harness");

/** @typedef {import("playwright-core").Page} Page */

const FRAME = '  File "/srv/billing/workers/invoices.py", line 120, in handle\n    charge(order)\n';
const TRACEBACK = `Traceback (most recent call last):\n${FRAME.repeat(8)}KeyError: 'customer'`;

/** @param {Page} page @param {string} name @param {number} column */
const cells = (page, name, column) => rows(page, name).locator(`td:nth-child(${column})`).allInnerTexts();

/** @param {Page} page */
async function listsAllDeadLetters(page) {
  await weft("topic", "create", "orders", "--partitions", "1");
  await weft("group", "create", "orders", "billing");
  await park("orders", "billing", 150);
  await page.goto(link("/groups/orders/billing"));
  await page.getByText("150 parked events. The oldest 100 are listed.").waitFor();
  await page.getByRole("link", { name: "Next →" }).click();
  await page.getByText("50 more parked events.").waitFor();
  await weft("group", "parked", "drop", "orders", "billing", ...Array.from({ length: 99 }, (_, index) => `0/${index + 1}`));
  await page.getByRole("link", { name: "← First" }).click();
  await page.getByText("51 parked events.").waitFor();
  assert.equal(await rows(page, "Parked events").count(), 51);
}

/** @param {Page} page */
async function readsSharedDeadLetterTopic(page) {
  await weft("topic", "create", "failures", "--partitions", "2");
  for (const topic of ["mails", "texts"]) {
    await weft("topic", "create", topic, "--partitions", "1");
    await weft("group", "create", topic, `send-${topic}`, "--dead-letter-topic", "failures");
  }
  await page.goto(link("/groups/texts/send-texts"));
  await page.getByText("No parked events.").waitFor();
  await park("mails", "send-mails", 220);
  await park("texts", "send-texts", 1, TRACEBACK);
  await page.getByText("1 parked event.").waitFor();
}

/** @param {Page} page */
async function showsWholeError(page) {
  await weft("topic", "truncate", "texts", "--all", "--yes");
  await page.goto(link("/groups/texts/send-texts"));
  await page.locator("summary").getByText("KeyError: 'customer'").click();
  assert.equal(await rows(page, "Parked events").locator("pre").innerText(), TRACEBACK);
  await inspect(page, "dead letter");
  await rows(page, "Parked events").getByRole("link").click();
  await page.locator("pre").getByText("tea").waitFor();
  await inspect(page, "event");
}

/** @param {Page} page */
async function searchesAllPartitions(page) {
  // After the topic has grown, most keys are not in the partition that they hash to.
  const keys = ["ada", "bob", "eve", "ian"];
  await weft("topic", "create", "grown", "--partitions", "1");
  for (const key of keys) await publish("grown", key);
  await weft("topic", "configure", "grown", "--partitions", "8");
  for (const key of keys) {
    await page.goto(link(`/topics/grown/events?key=${key}`));
    assert.match(await page.getByRole("status").innerText(), /^1 match .* The search is complete/);
  }
}

/** @param {Page} page */
async function listsLargeEventsNewestFirst(page) {
  const keys = Array.from({ length: 60 }, (_, index) => `large-${index}`);
  await weft("topic", "create", "large", "--partitions", "2");
  for (const key of keys) await publish("large", key, "日本語".repeat(22_000));
  await page.goto(link("/topics/large/events"));
  await page.getByText("The newest 50 of 60 events").waitFor();
  const listed = await cells(page, "Events", 3);
  await inspect(page, "events");
  await page.getByRole("link", { name: "Older →" }).click();
  await page.getByText("The next 10 of 10 events").waitFor();
  assert.deepEqual([...listed, ...(await cells(page, "Events", 3))], keys.toReversed());

  await page.goto(link("/topics/large/events?since=2020-01-01T00:00"));
  const found = await cells(page, "Events", 3);
  await page.getByRole("link", { name: "Newer →" }).click();
  await page.waitForURL(/from=/);
  assert.deepEqual([...found, ...(await cells(page, "Events", 3))].sort(), keys.toSorted());
}

/** @param {Page} page */
async function cutsTextAsText(page) {
  await page.goto(link("/topics/large/events/0/0"));
  await page.getByRole("heading", { name: "Data (text)" }).waitFor();
  assert.match(await page.locator("pre").innerText(), /^[日本語]+$/);
}

/** @param {Page} page */
async function listsDelayedEventsByDueTime(page) {
  for (const hours of [3, 1, 2]) await weft("publish", "grown", "--key", `in-${hours}`, "--data", `call ${hours}`, "--delay", `${hours}h`);
  await page.goto(link("/topics/grown/delayed"));
  assert.deepEqual(await cells(page, "Delayed events", 6), ["call 1", "call 2", "call 3"]);
  await inspect(page, "delayed");
  await page.getByLabel("Key").fill("in-2");
  await press(page, "Show");
  await page.getByText("1 of 3 delayed events").waitFor();
}

/** @param {Page} page */
async function describesSchedules(page) {
  const at = new Date(Date.now() + 5_000).toISOString();
  await weft("schedule", "create", "soon", "--topic", "grown", "--at", at);
  await weft("schedule", "create", "daily", "--topic", "grown", "--every", "24h");
  await page.goto(link("/schedules"));
  await page.getByRole("row", { name: /daily running every day/ }).waitFor();
  await page.getByRole("row", { name: `soon finished once, at ${at.slice(0, 10)}` }).waitFor();
  await inspect(page, "schedules");
}

runCases({
  "all dead letters are listed": listsAllDeadLetters,
  "a shared dead-letter topic": readsSharedDeadLetterTopic,
  "a dead letter keeps its error and its data": showsWholeError,
  "a search reads all partitions": searchesAllPartitions,
  "large events are listed newest first": listsLargeEventsNewestFirst,
  "cut text stays text": cutsTextAsText,
  "delayed events": listsDelayedEventsByDueTime,
  schedules: describesSchedules,
});
