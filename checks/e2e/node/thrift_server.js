// Ordinary Thrift servers of npm's `thrift`, one for each way to speak: node thrift_server.js SPOILED PROTOCOL,TRANSPORT...
//
// They know nothing of Weft. SPOILED is true if they are to answer nothing but empty strings.
// Prints a line {"way", "port"} for each, then serves until stdin closes.
const thrift = require("thrift");
const hello = require("./hello");
const { PROTOCOLS, TRANSPORTS } = require("./ways");

const [spoiled, ...ways] = process.argv.slice(2);
const handler = {
  say(id, data) {
    if (data === "refuse") throw new hello.Refusal(7, "asked to refuse");
    return spoiled === "true" ? "" : data;
  },
  note() {},
};

for (const way of ways) {
  const [protocol, transport] = way.split(",");
  const speaks = { protocol: PROTOCOLS[protocol], transport: TRANSPORTS[transport] };
  const server =
    transport === "http"
      ? thrift.createWebServer({ services: { "/": { processor: hello, handler, ...speaks } } })
      : thrift.createServer(hello, handler, speaks);
  // A node finds out how to speak to a server by trying: it is sent what it cannot read.
  server.on("error", () => {});
  server.listen(0, "127.0.0.1", () => console.log(JSON.stringify({ way, port: server.address().port })));
}
process.stdin.on("end", () => process.exit(0)).resume();
