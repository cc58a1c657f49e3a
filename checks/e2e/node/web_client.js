// Node's own HTTP/2 client through a node to an HTTP/1.1 server: node web_client.js ADDRESS
// Prints a line {"case", "passed", "why"}.

const http2 = require("http2");

const session = http2.connect(`http://${process.argv[2]}`);
// Its streams say the same.
session.on("error", () => {});

// Each part is sent once the one before it has come back.
function chat(parts) {
  return new Promise((resolve, reject) => {
    const stream = session.request({ ":method": "POST", ":path": "/chat", ":authority": "shop.example" });
    const heard = [];
    stream.on("response", (headers) => headers[":status"] === 200 || reject(new Error(`status ${headers[":status"]}`)));
    stream.on("data", (data) => {
      heard.push(data.toString());
      heard.length < parts.length ? stream.write(parts[heard.length]) : stream.end();
    });
    stream.on("end", () => resolve(heard));
    stream.on("error", reject);
    stream.write(parts[0]);
  });
}

async function main() {
  const parts = Array.from({ length: 20 }, (_, number) => `part ${number}`);
  let why = "";
  try {
    const heard = await chat(parts);
    if (heard.join() !== parts.join()) why = `heard ${heard}`;
  } catch (error) {
    why = String(error);
  }
  console.log(JSON.stringify({ case: "streams_over_http2", passed: !why, why }));
  session.close();
}

main();
