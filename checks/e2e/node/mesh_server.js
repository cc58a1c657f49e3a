// Ordinary HTTP or Thrift servers for the mesh check, one per name.
//
// Usage: node mesh_server.js http|thrift NAME... Prints one port per line, and exits when stdin is closed. A response is the
// server's name and its number of calls. "broken" fails every call at once, "flaky" every other one, and "slow" takes ten seconds.
const { once } = require("node:events");
const http = require("node:http");
const { setTimeout: sleep } = require("node:timers/promises");
const thrift = require("thrift");

const { MessageType, TApplicationException, TApplicationExceptionType, Type } = thrift.Thrift;
const WORK_MS = 2;
const SLOW_MS = 10_000;

/** @param {string} name @returns {() => Promise<string>} */
function createHandler(name) {
  let calls = 0;
  return async () => {
    const call = ++calls;
    if (name === "broken" || (name === "flaky" && call % 2 === 0)) throw new Error("the database is down");
    await sleep(name === "slow" ? SLOW_MS : WORK_MS);
    return `${name} ${call}`;
  };
}

/** @param {() => Promise<string>} handle */
function createHttpServer(handle) {
  return http.createServer({ keepAliveTimeout: 0 }, async (request, response) => {
    request.resume();
    try {
      response.end(await handle());
    } catch (error) {
      response.statusCode = 500;
      response.end(error.message);
    }
  });
}

/** Serves any method as `string method()`, with the binary protocol and framed transport. @param {() => Promise<string>} handle */
function createThriftServer(handle) {
  const respond = async (output, method, id) => {
    try {
      const text = await handle();
      output.writeMessageBegin(method, MessageType.REPLY, id);
      output.writeFieldBegin("success", Type.STRING, 0);
      output.writeString(text);
      output.writeFieldStop();
    } catch (error) {
      output.writeMessageBegin(method, MessageType.EXCEPTION, id);
      new TApplicationException(TApplicationExceptionType.INTERNAL_ERROR, error.message).write(output);
    }
    output.writeMessageEnd();
    output.flush();
  };
  const processor = {
    process(input, output) {
      const { fname, rseqid } = input.readMessageBegin();
      input.skip(Type.STRUCT);
      input.readMessageEnd();
      respond(output, fname, rseqid);
    },
  };
  const options = { protocol: thrift.TBinaryProtocol, transport: thrift.TFramedTransport };
  // A health check may reset its connection.
  return thrift.createMultiplexServer(processor, options).on("error", () => {});
}

async function main() {
  const [protocol, ...names] = process.argv.slice(2);
  const createServer = { http: createHttpServer, thrift: createThriftServer }[protocol];
  for (const name of names) {
    const server = createServer(createHandler(name)).listen(0, "127.0.0.1");
    await once(server, "listening");
    console.log(server.address().port);
  }
  process.stdin.on("end", () => process.exit(0)).resume();
}

main();
