import type { DescMessage, DescMethodUnary, MessageInitShape, MessageShape } from "@bufbuild/protobuf";
import type { ChannelInterface } from "@grpc/grpc-js";

import { GroupAdmin, TopicAdmin } from "./admin.js";
import { abortable } from "./async.js";
import { Connection } from "./connection/connection.js";
import { type ConnectionState, type ConnectOptions, resolveOptions } from "./connection/options.js";
import { type CallOptions, type RpcOptions, unary } from "./connection/requests.js";
import { type ConsumeOptions, Consumer } from "./consumer/consumer.js";
import { checkHandler, type Handler } from "./consumer/handlers.js";
import { type WaitOptions, withDeadline } from "./deadline.js";
import {
    callTicket,
    cancelDelayed,
    type CancelDelayedOptions,
    listDelayed,
    type ListDelayedOptions,
} from "./delayed.js";
import { checkName, checkOptions, closedError, toWeftError, WeftError } from "./errors.js";
import type { EventOptions, WeftEvent } from "./event.js";
import type { ListDelayedEventsResponse, Ticket } from "./generated/weft/v1/schedules_pb.js";
import { KeyValueStore } from "./key-value.js";
import { type Closeable, type CloseOptions, closeTimeoutMs } from "./lifecycle.js";
import { type ObserveOptions, Observer } from "./observer.js";
import { Producer } from "./producer/producer.js";
import { SessionPool } from "./producer/session-pool.js";
import type { AckOptions, ProducerOptions, PublishOptions, Receipt } from "./producer/types.js";
import { type RequestOptions, sendReply, sendRequest } from "./request-reply.js";
import type { Payload } from "./serializer.js";
import { CallQueue } from "./services/calls.js";
import { FailoverChannel } from "./services/channel.js";
import { type RegisterOptions, Registration } from "./services/registration.js";

/**
 * Connects to the first node that responds. Rejects with `UNREACHABLE` if none does within the timeout, and with
 * `FEATURE_LEVEL` if the cluster runs below feature level 6.
 *
 * @example
 * const client = await connect("10.0.0.1:7400,10.0.0.2:7400");
 * await client.publish("orders", "one espresso", { key: "customer-7" });
 * await client.close();
 */
export async function connect(options: ConnectOptions | string | string[] = {}): Promise<Client> {
    const isServers = typeof options === "string" || Array.isArray(options);
    const settings = resolveOptions(isServers ? { servers: options } : options);
    const connection = new Connection(settings);
    try {
        await connection.acquire(undefined, settings.timeoutMs);
    } catch (error) {
        connection.close();
        throw error;
    }
    return new Client(connection);
}

/** A connection to a cluster, created by {@link connect}. It keeps the process running until it is closed. */
export class Client {
    /** Creates, describes, extends, truncates and deletes topics. */
    readonly topics: TopicAdmin;
    /** Creates, describes and deletes consumer groups. */
    readonly groups: GroupAdmin;
    /** Submits, reads and cancels queued calls. */
    readonly calls: CallQueue;

    /** Consumers, observers and registrations. They are closed before the producers, which handlers may still use. */
    private readonly resources = new Set<Closeable>();
    private readonly producers = new Set<Producer>();
    private readonly sharedProducers = new Map<string, Producer>();
    private readonly sessions: SessionPool;
    private closing: Promise<void> | undefined;
    private acceptsEvents = true;

    /** @internal */
    constructor(private readonly connection: Connection) {
        this.sessions = new SessionPool(connection);
        this.topics = new TopicAdmin(connection);
        this.groups = new GroupAdmin(connection);
        this.calls = new CallQueue(connection);
    }

    /** The configured namespace, or `default`. Through an agent, a client without one uses the agent's. */
    get namespace(): string {
        return this.connection.settings.namespace || "default";
    }

    /** Whether the client has a live node, for readiness probes. See also the option `onStateChange`. */
    get state(): ConnectionState {
        return this.connection.state ?? "closed";
    }

    /** Publishes an event through a shared producer. See {@link Producer.publish}. */
    publish(topic: string, data: Payload, options: PublishOptions & AckOptions = {}): Promise<Receipt> {
        try {
            checkOptions(options);
            this.connection.warnOfUnknown("publish", options);
            return this.sharedProducer(topic, options).submit(data, options);
        } catch (error) {
            return Promise.reject(toWeftError(error));
        }
    }

    /** Waits until the earlier calls of `publish` have their results. Their promises report failures. */
    async flush(options: WaitOptions = {}): Promise<void> {
        this.connection.warnOfUnknown("call", options);
        const flushed = () => Promise.all([...this.sharedProducers.values()].map((producer) => producer.flush()));
        await withDeadline("flushing", options, flushed);
    }

    /**
     * Returns the state of a delayed event, given the `partition` and `ticket` of its receipt. Rejects with `NOT_FOUND`
     * if the ticket does not exist, or is not among the last 10,000 of its shard that have ended.
     */
    describeTicket(
        topic: string,
        partition: number,
        ticket: bigint | undefined,
        options?: CallOptions,
    ): Promise<Ticket> {
        return callTicket(this.connection, "describeTicket", { topic, partition, ticket }, options);
    }

    /**
     * Cancels a delayed event, unless it has been delivered. The result's `state` reports which. It is safe to repeat,
     * and fails like {@link describeTicket}.
     */
    cancelTicket(topic: string, partition: number, ticket: bigint | undefined, options?: CallOptions): Promise<Ticket> {
        return callTicket(this.connection, "cancelTicket", { topic, partition, ticket }, options);
    }

    /** Cancels the waiting delayed events with an ID, and returns whether there were any. */
    cancelDelayed(topic: string, id: string, options?: CancelDelayedOptions): Promise<boolean> {
        return cancelDelayed(this.connection, topic, id, options);
    }

    /** Returns up to 1,000 of a topic's waiting delayed `events`, and a `nextPageToken` if there are more. */
    listDelayed(topic: string, options?: ListDelayedOptions): Promise<ListDelayedEventsResponse> {
        return listDelayed(this.connection, topic, options);
    }

    /** Opens a producer with its own settings and buffer. Rejects with `UNKNOWN_TOPIC` if the topic does not exist. */
    async producer(topic: string, options: ProducerOptions = {}): Promise<Producer> {
        if (!this.acceptsEvents) throw closedError("client");
        checkOptions(options);
        this.connection.warnOfUnknown("producer", options);
        const onClosed = () => void this.producers.delete(producer);
        const producer = new Producer(this.sessions, topic, options, { onClosed });
        this.producers.add(producer);
        try {
            await abortable(producer.open(), options.signal);
        } catch (error) {
            await producer.close();
            throw error;
        }
        return producer;
    }

    /** Joins a consumer group on one or more topics. Iterate over the result, and ack or nack each delivery. */
    consume(topics: string | readonly string[], options: ConsumeOptions): Consumer;
    /**
     * Runs `handler` for each event of a consumer group, until `options.signal` is aborted or the client is closed.
     * Returning acks the event, and throwing nacks it.
     *
     * @example
     * await client.consume("orders", { group: "billing", concurrency: 8 }, async (order) => {
     *     await charge(order.json(), order.signal);
     * });
     */
    consume(topics: string | readonly string[], options: ConsumeOptions, handler: Handler): Promise<void>;
    consume(topics: string | readonly string[], options: ConsumeOptions, handler?: Handler): Consumer | Promise<void> {
        const join = () => new Consumer(this.whileOpen(), topics, options, this.resources, () => this.close());
        if (handler === undefined) return join();
        return new Promise((resolve) => {
            checkHandler(handler);
            resolve(join().run(handler));
        });
    }

    /** Reads a topic without a consumer group. */
    observe(topic: string, options: ObserveOptions = {}): Observer {
        this.connection.warnOfUnknown("observe", options);
        return new Observer(this.whileOpen(), topic, options, this.resources);
    }

    /** Publishes a request and returns the first reply. Rejects with `NO_RESPONDER` or `DEADLINE` if there is none. */
    async request(topic: string, data: Payload, options: RequestOptions = {}): Promise<WeftEvent> {
        const [reply] = await this.requestMany(topic, data, 1, options);
        if (!reply) throw new WeftError("INTERNAL", "the node's response to the request has no reply");
        return reply;
    }

    /** Publishes a request, and returns `count` replies or those that arrive before the timeout. */
    requestMany(topic: string, data: Payload, count: number, options: RequestOptions = {}): Promise<WeftEvent[]> {
        this.connection.warnOfUnknown("request", options);
        return sendRequest(this.connection, topic, data, count, options);
    }

    /** Replies to a request. Rejects with `NOT_FOUND` if the requester is no longer waiting. */
    reply(request: WeftEvent, data: Payload, options?: EventOptions, limits?: CallOptions): Promise<void> {
        return sendReply(this.connection, request, data, options, limits);
    }

    /** Returns a compacted topic as a key-value store. */
    keyValue(topic: string): KeyValueStore {
        const publish = (data: Payload, options: PublishOptions) => this.publish(topic, data, options);
        return new KeyValueStore(this.connection, checkName("topic", topic), publish, this.resources);
    }

    /**
     * Registers a service instance until the registration or the client is closed.
     *
     * @example
     * const registration = await client.register({ service: "shop.Cart", address: "10.0.0.7:50051" });
     * process.once("SIGTERM", () => registration.drain(server).finally(() => client.close()));
     */
    async register(options: RegisterOptions, limits: CallOptions = {}): Promise<Registration> {
        this.connection.warnOfUnknown("register", options);
        this.connection.warnOfUnknown("call", limits);
        return Registration.open(this.whileOpen(), options, limits, this.resources);
    }

    /**
     * Returns a channel for `@grpc/grpc-js` stubs. It follows failovers, and adds the token and the namespace.
     *
     * @example
     * const cart = new CartClient("weft", grpc.credentials.createInsecure(), { channelOverride: client.channel() });
     */
    channel(): ChannelInterface {
        return new FailoverChannel(this.connection);
    }

    /**
     * Calls any unary method of Weft's API. Set the request's `namespace` yourself.
     *
     * @example
     * import { Topics } from "weft-mesh-sdk/proto";
     * const { topics } = await client.rpc(Topics.method.listTopics, { namespace: client.namespace });
     */
    rpc<Input extends DescMessage, Output extends DescMessage>(
        method: DescMethodUnary<Input, Output>,
        request: MessageInitShape<Input>,
        options?: RpcOptions,
    ): Promise<MessageShape<Output>> {
        this.connection.warnOfUnknown("rpc", options);
        return unary(this.connection, method, request, options);
    }

    /**
     * Closes consumers, observers and registrations, flushes the producers, and disconnects. Rejects, after
     * disconnecting, only if an event from `Producer.push` failed and no flush has reported it. If a handler awaits
     * this, it resolves early, and closing continues when the handler has returned.
     */
    async close(options: CloseOptions = {}): Promise<void> {
        this.connection.warnOfUnknown("close", options);
        const timeout = options.timeoutMs === undefined ? {} : { timeoutMs: closeTimeoutMs(options) };
        const closing = (this.closing ??= this.shutDown(timeout));
        const consumers = [...this.resources].filter((resource) => resource instanceof Consumer);
        await Promise.race([closing, ...consumers.map((consumer) => consumer.unlessAwaitedByHandler(closing))]);
    }

    /** Closes the client at the end of an `await using` block. */
    [Symbol.asyncDispose](): Promise<void> {
        return this.close();
    }

    private async shutDown(options: CloseOptions): Promise<void> {
        const warn = (error: unknown) => this.connection.warn(`closing failed: ${toWeftError(error).message}`);
        const close = (resource: Closeable) => {
            if (resource instanceof Consumer) return resource.leave(options);
            // A registration has the client's own timeout, so that a short timeout for handlers does not skip it.
            return resource.close(resource instanceof Registration ? {} : options);
        };
        await Promise.all([...this.resources].map((resource) => close(resource).catch(warn)));
        this.acceptsEvents = false;
        const producers = [...this.producers, ...this.sharedProducers.values()];
        const results = await Promise.allSettled(producers.map((producer) => producer.close(options)));
        this.connection.close();
        for (const result of results) {
            if (result.status === "rejected") throw result.reason;
        }
    }

    private whileOpen(): Connection {
        if (this.closing) throw closedError("client");
        return this.connection;
    }

    private sharedProducer(topic: string, { ack, groups, handledTimeoutMs }: AckOptions): Producer {
        if (!this.acceptsEvents) throw closedError("client");
        const isDefault = (ack ?? "committed") === "committed" && !groups && !handledTimeoutMs;
        const key = isDefault ? topic : JSON.stringify([topic, ack, groups, handledTimeoutMs]);
        let producer = this.sharedProducers.get(key);
        if (!producer) {
            const onIdle = () => void this.sharedProducers.delete(key);
            producer = new Producer(this.sessions, topic, { ack, groups, handledTimeoutMs }, { onIdle });
            this.sharedProducers.set(key, producer);
        }
        return producer;
    }
}
