import assert from "node:assert/strict";
import { test } from "node:test";

import * as api from "@opentelemetry/api";
import type { OpenTelemetryApi } from "weft-mesh-sdk";
import { WeftEvent } from "weft-mesh-sdk";
import * as pb from "weft-mesh-sdk/proto";

import { decodeEvent, encodeEvent } from "#internal/wire/events";

import { acceptSubscriber, FakeNode } from "./fake-node.js";

test("the propagator's fields are added unless the event has them or they exceed the limits", () => {
    const fields = { baggage: "tenant=acme", traceparent: "active", tracestate: "a=1" };
    const tracing: OpenTelemetryApi = {
        ...api,
        propagation: { inject: (_, carrier) => Object.assign(carrier, fields), extract: () => undefined },
    };
    const sent = (headers: Record<string, string>) =>
        decodeEvent(encodeEvent("", { headers }, 0, tracing), new WeftEvent()).headers;
    assert.deepEqual(sent({}), fields);
    assert.deepEqual(sent({ traceparent: "own" }), { traceparent: "own", baggage: "tenant=acme" });
    assert.deepEqual(Object.keys(sent({ a: "x".repeat(16_384 - 40) })), ["a", "traceparent", "tracestate"]);
});

test("the client records its metrics with the global meter provider", async (context) => {
    const recorded = new Set<string>();
    const instrument = (name: string) => ({
        add: (value: number, attributes: object) => recorded.add([name, value, ...Object.values(attributes)].join(" ")),
        record: (_: number, attributes: object) => recorded.add([name, ...Object.values(attributes)].join(" ")),
    });
    const meter = { createCounter: instrument, createUpDownCounter: instrument, createHistogram: instrument };
    api.metrics.setGlobalMeterProvider({ getMeter: () => meter as unknown as api.Meter });
    context.after(() => api.metrics.disable());
    const node = await FakeNode.start(context);
    const client = await node.connect(context, { openTelemetry: api });

    const receipts = Promise.allSettled(["a", "b", "x".repeat(100)].map((data) => client.publish("orders", data)));
    const call = await node.accept(pb.Events.method.publishStream);
    await call.read();
    call.write({ opened: { topic: { id: 7, partitions: 1, eventBytesMax: 50 } } });
    await call.read();
    call.write({ answers: [{ requestId: 1n, result: { case: "receipt", value: { offset: 0n } } }] });
    await receipts;

    void client.consume("orders", { group: "billing" }, () => Promise.reject(new RangeError()));
    const stream = await acceptSubscriber(node);
    stream.deliver(["a"]);
    await stream.read();
    await client.close();
    assert.deepEqual(
        [...recorded],
        [
            "weft.client.connections 1 weft",
            "messaging.client.sent.messages 1 weft orders TOO_LARGE",
            "messaging.client.sent.messages 2 weft orders",
            "messaging.client.operation.duration weft orders send",
            "messaging.client.consumed.messages 1 weft orders billing",
            "messaging.process.duration weft orders billing RangeError",
            "weft.client.connections -1 weft",
        ],
    );
});
