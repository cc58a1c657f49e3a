import type { MessageInitShape } from "@bufbuild/protobuf";

import type { Connection } from "./connection/connection.js";
import { type CallOptions, unary } from "./connection/requests.js";
import { checkInteger, choose, type ErrorCode, invalidArgument, WeftError } from "./errors.js";
import * as pb from "./generated/weft/v1/events_pb.js";
import { JobHandle } from "./jobs.js";
import type { Receipt } from "./producer/types.js";

const PARTITIONERS = { weft: pb.Partitioner.WEFT, murmur2: pb.Partitioner.MURMUR2 };
const LIMITS = ["maxConcurrent", "rateLimit", "ratePeriodMs", "fairHeader", "keepResultsMs"] as const;

/** Options of {@link TopicAdmin.create}. */
export interface TopicOptions extends CallOptions {
    /** 1 to 1,024. Defaults to 8. */
    partitions?: number;
    /** Keeps only the latest event of each key, as a key-value store requires. */
    compacted?: boolean;
    /** The maximum size of an encoded event: at most 8 MiB. Defaults to 1 MiB. */
    eventBytesMax?: number;
    /** How long event IDs are remembered for deduplication, in milliseconds. Defaults to 2 minutes; 0 disables it. */
    dedupWindowMs?: number;
    /** Defaults to `murmur2`, which maps keys to partitions as Kafka does. */
    partitioner?: "weft" | "murmur2";
    /** By default, events are kept forever. */
    retention?: Partial<Omit<pb.Retention, "$typeName" | "$unknown">>;
    /** Returns an existing topic unchanged, instead of rejecting with `TOPIC_EXISTS`. */
    ifNotExists?: boolean;
}

/** Options of {@link TopicAdmin.truncate}. */
export interface TruncateOptions extends CallOptions {
    /** Defaults to all partitions. */
    partition?: number;
}

/** Options of {@link GroupAdmin.configure}: the settings to change, such as `filter` or `paused`. */
export interface GroupSettingsOptions extends CallOptions, Partial<Omit<pb.GroupSettings, "$typeName" | "$unknown">> {}

/** Options of {@link GroupAdmin.create}, with settings such as `maxDeliveries`, `maxConcurrent` and `rateLimit`. */
export interface GroupOptions extends CallOptions, Partial<Omit<pb.GroupSettings, "$typeName" | "$unknown">> {
    /** Defaults to `earliest`. */
    start?: "earliest" | "now";
    /** Returns an existing group unchanged, instead of rejecting with `FAILED_PRECONDITION`. */
    ifNotExists?: boolean;
}

/** Manages the topics of the client's namespace. */
export class TopicAdmin {
    /** @internal */
    constructor(private readonly connection: Connection) {}

    /** Creates a topic. */
    async create(name: string, options: TopicOptions = {}): Promise<pb.Topic> {
        this.connection.warnOfUnknown("topics.create", options);
        this.connection.warnOfUnknown("retention", options.retention);
        const { partitions, compacted, eventBytesMax, dedupWindowMs, ifNotExists } = options;
        const request: MessageInitShape<typeof pb.CreateTopicRequestSchema> = {
            name,
            namespace: this.connection.settings.namespace,
            partitions,
            eventBytesMax,
            dedupWindowMs,
            partitioner: choose("partitioner", options.partitioner ?? "murmur2", PARTITIONERS),
            retention: compacted ? { ...options.retention, compacted } : options.retention,
        };
        const callOptions = { ...options, idempotent: ifNotExists };
        try {
            return await unary(this.connection, pb.Topics.method.createTopic, request, callOptions);
        } catch (error) {
            const existing =
                ifNotExists && hasCode(error, "TOPIC_EXISTS") && (await this.describe(name, options)).topic;
            if (existing) return existing;
            throw error;
        }
    }

    /** Returns a topic with its partitions, groups and observers. */
    describe(name: string, options: CallOptions = {}): Promise<pb.TopicDescription> {
        const request = { name, namespace: this.connection.settings.namespace };
        return unary(this.connection, pb.Topics.method.describeTopic, request, { ...options, idempotent: true });
    }

    /**
     * Adds partitions until the topic has `count`. Most keys move, so their new events can overtake older ones. Rejects
     * with `FAILED_PRECONDITION` if the topic is compacted or stores files.
     */
    async setPartitions(name: string, count: number, options: CallOptions = {}): Promise<pb.Topic> {
        const partitions = checkInteger("count", count, 1, 1024);
        const request = { name, namespace: this.connection.settings.namespace, partitions };
        const limits = { ...options, idempotent: true };
        return unary(this.connection, pb.Topics.method.configureTopic, request, limits);
    }

    /**
     * Deletes all events, or those before an offset or a time, and returns each partition's first retained offset. An
     * offset requires `partition`, unless the topic has only one.
     */
    async truncate(
        name: string,
        before: "now" | bigint | Date,
        options: TruncateOptions = {},
    ): Promise<Record<number, bigint>> {
        this.connection.warnOfUnknown("topics.truncate", options);
        const { namespace } = this.connection.settings;
        const request = { name, namespace, partition: options.partition, ...truncationBound(before) };
        // Repeating `now` could delete events that were published in between.
        const limits = { ...options, idempotent: before !== "now" };
        const { partitions } = await unary(this.connection, pb.Topics.method.truncateTopic, request, limits);
        return Object.fromEntries(partitions.map(({ partition, startOffset }) => [partition, startOffset]));
    }

    /** Deletes a topic and its events. */
    async delete(name: string, options: CallOptions = {}): Promise<void> {
        const request = { name, namespace: this.connection.settings.namespace };
        await unary(this.connection, pb.Topics.method.deleteTopic, request, options);
    }
}

/** Manages the consumer groups of the client's namespace. */
export class GroupAdmin {
    /** @internal */
    constructor(private readonly connection: Connection) {}

    /** Creates a consumer group before its first consumer joins. */
    async create(topic: string, group: string, options: GroupOptions = {}): Promise<pb.Group> {
        this.connection.warnOfUnknown("groups.create", options);
        const { start = "earliest", ifNotExists, signal, timeoutMs, ...settings } = options;
        const request = {
            topic,
            group,
            namespace: this.connection.settings.namespace,
            start: choose("start", start, { earliest: pb.StartAt.EARLIEST, now: pb.StartAt.NOW }),
            settings,
        };
        const callOptions = { signal, timeoutMs, idempotent: ifNotExists };
        try {
            return await unary(this.connection, pb.Topics.method.createGroup, request, callOptions);
        } catch (error) {
            if (!ifNotExists || !hasCode(error, "FAILED_PRECONDITION")) throw error;
            const existing = await this.describe(topic, group, callOptions).catch(() => undefined);
            if (existing?.group) return this.warnOfIgnoredLimits(topic, options, existing.group);
            throw error;
        }
    }

    /** Changes the given settings of a consumer group. Its consumers stay connected. */
    async configure(topic: string, group: string, options: GroupSettingsOptions): Promise<pb.Group> {
        this.connection.warnOfUnknown("groups.configure", options);
        const { signal, timeoutMs, ...settings } = options;
        const request = { topic, group, namespace: this.connection.settings.namespace, settings };
        const limits = { signal, timeoutMs, idempotent: true };
        return unary(this.connection, pb.Topics.method.configureGroup, request, limits);
    }

    /** Returns a consumer group with its progress and members. */
    describe(topic: string, group: string, options: CallOptions = {}): Promise<pb.GroupDescription> {
        const request = { topic, group, namespace: this.connection.settings.namespace };
        return unary(this.connection, pb.Topics.method.describeGroup, request, { ...options, idempotent: true });
    }

    /** Deletes a consumer group and its progress. */
    async delete(topic: string, group: string, options: CallOptions = {}): Promise<void> {
        const request = { topic, group, namespace: this.connection.settings.namespace };
        await unary(this.connection, pb.Topics.method.deleteGroup, request, options);
    }

    /** Names the job of a published event in a group. */
    job(topic: string, group: string, receipt: Pick<Receipt, "partition" | "offset" | "ticket">): JobHandle {
        const { partition, offset, ticket } = receipt;
        if (typeof (offset ?? ticket) !== "bigint") {
            throw invalidArgument("the receipt has neither an offset nor a ticket as a bigint, so it names no job");
        }
        const { namespace } = this.connection.settings;
        return new JobHandle(this.connection, { topic, group, namespace, partition, offset, ticket });
    }

    /** Names a job by its event's `id` and `source`. Only delayed and recent events are found in this way. */
    jobWithId(topic: string, group: string, id: string, source = ""): JobHandle {
        const { namespace } = this.connection.settings;
        return new JobHandle(this.connection, { topic, group, namespace, id, source });
    }

    /** Reports each declared limit that an existing group lacks. */
    private warnOfIgnoredLimits(topic: string, declared: GroupSettingsOptions, group: pb.Group): pb.Group {
        for (const name of LIMITS) {
            const wanted = declared[name];
            const actual = group.settings?.[name] ?? (name === "fairHeader" ? "" : 0);
            if (wanted === undefined || wanted === actual) continue;
            this.connection.warnOnce(
                `group ${group.name} of topic ${topic} has ${name} ${JSON.stringify(actual)}, not the declared ` +
                    `${JSON.stringify(wanted)}; change it with groups.configure`,
            );
        }
        return group;
    }
}

function truncationBound(before: "now" | bigint | Date): { before: pb.StartAt; offset?: bigint; timeMs?: bigint } {
    if (typeof before === "bigint") return { before: pb.StartAt.OFFSET, offset: before };
    if (before instanceof Date) {
        return { before: pb.StartAt.TIME, timeMs: BigInt(checkInteger("before", before.getTime(), 0, 2 ** 53)) };
    }
    if (before === "now") return { before: pb.StartAt.NOW };
    throw invalidArgument('before must be "now", a Date, or an offset as a bigint');
}

function hasCode(error: unknown, code: ErrorCode): boolean {
    return error instanceof WeftError && error.code === code;
}
