// Measures publishing and consuming with this SDK, with the NATS JetStream client, or with BullMQ.
// Usage: main.js weft|nats|bullmq ADDRESS EVENTS

import { AckPolicy, jetstream, jetstreamManager } from "@nats-io/jetstream";
import { connect as connectNats } from "@nats-io/transport-node";
import { Queue, Worker } from "bullmq";
import { connect } from "weft-mesh-sdk";

const NAME = "bench";
const DATA = Buffer.alloc(128, "x");
const KEYS = Array.from({ length: 1000 }, (_, index) => `key-${index}`);
/** All clients get the same limits for unacknowledged publishes and for prefetched deliveries. */
const PUBLISH_WINDOW = 4096;
const PREFETCH = 1000;

interface Subject {
    publish(index: number): Promise<unknown>;
    /** Consumes and acks `events` events, and waits until the server has the acks. */
    consume(events: number): Promise<void>;
    close(): Promise<void>;
}

async function weft(address: string): Promise<Subject> {
    const client = await connect(address);
    const producer = await client.producer(NAME);
    return {
        publish: (index) => producer.publish(DATA, { key: KEYS[index % KEYS.length] }),
        async consume(events) {
            let remaining = events;
            for await (const delivery of client.consume(NAME, { group: NAME, prefetch: PREFETCH })) {
                delivery.ack();
                if (--remaining === 0) break;
            }
        },
        close: () => client.close(),
    };
}

async function nats(address: string): Promise<Subject> {
    // Without this option, the client captures a stack trace for every publish.
    const connection = await connectNats({ servers: address, noAsyncTraces: true });
    const stream = jetstream(connection, { timeout: 120_000 });
    const manager = await jetstreamManager(connection);
    return {
        publish: () => stream.publish(NAME, DATA),
        async consume(events) {
            let remaining = events;
            await manager.consumers.add(NAME, { durable_name: NAME, ack_policy: AckPolicy.Explicit });
            const consumer = await stream.consumers.get(NAME, NAME);
            for await (const message of await consumer.consume({ max_messages: PREFETCH })) {
                if (--remaining > 0) {
                    message.ack();
                } else {
                    await message.ackAck({ timeout: 120_000 });
                    break;
                }
            }
        },
        close: () => connection.close(),
    };
}

function bullmq(address: string): Subject {
    const { hostname, port } = new URL(`redis://${address}`);
    const connection = { host: hostname, port: Number(port) };
    const queue = new Queue(NAME, { connection });
    return {
        publish: () => queue.add(NAME, DATA.toString(), { removeOnComplete: true }),
        async consume(events) {
            let remaining = events;
            const worker = new Worker(NAME, () => Promise.resolve(), { connection, concurrency: PREFETCH });
            await new Promise<void>((resolve) => {
                worker.on("completed", () => {
                    if (--remaining === 0) resolve();
                });
            });
            await worker.close();
        },
        close: () => queue.close(),
    };
}

async function perSecond(events: number, run: () => Promise<unknown>): Promise<number> {
    const start = performance.now();
    await run();
    return Math.round((events * 1000) / (performance.now() - start));
}

async function main([system, address, count]: string[]): Promise<void> {
    const events = Number(count);
    if ((system !== "weft" && system !== "nats" && system !== "bullmq") || !address || !(events > 0)) {
        throw new Error("usage: main.js weft|nats|bullmq ADDRESS EVENTS");
    }
    const subject = await { weft, nats, bullmq }[system](address);
    let published = 0;
    const publishInTurn = async () => {
        while (published < events) await subject.publish(published++);
    };
    const publishRate = await perSecond(events, () =>
        Promise.all(Array.from({ length: PUBLISH_WINDOW }, publishInTurn)),
    );
    const consumeRate = await perSecond(events, () => subject.consume(events));
    await subject.close();
    console.log(JSON.stringify({ publish_per_s: publishRate, consume_per_s: consumeRate }));
}

void main(process.argv.slice(2));
