// Signing in and out, namespaces, and what the console leaves in statistics and the audit log.
const assert = require("node:assert");
const { inspect, link, park, press, rows, runCases, settings, signIn, weft } = require("./harness");

/** @typedef {import("playwright-core").Page} Page */

/** Creates a token whose only role has these options. @param {string} name @param {string[]} options */
async function createToken(name, ...options) {
  await weft("role", "set", name, ...options);
  return weft("token", "create", name, "--role", name);
}

/** @param {Page} page */
async function signsInWithOidc(page) {
  await weft("role", "set", "shop", "--allow", "read", "--in", "shop");
  await weft("grant", "add", "shop", "group:jwt:Domain Readers");
  await weft("topic", "create", "carts", "--namespace", "shop");
  await signIn(page, settings.oidcToken);
  await page.getByText("jwt:dana").waitFor();
  await page.getByText("Namespace shop").click();
  assert.deepEqual(await page.getByRole("list", { name: "Namespaces" }).getByRole("link").allInnerTexts(), ["shop"]);
  await inspect(page, "namespaces");
  await page.goto(link("/topics"));
  await page.getByRole("link", { name: "carts" }).waitFor();

  await signIn(page, settings.adminToken, 1);
  const cookies = (await page.context().cookies()).map(({ secure, httpOnly, sameSite }) => [secure, httpOnly, sameSite]);
  assert.deepEqual(cookies, Array(2).fill([true, true, "Strict"]), "each port has its own cookie");
  await page.goto(link(""));
  await page.getByText("jwt:dana").waitFor();
}

/** @param {Page} page */
async function offersNamespaces(page) {
  await page.goto(link("/topics?namespace=shpo"));
  await page.getByText("Namespace shpo has no topics or services").waitFor();
  await page.locator("summary").getByText("shpo").click();
  await page.getByRole("link", { name: "shop", exact: true }).click();
  await page.getByRole("link", { name: "carts" }).waitFor();
}

/** @param {Page} page */
async function signsOutEverywhere(page) {
  const other = await page.context().newPage();
  await other.goto(link("/topics"));
  await weft("topic", "create", "seen-live");
  await other.getByRole("link", { name: "seen-live" }).waitFor();
  await press(page, "Sign out");
  await page.getByRole("heading", { name: "Sign in" }).waitFor();
  // The node closes a connection after a minute, which would end the updates too.
  await other.getByRole("heading", { name: "Sign in" }).waitFor({ timeout: 30_000 });
}

/** @param {Page} page */
async function offersNoActions(page) {
  await weft("topic", "create", "reports", "--partitions", "1");
  await weft("group", "create", "reports", "print");
  await park("reports", "print", 1);
  await signIn(page, await createToken("viewer", "--allow", "read"));
  await page.goto(link("/groups/reports/print"));
  await rows(page, "Parked events").waitFor();
  for (const target of ["/groups/reports/print", "/topics/reports", "/schedules/wake", "/services/e2e.Echo"]) {
    assert.equal((await page.goto(link(target))).status(), 200);
    assert.equal(await page.locator("main form[method=post], main input, main a[href$='/tap']").count(), 0, target);
  }
}

/** @param {Page} page */
async function auditsOnlyActions(page) {
  await weft("service", "register", "unused.Api", "--address", settings.echo);
  const token = await createToken("clerk", "--allow", "publish", "--topic", "reports");
  const pages = ["", "/topics/reports", "/groups", "/groups/reports/print", "/services/unused.Api", "/map", "/why?about=node+n1"];
  for (const viewer of [settings.adminToken, token]) {
    await signIn(page, viewer);
    for (const target of pages) await page.goto(link(target));
  }

  await page.goto(link("/topics/reports"));
  await page.getByLabel("Data").fill("allowed");
  await press(page, "Publish");
  await page.waitForURL(/events/);
  await page.goto(link("/topics/reports"));
  await weft("role", "set", "clerk", "--allow", "publish", "--topic", "others");
  const denied = await page.evaluate(async (url) => (await fetch(url, { method: "POST", body: "data=x" })).status, link("/topics/reports/publish"));
  assert.equal(denied, 403);

  await signIn(page, settings.adminToken);
  await page.goto(link("/topics/weft.audit"));
  await page.getByText(/"who":"clerk".*"what":"publish".*PERMISSION/).waitFor();
  const records = (await weft("subscribe", "weft.audit", "--from", "earliest", "--until-end", "--raw")).split("\n").map((line) => JSON.parse(line));
  // While the cluster starts, the harness can present the administrator's token before the registry has it.
  const sinceStart = records.slice(records.findIndex(({ who }) => who === "admin"));
  const ofViewers = sinceStart.filter(({ who }) => ["clerk", "viewer", "jwt:dana", "anonymous"].includes(who));
  assert.deepEqual(ofViewers.map(({ what, outcome }) => `${what} ${outcome}`), ["publish done", "publish PERMISSION_DENIED"]);
  await page.goto(link("/map"));
  assert.doesNotMatch(await page.getByRole("region", { name: "Callers" }).innerText(), /unused\.Api/);
}

runCases({
  "an OIDC token over TLS": signsInWithOidc,
  namespaces: offersNamespaces,
  "signing out ends other windows": signsOutEverywhere,
  "a reader sees no actions": offersNoActions,
  "only actions are audited": auditsOnlyActions,
});
