// Events over HTTP by Node's own fetch and the CloudEvents SDK: node http_client.js FIRST_NODE OTHER_NODE SPOIL
//
// Observes by server-sent events at one node, loses the connection, and goes on at the other. Publishes in both modes of the SDK.
// Prints {"case", "passed", "why"} for each.
const assert = require("assert");
const { CloudEvent, HTTP } = require("cloudevents");

const [first, other, spoil] = process.argv.slice(2);
const path = "/v1/topics/fetched/events";

async function publish(text) {
  const answer = await fetch(`http://${first}${path}`, { method: "POST", body: text });
  assert.strictEqual(answer.status, 200, await answer.text());
}

// Reads until `count` events have come; returns their data and the last id.
async function observe(address, headers, count, opened = () => {}) {
  const leave = new AbortController();
  const signal = AbortSignal.any([leave.signal, AbortSignal.timeout(180_000)]);
  const answer = await fetch(`http://${address}${path}`, {
    headers: { accept: "text/event-stream", ...headers },
    signal,
  });
  assert.strictEqual(answer.status, 200);
  const seen = [];
  let [id, text] = ["", ""];
  const reader = answer.body.pipeThrough(new TextDecoderStream()).getReader();
  while (seen.length < count) {
    const { done, value } = await reader.read();
    assert(!done, "the stream has ended");
    text += value;
    const parts = text.split("\n\n");
    text = parts.pop();
    for (const lines of parts.map((part) => part.split("\n"))) {
      const field = (name) => lines.filter((line) => line.startsWith(`${name}: `)).map((line) => line.slice(name.length + 2));
      id = field("id")[0] ?? id;
      const data = field("data").join("\n");
      if (data) seen.push(JSON.parse(data).data);
      else if (opened) opened = opened();
    }
  }
  leave.abort();
  return [seen, id];
}

async function resumes() {
  const [seen, id] = await observe(first, {}, 1, () => void publish("one"));
  assert.deepStrictEqual(seen, ["one"]);
  await publish("two");
  await publish("three");
  const headers = spoil === "resume" ? {} : { "last-event-id": id };
  if (spoil === "resume") setTimeout(() => publish("four"), 1_000).unref();
  const [rest] = await observe(other, headers, spoil === "resume" ? 1 : 2);
  assert.deepStrictEqual(rest.sort(), ["three", "two"]);
}

// What the SDK writes at one node, it reads at the other.
async function publishes() {
  const sent = [];
  for (const write of [HTTP.binary, HTTP.structured]) {
    const attributes = { type: "order.placed", source: "/node", partitionkey: "customer-7", datacontenttype: "application/json" };
    sent.push(new CloudEvent({ ...attributes, data: { number: sent.length } }));
    const answer = await fetch(`http://${first}/v1/topics/sent/events`, { method: "POST", ...write(sent.at(-1)) });
    assert.strictEqual(answer.status, 200, await answer.text());
  }
  const answer = await fetch(`http://${other}/v1/topics/sent/events?from=earliest&limit=10`);
  const read = HTTP.toEvent({ headers: Object.fromEntries(answer.headers), body: await answer.text() });
  const said = ({ id, source, type, time, partitionkey, data }) => [id, source, type, Date.parse(time), partitionkey, data];
  assert.deepStrictEqual(read.map(said), sent.slice(spoil === "data" ? 1 : 0).map(said));
}

async function main() {
  for (const [name, check] of [["goes on at another node", resumes], ["JavaScript's SDK publishes", publishes]]) {
    const why = await check().then(() => "", (error) => String(error.message));
    console.log(JSON.stringify({ case: name, passed: !why, why }));
  }
  process.exit(0);
}

main();
