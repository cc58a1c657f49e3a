// The pages agree with each other while only the first node runs.
const assert = require("node:assert");
const { fact, inspect, link, rows, runCases } = require("./harness");

runCases({
  "no majority": async (page) => {
    await page.goto(link(""));
    await fact(page, "Nodes").getByText("1 of 3 alive").waitFor();
    await fact(page, "Registry leader").getByText("none").waitFor();
    const owned = await rows(page, "Nodes").locator("[data-label='shards owned']").allInnerTexts();
    assert.deepEqual(owned.map(Number), [0, 0, 0]);
    await inspect(page, "no majority");
    for (const [target, text] of [
      ["/why?about=registry", "led by nobody"],
      ["/why?about=shard+3", "shard 3 has no owner"],
      ["/why?about=node+n2", "shards owned: 0"],
      ["/topics/orders", "cannot reach a majority"],
    ]) {
      await page.goto(link(target));
      await page.getByText(text).waitFor();
    }
    assert.equal(await rows(page, "Partitions").locator("[data-label=owner]").innerText(), "none");
  },
});
