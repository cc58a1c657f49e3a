// A board that counts goals as they come, as server-sent events from one node: node board.js PORT
const { EventSource } = require("eventsource");

const goals = new EventSource(`http://127.0.0.1:${process.argv[2]}/v1/topics/goals/events?name=board&from=earliest`);
let [count, pause] = [0, null];
goals.onopen = () => console.log("the board is connected");
goals.onmessage = () => {
  count++;
  // Says so when no more come for a moment.
  clearTimeout(pause);
  pause = setTimeout(() => console.log(`the board has counted ${count} goals`), 300);
};
// It connects again by itself, and says which event was its last.
goals.onerror = ({ message }) => console.log(`the board is not connected: ${message ?? "the stream has ended"}`);
// The wait before a reconnect does not keep Node.js running, so this timer does.
setInterval(() => {}, 60_000);
