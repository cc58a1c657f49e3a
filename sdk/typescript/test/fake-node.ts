// A gRPC server on loopback whose responses each test scripts.

import assert from "node:assert/strict";
import { EventEmitter, on, once } from "node:events";
import type { TestContext } from "node:test";
import { promisify } from "node:util";

import { create, type DescMessage, type DescMethod, fromBinary, toBinary } from "@bufbuild/protobuf";
import type { MessageInitShape, MessageShape } from "@bufbuild/protobuf";
import * as grpc from "@grpc/grpc-js";
import { type Client, connect, type ConnectOptions, type Delivery } from "weft-mesh-sdk";
import * as pb from "weft-mesh-sdk/proto";

import { encodeEvent } from "#internal/wire/events";

type Method<Input, Output> = DescMethod & { input: Input; output: Output };

/** Whether a frame is one empty length-delimited field, unlike a number that is 0. */
const isEmptyMessage = (field: Buffer) => field.length === 2 && (field[0]! & 7) === 2 && field[1] === 0;

export const silentLogger = { warn() {} };

/** The server side of one call. */
export class ScriptedCall<Input extends DescMessage, Output extends DescMessage> {
    readonly halfClosed: Promise<unknown>;
    private readonly requests: AsyncIterator<Buffer[]>;

    constructor(
        private readonly method: Method<Input, Output>,
        readonly stream: grpc.ServerDuplexStream<Buffer, Uint8Array>,
    ) {
        const received = new EventEmitter();
        this.requests = on(received, "message") as AsyncIterator<Buffer[]>;
        this.halfClosed = once(received, "end");
        stream.on("data", (message: Buffer) => {
            // A keep-alive is a frame without content. An empty response serves as the heartbeat.
            const isKeepAlive = method.methodKind === "bidi_streaming" && isEmptyMessage(message);
            if (!isKeepAlive) received.emit("message", message);
            else if (stream.writable) stream.write(new Uint8Array());
        });
        stream.on("end", () => received.emit("end"));
    }

    async read(): Promise<MessageShape<Input>> {
        return fromBinary<Input>(this.method.input, (await this.requests.next()).value[0]);
    }

    write(response: MessageInitShape<Output>): void {
        this.stream.write(toBinary<Output>(this.method.output, create<Output>(this.method.output, response)));
    }

    respond(response: MessageInitShape<Output>): void {
        this.write(response);
        this.stream.end();
    }

    fail(code: string, retry: string): void {
        const metadata = new grpc.Metadata();
        metadata.set("weft-code", code);
        metadata.set("weft-retry", retry);
        this.stream.emit("error", { code: grpc.status.UNKNOWN, details: `scripted ${code}`, metadata });
    }
}

export class FakeNode {
    address = "";
    featureLevel = 6;
    isSilent = false;
    /** Rejects member watches with this token. */
    revokedToken: string | undefined;
    memberAddresses: string[] = [];
    memberWatch: ScriptedCall<DescMessage, DescMessage> | undefined;
    readonly server = new grpc.Server();
    private readonly calls = new Map<DescMethod, AsyncIterator<unknown[]>>();
    private producers = 0n;

    static async start(context: TestContext): Promise<FakeNode> {
        const node = new FakeNode();
        node.handle(pb.Cluster.method.watchMembers, (call) => {
            const members = node.memberAddresses.map((clientAddress) => ({ clientAddress }));
            node.memberWatch = call;
            const token = String(call.stream.metadata.get("weft-token"));
            if (token === node.revokedToken) return call.fail("UNAUTHENTICATED", "NEVER");
            call.write({ members });
            const timer = setInterval(() => node.isSilent || call.write({ heartbeat: true }), 100).unref();
            call.stream.on("close", () => clearInterval(timer));
        });
        node.handle(pb.Cluster.method.getVersion, (call) =>
            call.respond({ version: "0.6.0", featureLevel: node.featureLevel }),
        );
        node.handle(pb.Events.method.openProducer, (call) => call.respond({ producerId: ++node.producers }));
        const { publishStream, subscribe } = pb.Events.method;
        const { registerInstance, renewInstance, deregisterInstance } = pb.Services.method;
        const others = [pb.Topics.method.createTopic, pb.Topics.method.describeTopic, pb.Ownership.method.watchSlots];
        for (const method of [
            publishStream,
            subscribe,
            registerInstance,
            renewInstance,
            deregisterInstance,
            ...others,
        ]) {
            const arrivals = new EventEmitter();
            node.calls.set(method, on(arrivals, "call"));
            node.handle<DescMessage, DescMessage>(method, (call) => arrivals.emit("call", call));
        }
        const bind = promisify(node.server.bindAsync.bind(node.server));
        node.address = `127.0.0.1:${await bind("127.0.0.1:0", grpc.ServerCredentials.createInsecure())}`;
        context.after(() => node.server.forceShutdown());
        return node;
    }

    /** Waits for the next call of a method. */
    async accept<Input extends DescMessage, Output extends DescMessage>(
        method: Method<Input, Output>,
    ): Promise<ScriptedCall<Input, Output>> {
        return (await this.calls.get(method)?.next())?.value[0];
    }

    async connect(context: TestContext, options: ConnectOptions = {}): Promise<Client> {
        const client = await connect({ servers: this.address, timeoutMs: 60_000, logger: silentLogger, ...options });
        context.after(() => client.close({ timeoutMs: 0 }));
        return client;
    }

    private handle<Input extends DescMessage, Output extends DescMessage>(
        method: Method<Input, Output>,
        handler: (call: ScriptedCall<Input, Output>) => void,
    ): void {
        const accept = (stream: grpc.ServerDuplexStream<Buffer, Uint8Array>) =>
            handler(new ScriptedCall(method, stream));
        const path = `/${method.parent.typeName}/${method.name}`;
        this.server.register(
            path,
            accept,
            (bytes: Uint8Array) => Buffer.from(bytes),
            (bytes) => bytes,
            "bidi",
        );
    }
}

/** Opens the next subscription of a consumer or an observer. Its `window` frames are skipped without `showsWindows`. */
export async function acceptSubscriber(
    node: FakeNode,
    offsets: Record<number, bigint> = {},
    { showsWindows, ...opened }: Record<string, unknown> = {},
) {
    const call = await node.accept(pb.Events.method.subscribe);
    const { frame } = await call.read();
    assert.ok(frame.case === "open");
    const value = { topic: { id: 7 }, ackDeadlineMs: 3_600_000, offsets, ...opened };
    call.write({ frame: { case: "opened", value } });
    void call.halfClosed.then(() => call.stream.end());
    /** Delivers events with these keys at consecutive offsets. */
    const deliver = (keys: string[], { first = 0, epoch = 1n, dispatch = 1, attempt = 1 } = {}) => {
        const deliveries = keys.map((key, index) => {
            return { offset: BigInt(first + index), epoch, dispatch, attempt, event: encodeEvent("", { key }, 0) };
        });
        call.write({ frame: { case: "deliveries", value: { deliveries } } });
    };
    const readFrame = async (): Promise<pb.SubscribeRequest["frame"]> => {
        const { frame } = await call.read();
        return frame.case === "window" && !showsWindows ? readFrame() : frame;
    };
    /** Reads a frame, confirms it if it is an ack, and describes it as `KIND FIRST-LAST@EPOCH.DISPATCH ...`. */
    const read = async (confirms = true) => {
        const frame = await readFrame();
        if (frame.case === "window") return `window ${frame.value}`;
        assert.ok(frame.case === "ack" || frame.case === "nack" || frame.case === "extend");
        if (frame.case === "ack" && confirms)
            call.write({ frame: { case: "ack", value: { requestId: frame.value.requestId } } });
        const kind =
            frame.case !== "nack" ? frame.case : frame.value.release ? "release" : `nack(${frame.value.reason})`;
        return [kind, ...frame.value.ranges.map((r) => `${r.first}-${r.last}@${r.epoch}.${r.dispatch}`)].join(" ");
    };
    return { call, open: frame.value, deliver, read, readFrame };
}

/** A handler that reports each delivery, and returns when the test finishes it. */
export function controlledHandler() {
    const starts = new EventEmitter();
    const started = on(starts, "start");
    const handler = (delivery: Delivery) => new Promise((finish) => starts.emit("start", { delivery, finish }));
    const next = async () => {
        const { done, value } = await started.next();
        assert.ok(!done);
        return value[0] as { delivery: Delivery; finish: () => void };
    };
    return { handler, next };
}
