// Client metrics, named as in OpenTelemetry's conventions for messaging.

import { WeftError } from "./errors.js";
import type { OpenTelemetryApi } from "./tracing.js";

const DURATION_BOUNDS_S = [0.005, 0.01, 0.025, 0.05, 0.075, 0.1, 0.25, 0.5, 0.75, 1, 2.5, 5, 7.5, 10];
const SYSTEM = { "messaging.system": "weft" };

type Attributes = Record<string, string>;

interface Counter {
    add(value: number, attributes: Attributes): void;
}

interface Histogram {
    record(value: number, attributes: Attributes): void;
}

/** The parts of OpenTelemetry's `Meter` that the client uses. */
export interface Meter {
    createCounter(name: string, options: object): Counter;
    createUpDownCounter(name: string, options: object): Counter;
    createHistogram(name: string, options: object): Histogram;
}

export class ClientMetrics {
    private readonly sentEvents: Counter;
    private readonly sendDuration: Histogram;
    private readonly consumedEvents: Counter;
    private readonly processDuration: Histogram;
    private readonly connections: Counter;
    private readonly reconnections: Counter;

    static create(api: OpenTelemetryApi | undefined): ClientMetrics | undefined {
        return api?.metrics && new ClientMetrics(api.metrics.getMeter("weft"));
    }

    private constructor(meter: Meter) {
        const events = (name: string, description: string) =>
            meter.createCounter(name, { unit: "{message}", description });
        const advice = { explicitBucketBoundaries: DURATION_BOUNDS_S };
        const seconds = (name: string, description: string) =>
            meter.createHistogram(name, { unit: "s", description, advice });
        this.sentEvents = events("messaging.client.sent.messages", "Events whose publish has completed or failed");
        this.sendDuration = seconds("messaging.client.operation.duration", "Time from sending a batch to its result");
        this.consumedEvents = events("messaging.client.consumed.messages", "Events passed to the application");
        this.processDuration = seconds("messaging.process.duration", "Duration of handler calls");
        this.connections = meter.createUpDownCounter("weft.client.connections", {
            unit: "{connection}",
            description: "Clients that are connected to a node",
        });
        this.reconnections = meter.createCounter("weft.client.reconnections", {
            unit: "{connection}",
            description: "Connections that replaced a lost one",
        });
    }

    onSent(topic: string, count: number, error?: WeftError): void {
        this.sentEvents.add(count, attributesOf(topic, undefined, error?.code));
    }

    onBatchEnded(topic: string, sentAt: number, error?: WeftError): void {
        const attributes = { ...attributesOf(topic, undefined, error?.code), "messaging.operation.name": "send" };
        this.sendDuration.record((performance.now() - sentAt) / 1000, attributes);
    }

    onConsumed(topic: string, group?: string): void {
        this.consumedEvents.add(1, attributesOf(topic, group));
    }

    onProcessed(topic: string, group: string, startedAt: number, errorType: string | undefined): void {
        this.processDuration.record((performance.now() - startedAt) / 1000, attributesOf(topic, group, errorType));
    }

    onConnected(isReconnection: boolean): void {
        this.connections.add(1, SYSTEM);
        if (isReconnection) this.reconnections.add(1, SYSTEM);
    }

    onDisconnected(): void {
        this.connections.add(-1, SYSTEM);
    }
}

/** The `error.type` of what a handler has thrown. */
export function errorTypeOf(thrown: unknown): string {
    if (thrown instanceof WeftError) return thrown.code;
    return thrown instanceof Error ? thrown.constructor.name : "_OTHER";
}

function attributesOf(topic: string, group?: string, errorType?: string): Attributes {
    const attributes: Attributes = { ...SYSTEM, "messaging.destination.name": topic };
    if (group) attributes["messaging.consumer.group.name"] = group;
    if (errorType) attributes["error.type"] = errorType;
    return attributes;
}
