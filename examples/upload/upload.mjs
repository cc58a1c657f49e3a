// Uploads a file with nothing but `fetch`: in a page, or in Node.js.

const PIECE_BYTES = 4 << 20;
// The last answer comes when this group is through with the file.
const WAIT = "ack=handled&groups=counter";
// After the death of a node the others may need a moment.
const [PAUSE_MS, TRIES_MAX] = [200, 100];

// Sends `file` to the topic `files` through any of `nodes`, and resolves to what the handler says of it.
// `say` is told how far it is.
export async function upload(file, nodes, say) {
  let node = 0;
  async function ask(path, method, headers, body) {
    for (let tries = 0; tries < TRIES_MAX; tries++) {
      const answer = await fetch(nodes[node] + path, { method, headers, body }).catch(() => null);
      // A complete upload gets 504 if the handler has not responded in time.
      if (answer && (answer.status < 500 || answer.headers.get("upload-complete") === "?1")) return answer;
      node = (node + 1) % nodes.length;
      say(`node unavailable, resuming at ${nodes[node]}`);
      await new Promise((resolve) => setTimeout(resolve, PAUSE_MS));
    }
    throw new Error("no node is available");
  }

  const begin = `/v1/topics/files/files?${WAIT}&name=${encodeURIComponent(file.name)}`;
  let answer = await ask(begin, "POST", { "upload-length": file.size });
  const location = answer.headers.get("location");
  // 409 says that the upload is at another place: what the dead node had sent on still counts.
  while ([201, 204, 409].includes(answer.status)) {
    const offset = Number(answer.headers.get("upload-offset"));
    say(`${offset >> 20} of ${file.size >> 20} MiB uploaded`);
    const piece = file.slice(offset, offset + PIECE_BYTES);
    answer = await ask(`${location}?${WAIT}`, "PATCH", { "upload-offset": offset }, piece);
  }
  const said = await answer.json();
  if (!answer.ok) throw new Error(said.detail);
  return said.receipt?.handled?.[0].result ?? "the upload is complete, but the service has not responded yet";
}
