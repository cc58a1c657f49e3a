// An action runs once, on what the user saw.
const assert = require("node:assert");
const { fact, inspect, link, park, press, publish, rows, runCases, settings, weft } = require("./harness");

/** @typedef {import("playwright-core").Page} Page */

/** @param {string} topic @param {string} group */
async function createGroup(topic, group) {
  await weft("topic", "create", topic, "--partitions", "1");
  await weft("group", "create", topic, group);
}

/** @param {Page} page */
async function publishesOnce(page) {
  await weft("topic", "create", "clicks", "--partitions", "1");
  await weft("schedule", "create", "wake", "--topic", "clicks", "--every", "24h");
  await page.goto(link("/topics/clicks"));
  await page.getByLabel("Data").fill("tea");
  await page.getByRole("button", { name: "Publish" }).dblclick({ delay: 10 });
  await page.getByRole("heading", { name: "Event 0/0" }).waitFor();

  await page.goto(link("/schedules/wake"));
  const posted = page.waitForRequest((request) => request.method() === "POST");
  await press(page, "Publish now");
  await page.getByRole("heading", { name: "Event 0/1" }).waitFor();
  const request = await posted;
  const again = await page.evaluate(async ([url, body]) => (await fetch(url, { method: "POST", body })).status, [request.url(), request.postData()]);
  assert.equal(again, 409);
  await page.goto(link("/topics/clicks"));
  assert.equal(await fact(page, "Events").innerText(), "2");
}

/** @param {Page} page */
async function callsOnce(page) {
  await weft("service", "register", "e2e.Echo", "--address", settings.echo);
  await page.goto(link("/services/e2e.Echo"));
  await page.getByRole("link", { name: "e2e.Echo/Unary" }).click();
  await press(page, "Call");
  await page.getByText("OK", { exact: true }).waitFor();
  await page.reload();
  await page.getByRole("alert").getByText("already submitted").waitFor();
  assert.equal(await page.getByRole("heading", { name: "Response" }).count(), 0);
}

/** @param {Page} page */
async function rejectsStaleRetry(page) {
  await createGroup("refunds", "payouts");
  await park("refunds", "payouts", 1);
  await page.goto(link("/groups/refunds/payouts"));
  await page.getByLabel("Event 0/0").check();
  await press(page, "Retry selected");
  await page.getByRole("heading", { name: "Retry 1 event of group payouts?" }).waitFor();
  await weft("group", "parked", "drop", "refunds", "payouts", "--all");
  await press(page, "Retry");
  await page.getByRole("alert").getByText("Nothing was changed").waitFor();
  assert.equal(await fact(page, "Awaiting retry").innerText(), "0");
}

/** @param {Page} page */
async function keepsSelection(page) {
  const ticked = () => page.locator("input:checked").evaluateAll((boxes) => boxes.map((box) => box.ariaLabel));
  await createGroup("letters", "post");
  await park("letters", "post", 4);
  await page.goto(link("/groups/letters/post"));
  await page.getByLabel("Event 0/2").check();
  await weft("group", "parked", "drop", "letters", "post", "0/0");
  await page.getByLabel("Event 0/0").waitFor({ state: "detached" });
  assert.deepEqual(await ticked(), ["Event 0/2"]);

  await rows(page, "Parked events").getByRole("link", { name: "0/2" }).click();
  await page.getByRole("heading", { name: "Event 0/2" }).waitFor();
  await weft("group", "parked", "drop", "letters", "post", "0/1");
  await page.goBack();
  await page.getByText("2 parked events.").waitFor();
  assert.deepEqual(await ticked(), ["Event 0/2"]);
}

/** @param {Page} page */
async function asksBeforeSeeking(page) {
  await createGroup("views", "index");
  for (const key of ["a", "b", "c"]) await publish("views", key);
  await page.goto(link("/groups/views/index"));
  await page.getByLabel("Move to").selectOption("now");
  await press(page, "Seek");
  await page.getByText("This replays 0 events and skips 3 events").waitFor();
  await inspect(page, "seek");
  await publish("views", "later");
  await press(page, "Move the group");
  await page.getByText("Moved the group in 1 partition.").waitFor();
  assert.equal(await fact(page, "Lag").innerText(), "1", "an event that was not counted is not skipped");

  await page.getByLabel("Move to").selectOption("earliest");
  await press(page, "Seek");
  await page.getByText("This replays 3 events").waitFor();
  await weft("group", "skip", "views", "index", "0/3");
  await press(page, "Move the group");
  await page.getByRole("alert").getByText("the group has moved").waitFor();
  await press(page, "Move the group");
  await fact(page, "Lag").getByText("4").waitFor();
}

/** @param {Page} page */
async function hidesDeadLetterGroup(page) {
  await page.goto(link("/groups"));
  assert.equal(await rows(page, "Groups").filter({ hasText: "post" }).count(), 1);
  await page.goto(link("/groups/letters.post.parked/post"));
  await page.getByRole("link", { name: "group post of letters" }).waitFor();
  assert.equal(await page.getByRole("main").getByRole("button").count(), 0);
}

runCases({
  "a repeated publish runs once": publishesOnce,
  "a reloaded call runs once": callsOnce,
  "a dropped dead letter is not retried": rejectsStaleRetry,
  "a selection follows its event": keepsSelection,
  "a seek asks first": asksBeforeSeeking,
  "the group that tracks dead letters cannot be moved": hidesDeadLetterGroup,
});
