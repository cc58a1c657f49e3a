// An order service on Express. With `weft dev` running, start it with `node server.mjs`.

import console from "node:console";
import { once } from "node:events";
import process from "node:process";

import express from "express";
import { connect, jsonSerializer, serialize, WeftError } from "weft-mesh-sdk";

/** @typedef {{ customer: string, item: string }} Order */

/** @type {(value: any) => value is Order} */
const isOrder = (value) => typeof value?.customer === "string" && typeof value.item === "string";

const orders = jsonSerializer((parsed) => {
    if (!isOrder(parsed)) throw new TypeError("an order needs a customer and an item");
    return parsed;
});

/** @param {Order} order */
function bill({ customer, item }) {
    console.log(`billed ${JSON.stringify(customer)} for ${JSON.stringify(item)}`);
}

// If this fails, the process exits before it listens.
const client = await connect();
await client.topics.create("orders", { ifNotExists: true });
const billing = client.consume("orders", { group: "billing", concurrency: 8 }).runTyped(orders, bill);

const app = express().use(express.json());

app.get("/ready", (_, response) => {
    response.status(client.state === "connected" ? 200 : 503).json({ weft: client.state });
});

app.post("/orders", async ({ body }, response) => {
    if (!isOrder(body)) return response.status(400).json({ error: "an order needs a customer and an item" });
    try {
        const options = { key: body.customer, timeoutMs: 5000 };
        const { partition, offset } = await client.publish("orders", serialize(orders, body), options);
        response.status(202).json({ partition, offset: String(offset) });
    } catch (error) {
        if (!(error instanceof WeftError)) throw error;
        response.status(503).json({ error: error.code });
    }
});

const server = app.listen(Number(process.env.PORT ?? 3000), process.env.HOST ?? "127.0.0.1");
try {
    await once(server, "listening");
    console.log("listening on", JSON.stringify(server.address()));
    // The SDK retries what it can. Any other error of the consumer, such as a deleted topic, ends the process.
    await Promise.race([once(process, "SIGTERM"), once(process, "SIGINT"), billing]);
} finally {
    // Requests finish first, because they publish. Closing the client then finishes the handlers.
    await new Promise((resolve) => server.close(resolve));
    await client.close();
}
