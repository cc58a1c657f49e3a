// The console while the third node is down.
const { fact, inspect, link, press, runCases } = require("./harness");

runCases({
  "a node is down": async (page) => {
    await page.goto(link(""));
    await page.getByRole("row", { name: /^n3 down .*– – 0 / }).waitFor();
    await fact(page, "Shards").getByText(/^(\d+) of \1 owned$/).waitFor();
    await inspect(page, "node down");
    await page.goto(link("/why"));
    await page.getByLabel("Subject").fill("node n3");
    await press(page, "Explain");
    await page.getByText("n3 is down", { exact: true }).waitFor();
    await page.goto(link("/groups/orders/billing"));
    await page.getByText("51 parked events.").waitFor();
  },
});
