// Ordinary Thrift clients of npm's `thrift`: node thrift_client.js HOST:PORT PROTOCOLS SERVICE...
//
// Calls each service in each way to speak; prints a line {"case", "passed", "why"} for each.
const assert = require("assert");
const thrift = require("thrift");
const hello = require("./hello");
const { PROTOCOLS, TRANSPORTS } = require("./ways");

// A string of 256 KiB goes through links in many pieces.
const LARGE = "tea ".repeat(64 << 10);
const [address, protocols, ...services] = process.argv.slice(2);
const [host, port] = address.split(":");

// A client of a service, and its connection.
function connect(service, protocol, transport) {
  const speaks = { protocol: PROTOCOLS[protocol], transport: TRANSPORTS[transport] };
  if (transport === "http") {
    const connection = thrift.createHttpConnection(host, port, { path: `/${service}`, ...speaks });
    return [thrift.createHttpClient(hello, connection), connection];
  }
  const connection = thrift.createConnection(host, port, speaks);
  return [new thrift.Multiplexer().createClient(service, hello, connection), connection];
}

async function conform(service, protocol, transport) {
  const [client, connection] = connect(service, protocol, transport);
  const broken = new Promise((_, reject) => connection.on("error", reject));
  const say = (data) => Promise.race([client.say("node", data), broken]);
  for (const data of ["", "tea", "Grüße", LARGE]) {
    assert((await say(data)) === data, `${data.length} characters came back as others`);
  }
  const refusal = await say("refuse").catch((exception) => exception);
  assert.deepStrictEqual([refusal.code, refusal.message], [7, "asked to refuse"]);
  client.note("node");
  client.note("node again");
  assert.strictEqual(await say("after"), "after", "a oneway call holds up the next");
  const [nobody, other] = connect("Nobody", protocol, transport);
  const unknown = await nobody.say("node", "tea").catch((exception) => exception);
  assert(unknown.type === 1 && unknown.message.startsWith("UNKNOWN_SERVICE"), `a service that is not there: ${unknown}`);
  for (const open of [connection, other]) if (open.end) open.end();
}

async function main() {
  for (const service of services) {
    for (const protocol of protocols.split(",")) {
      for (const transport of Object.keys(TRANSPORTS)) {
        const line = { case: `node ${protocol} ${transport} to ${service}`, passed: true, why: "" };
        const late = new Promise((_, reject) => setTimeout(reject, 120_000, new Error("no answer for 2 minutes")).unref());
        await Promise.race([conform(service, protocol, transport), late]).catch((error) => {
          [line.passed, line.why] = [false, String(error).slice(0, 300)];
        });
        console.log(JSON.stringify(line));
      }
    }
  }
  process.exit(0);
}

main();
