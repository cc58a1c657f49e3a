// A page whose node is frozen shows the age of its data, and recovers with the node.
const { inspect, link, runCases, settings } = require("./harness");

runCases({
  "a frozen node": async (page) => {
    await page.goto(link(""));
    process.kill(settings.pid, "SIGSTOP");
    try {
      await page.getByRole("alert").getByText(/The data below is \d+ s old/).waitFor();
      await inspect(page, "frozen");
    } finally {
      process.kill(settings.pid, "SIGCONT");
    }
    await page.getByText("live", { exact: true }).waitFor();
    await page.getByRole("alert").waitFor({ state: "hidden" });
  },
});
