// A stock server of npm's `thrift`. It has no `error` listener, so a message that it cannot parse ends the process.
//
// Usage: node thrift_stock_server.js PROTOCOL TRANSPORT [MULTIPLEXED_NAME]. Prints its port, then serves until stdin closes.
const thrift = require("thrift");
const hello = require("./hello");
const { PROTOCOLS, TRANSPORTS } = require("./ways");

const [protocol, transport, name] = process.argv.slice(2);
let processor = new hello.Processor({ say: (id, data) => data, note() {} });
if (name) {
  const multiplexed = new thrift.MultiplexedProcessor();
  multiplexed.registerProcessor(name, processor);
  processor = multiplexed;
}
const server = thrift.createMultiplexServer(processor, { protocol: PROTOCOLS[protocol], transport: TRANSPORTS[transport] });
server.listen(0, "127.0.0.1", () => console.log(server.address().port));
process.stdin.on("end", () => process.exit(0)).resume();
