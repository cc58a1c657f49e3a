// Weft's API for Thrift clients: events, consumer groups, services, schedules and cluster status.
// docs/services/thrift.md describes how to connect.
//
// A name refers to the namespace `default` unless it is written as NAMESPACE/NAME: `orders`, `shop/orders`. Fields that
// are omitted, 0 or empty take their defaults. Timestamps are Unix time in milliseconds. Terms, limits and defaults are
// the same as in the gRPC API (weft.v1).

namespace * weft

/** The reason a call failed. docs/reference/errors.md describes each code. */
enum ErrorCode {
  INVALID_ARGUMENT = 1,
  UNKNOWN_TOPIC = 2,
  UNKNOWN_GROUP = 3,
  TOPIC_EXISTS = 4,
  UNKNOWN_PARTITION = 5,
  TOO_LARGE = 6,
  SEQUENCE_GAP = 7,
  PRODUCER_FENCED = 8,
  OFFSET_TRIMMED = 9,
  NOT_OWNER = 10,
  NO_OWNER = 11,
  OUTCOME_UNKNOWN = 12,
  OVERLOADED = 13,
  DISK_FULL = 14,
  STALE_EPOCH = 15,
  CORRUPT = 16,
  NOT_READY = 17,
  FEATURE_LEVEL = 18,
  NOT_FOUND = 19,
  FAILED_PRECONDITION = 20,
  DEADLINE = 21,
  INTERNAL = 22,
  UNKNOWN_SERVICE = 23,
  NO_INSTANCE = 24,
  UNREACHABLE = 25,
  LOOP = 26,
  NODE_REFUSED = 27,
  NO_RESPONDER = 28,
  SCHEMA_MISMATCH = 29,
  UNAUTHENTICATED = 30,
  PERMISSION_DENIED = 31,
  CONDITION_FAILED = 32,
  CALL_IN_PROGRESS = 33,
  IDEMPOTENCY_KEY_REUSED = 34,
}

/** Whether a failed call may be retried. */
enum Retry {
  /** Do not retry: the same call will fail again. */
  NEVER = 1,
  /** Safe to retry: the call did not take effect. */
  SAME = 2,
  /** The outcome is unknown. Retry only if the call is idempotent. */
  IF_IDEMPOTENT = 3,
}

/** The exception that the methods of the Weft service throw on failure. */
exception WeftError {
  1: ErrorCode code,
  /** A human-readable sentence. */
  2: string message,
  3: Retry retry_rule,
  /** With TOO_LARGE and OVERLOADED, the name of the limit that was reached. `limit_max` is its value. */
  4: string limit,
  5: i64 limit_max,
}

/** The error for one event of a batch. It has the same fields as WeftError. */
struct Failure {
  1: ErrorCode code,
  2: string message,
  3: Retry retry_rule,
  4: string limit,
  5: i64 limit_max,
}

/** An event, with the attributes defined by CloudEvents. */
struct Event {
  /** Events with the same key are delivered in order. Events with an empty key are unordered. */
  1: binary key,
  /** The payload. */
  2: binary data,
  3: string id,
  4: string source,
  5: string type,
  6: string subject,
  7: string datacontenttype,
  /** When the event occurred. Defaults to the time of publishing. */
  8: i64 time_ms,
  9: map<string, string> headers,
  /** Time to live in seconds, after which groups skip the event. 0 means no expiry. */
  10: i32 ttl_s,
  /** Delays delivery until this time, at most 400 days ahead. 0 means no delay. */
  11: i64 deliver_at_ms,
}

/** The acknowledgement level, which determines when a publish returns. */
enum Ack {
  /** The owner (shard leader) has the event in memory. It can still be lost, and the receipt has no offset. */
  ACCEPTED = 1,
  /** The event is fsynced on a majority of its replicas. This is the default. */
  COMMITTED = 2,
  /** Consumer groups have handled the event. */
  HANDLED = 3,
}

struct PublishRequest {
  1: string topic,
  /** 1 to 1,000 events. */
  2: list<Event> events,
  3: Ack ack,
  /** With HANDLED, the groups to wait for. If empty, the publish waits for all groups of the topic. */
  4: list<string> groups,
  /** With HANDLED, how long to wait: 1 to 3,600,000 ms. Defaults to 30,000. */
  5: i32 handled_timeout_ms,
}

enum HandledAs {
  ACKED = 1,
  PARKED = 2,
  EXPIRED = 3,
  DELETED = 4,
}

/** The outcome of an event in one consumer group. */
struct Handled {
  1: string group,
  2: HandledAs outcome,
  /** The result that the consumer attached to its ack. */
  3: binary result,
  /** With PARKED, why the event was moved to the dead-letter topic. */
  4: string reason,
}

/** A publish acknowledgement, which reports where the event is stored. */
struct Receipt {
  1: i32 partition,
  /** Absent with ACCEPTED and for delayed events. */
  2: optional i64 offset,
  /** The level reached. A HANDLED publish reports COMMITTED if the groups timed out. */
  3: Ack ack,
  /** The nodes known to have fsynced the event. */
  4: list<string> fsynced_nodes,
  /** True if an event with the same ID was already stored. This is then the original receipt. */
  5: bool duplicate,
  /** The ID of a delayed event, for describeTicket and cancelTicket. */
  6: optional i64 ticket,
  /** With HANDLED, the outcome in each group. */
  7: list<Handled> handled,
}

/** Exactly one of the two fields is set. */
struct PublishResult {
  1: optional Receipt receipt,
  2: optional Failure failure,
}

enum StartAt {
  EARLIEST = 1,
  NOW = 2,
  /** Observers only: starts at `offsets`. */
  OFFSET = 3,
  /** Observers only: starts with the last `last` events of each partition. */
  LAST = 4,
  /** Observers only: starts at the first event stored at or after `time_ms`. */
  TIME = 5,
}

/** A delivered event. */
struct Delivery {
  1: Event event,
  2: i32 partition,
  3: i64 offset,
  /** The number of deliveries to the group, starting at 1. */
  4: i32 attempt,
  /** Identifies the delivery in ack, nack, park and extend. Empty for observers. */
  5: string token,
}

struct PollRequest {
  1: string topic,
  /** The consumer group, which is created if it does not exist. */
  2: string group,
  /** Maximum number of events to return: 1 to 10,000. Defaults to 100. */
  3: i32 events_max,
  /** How long to wait for the first event: 1 to 600,000 ms. Defaults to 1,000. */
  4: i32 wait_ms,
  /** The initial position of a new group: EARLIEST (the default) or NOW. */
  5: StartAt start,
  /** The filter of a new group, such as `type = order.placed`. */
  6: string filter,
}

struct ObserveRequest {
  1: string topic,
  /**
   * The offset to resume from in each partition: `offsets` of the previous response. Only these partitions are
   * read, unless they include all with which the topic was created. Added partitions are then read too. */
  2: map<i32, i64> offsets,
  /** The start position in all partitions, if `offsets` is empty. Defaults to NOW. */
  3: StartAt start,
  4: i64 last,
  5: i64 time_ms,
  /** Maximum number of events to return: 1 to 10,000. Defaults to 100. */
  6: i32 events_max,
  /** How long to wait for the first event: 1 to 600,000 ms. Defaults to 1,000. */
  7: i32 wait_ms,
  8: string filter,
}

struct Observed {
  1: list<Delivery> events,
  /** The offsets to pass to the next call, on any connection. */
  2: map<i32, i64> offsets,
}

/**
 * A retention policy. An event is deleted as soon as any one rule allows it. A rule that is absent or 0 is
 * disabled. */
struct Retention {
  /** Maximum age of an event, in milliseconds. */
  1: optional i64 age_ms,
  /** Maximum size of a partition, in bytes. */
  2: optional i64 partition_bytes,
  /** Deletes events once all groups have handled them. */
  3: optional bool acked,
  /** Enables log compaction, which keeps the newest event of each key. */
  4: optional bool compacted,
  /** Minimum age of an event before compaction may delete it, in milliseconds. */
  5: optional i64 compact_after_ms,
  /**
   * How long to keep tombstones (events of type weft.tombstone, which delete a key), in milliseconds. Defaults to
   * one day. */
  6: optional i64 tombstones_ms,
  /** Time after which an event is compacted even if little new data has arrived, in milliseconds. */
  7: optional i64 compact_within_ms,
}

/** The function that maps an event's key to a partition. */
enum Partitioner {
  WEFT = 1,
  /** The function of Kafka's Java client. */
  MURMUR2 = 2,
}

struct Topic {
  1: string name,
  /** Number of partitions: 1 to 1,024. Defaults to 8. */
  2: i32 partitions,
  /** Maximum size of an event in bytes: at most 8 MiB. Defaults to 1 MiB. */
  3: i32 event_bytes_max,
  /**
   * Deduplication window, within which an event with the same ID is not stored again: at most one day. 0 means
   * none, but selects the default of 2 minutes in createTopic. Disable it with configureTopic. */
  4: i32 dedup_window_ms,
  /** Creation time. Set by Weft and ignored by createTopic. */
  5: i64 created_ms,
  /** If absent, events are kept forever. */
  6: optional Retention retention,
  /** createTopic defaults to MURMUR2. In a response, any other value means WEFT. */
  7: optional Partitioner partitioner,
}

struct Partition {
  1: i32 partition,
  2: i32 shard,
  /** Name of the node that owns (leads) the shard; empty if there is no owner. */
  3: string owner,
  4: list<string> replicas,
  /** This field and the following ones are absent if the owner did not respond. */
  5: optional i64 start_offset,
  6: optional i64 end_offset,
  7: optional i64 bytes,
  8: optional i64 delayed,
}

struct TopicDescription {
  1: Topic topic,
  2: list<Partition> partitions,
  3: list<string> groups,
}

enum GroupOrder {
  /** Events with the same key are delivered one at a time, in order. */
  KEYED = 1,
  /** Events are delivered without waiting for each other. */
  NONE = 2,
}

/** Delivery settings of a consumer group. In a call, absent fields are left unchanged. */
struct GroupSettings {
  1: optional i32 ack_deadline_ms,
  /** Number of failed deliveries after which an event is parked (moved to the dead-letter topic). 0 means no limit. */
  2: optional i32 max_deliveries,
  3: optional i32 backoff_first_ms,
  4: optional i32 backoff_max_ms,
  5: optional i32 backoff_factor,
  6: optional double backoff_jitter,
  /** Maximum number of unacked events per partition. 0 means no limit. */
  7: optional i32 max_in_flight,
  8: optional GroupOrder order,
  9: optional bool paused,
  /** The topic that receives parked events, in the same namespace as the group's topic. */
  10: optional string dead_letter_topic,
  11: optional string filter,
  /** The data format for handlers, webhooks and HTTP consumers, such as "application/json". */
  12: optional string accept,
  /** Maximum number of unacked events of the whole group. 0 means no limit. */
  13: optional i32 max_concurrent,
  /** Maximum number of deliveries of the whole group per rate_period_ms. 0 means no limit. */
  14: optional i32 rate_limit,
  /** Defaults to 1,000. */
  15: optional i32 rate_period_ms,
  /** The name of an event header whose values take turns. */
  16: optional string fair_header,
}

struct Group {
  1: string topic,
  2: string name,
  /** The initial position: EARLIEST (the default) or NOW. This setting cannot be changed later. */
  3: StartAt start,
  4: GroupSettings settings,
  /** The handler that events are pushed to, as SERVICE/METHOD; empty if there is none. Set by bindHandler. */
  5: string handler,
  6: i64 created_ms,
}

/** A group's progress in one partition. */
struct GroupCursor {
  1: i32 partition,
  /** All events below this offset are acked. */
  2: i64 acked_below,
  /** Number of stored events that are not acked. */
  3: i64 lag,
  4: i64 end_offset,
  /** Number of failed events awaiting redelivery. */
  5: i64 retrying,
}

/** A connected consumer. */
struct GroupMember {
  /** The node it is connected to. */
  1: string node,
  2: string address,
  3: string principal,
}

struct GroupDescription {
  1: Group group,
  2: list<GroupCursor> cursors,
  3: list<GroupMember> members,
}

/** A service instance to register, so that it can be called through Weft. */
struct Instance {
  /** "thrift:Cart" for the Thrift service Cart, or "shop.Cart" for a gRPC service. */
  1: string service_name,
  /** The instance's host:port, as reachable from the node. */
  2: string address,
  /**
   * Lease duration: 1,000 to 3,600,000 ms. The instance is deregistered unless it is renewed within this time. With
   * 0, it stays until it is deregistered. */
  3: i32 ttl_ms,
  /**
   * The protocol and transport of a Thrift instance, such as "compact,unframed" or "binary,http:/cart,multiplexed".
   * If empty, the node detects them. */
  4: string speaks,
  /** The health check: "tcp" (the default), "thrift:METHOD", "http:/PATH", "grpc" or "grpc:SERVICE". */
  5: string check,
  /** Relative share of calls: 1 to 10,000. Defaults to 100. */
  6: i32 weight,
  /** The instance's zone. Defaults to the node's zone. */
  7: string zone,
  /** Labels that Weft displays but does not interpret. */
  8: map<string, string> metadata,
  /**
   * Whether to connect with TLS. The certificate must be valid for `tls_name` or, by default, the host of
   * `address`. */
  9: bool tls,
  10: string tls_name,
  /** The trusted CA certificates, in PEM. Defaults to the node's `calls.tls_ca`. */
  11: string tls_ca_pem,
}

struct Registration {
  /** The instance ID, for renewInstance and deregisterInstance. */
  1: i64 instance,
  /** The home node, which health-checks the instance and proxies calls to it. */
  2: string home,
  3: i32 ttl_ms,
  /** Whether the instance passed its health check. If so, it now receives calls. */
  4: bool healthy,
  /** Why the check failed, or a warning about a healthy instance. */
  5: string reason,
}

struct InstanceStatus {
  1: i64 instance,
  2: string address,
  3: i32 weight,
  4: string zone,
  5: map<string, string> metadata,
  6: string home,
  7: bool healthy,
  8: string reason,
  9: i32 ttl_ms,
}

struct Service {
  1: string name,
  2: i32 instances,
  3: i32 instances_healthy,
}

/** How a schedule handles ticks that it missed. */
enum CatchUp {
  NONE = 1,
  /** Publishes only the last missed tick. This is the default. */
  LAST = 2,
  /** Publishes all missed ticks, up to `catch_up_max`. */
  ALL = 3,
}

/** An event that is published at set times. Set one of `cron`, `every_ms` and `at_ms`. */
struct Schedule {
  1: string name,
  /** A topic in the schedule's namespace. */
  2: string topic,
  3: Event event,
  /** A cron expression with five fields, or six with seconds first. */
  4: string cron,
  /** The time zone of `cron`, such as Europe/Zurich. Defaults to UTC. */
  5: string time_zone,
  6: i64 every_ms,
  7: i64 at_ms,
  8: CatchUp catch_up,
  /** With ALL, the maximum number of missed ticks to publish: 1 to 1,000. Defaults to 100. */
  9: i32 catch_up_max,
  10: bool paused,
  11: i64 created_ms,
}

struct ScheduleDescription {
  1: Schedule schedule,
  2: i32 partition,
  /** The next firing time. Absent if the schedule is paused or will not fire again. */
  3: optional i64 next_ms,
  /** Number of ticks published. Absent if the partition's owner did not respond. */
  4: optional i64 ticks,
  5: i64 last_ms,
}

enum TicketState {
  WAITING = 1,
  DELIVERED = 2,
  CANCELLED = 3,
}

/** The state of a delayed event (one published with `deliver_at_ms`). */
struct Ticket {
  1: TicketState state,
  2: i64 deliver_at_ms,
  3: optional i64 offset,
}

struct ClusterStatus {
  /** True if `problems` is empty. */
  1: bool healthy,
  /** Current problems, each as a human-readable sentence. */
  2: list<string> problems,
  /** The responding node. */
  3: string node,
  4: i32 members_alive,
  5: i32 members_total,
  6: string registry_leader,
  7: i32 shards_total,
  8: i32 shards_owned,
  9: i32 shards_underreplicated,
  10: i32 topics,
  /** Number of additional node failures that every shard can tolerate and still accept writes. */
  11: i32 shards_failures_max,
}

/** The result of handling a pushed event. */
enum Verdict {
  /** The event was handled and is not redelivered. */
  HANDLED = 1,
  /** The event could not be handled now and is redelivered after `delay_ms`. */
  RETRY = 2,
  /** The event can never be handled and is moved to the group's dead-letter topic. */
  PARK = 3,
  /**
   * The event will be handled asynchronously. Call finishEvent within the group's ack deadline. Passing ACCEPTED to
   * finishEvent restarts the deadline. */
  ACCEPTED = 4,
  /** Like HANDLED, and `outputs` are published exactly once if the ack takes effect. */
  PUBLISH = 5,
}

/** An event that is published when an ack takes effect. */
struct Output {
  1: string topic,
  2: Event event,
  /** Defaults to the namespace of the acked event's topic. */
  3: string name_space,
}

/** An ack with the events that it publishes. */
struct AckPublish {
  /** The tokens of the events to ack, which must be in one partition. */
  1: list<string> tokens,
  /** At most 1,000. */
  2: list<Output> outputs,
  /** Up to 4 KiB for publishers that wait with HANDLED. */
  3: binary result,
}

struct HandleResult {
  1: Verdict verdict = Verdict.HANDLED,
  /** With RETRY, the delay before redelivery. 0 selects the group's backoff. */
  2: i32 delay_ms,
  /** With PARK, the reason. */
  3: string reason,
  /** With HANDLED, a reply to the requester, if there is one. */
  4: optional Event result,
  /** With PUBLISH, the events to publish. With any other verdict, they make the result invalid. */
  5: list<Output> outputs,
}

/** Equivalent to a RETRY result, as is any other failure of a handler. */
exception TryAgain {
  1: string reason,
  2: i32 delay_ms,
}

/** The origin of a pushed event. */
struct EventContext {
  1: string topic,
  2: string group,
  3: i32 partition,
  4: i64 offset,
  /** The number of deliveries to the group, starting at 1. */
  5: i32 attempt,
  /** Identifies the delivery in finishEvent, after the handler has returned ACCEPTED. */
  6: string token,
}

/**
 * The interface that a Thrift service implements to receive pushed events (see bindHandler). Delivery is at least
 * once. Only one event per key is in flight at a time, unless the group's order is NONE. */
service EventHandler {
  HandleResult handle(1: Event event, 2: EventContext context) throws (1: TryAgain again),
}

enum HandlerState {
  READY = 1,
  /** No instance is available. Events wait, and no failures are counted. */
  WAITING = 2,
  /** The last call failed. Its events are retried. */
  FAILING = 3,
}

/** A push subscription: the service that receives a group's events. */
struct Handler {
  1: string topic,
  2: string group,
  3: string handler,
  4: HandlerState state,
  /** Why events are waiting or failing. */
  5: string problem,
  6: i64 since_ms,
}

/** A call for Weft to store, and to make when an instance is available. docs/services/queued-calls.md describes it. */
struct CallSubmission {
  /** `thrift:Cart`, `shop.Cart` or `http:shop`. */
  1: string service_name,
  /** A Thrift or gRPC method, or an HTTP method such as `POST`. */
  2: string method,
  /** HTTP services only: the path and query. */
  3: string path,
  4: map<string, string> headers,
  /**
   * At most 1 MiB. For Thrift, the method's argument struct in the binary protocol. For gRPC, the encoded request
   * message. For HTTP, the request body. */
  5: binary body,
  /** Makes it safe to submit the call again. Defaults to a random key. */
  6: string idempotency_key,
  /** Calls to a service with the same key run one at a time, in order. */
  7: string key,
}

/** All states but QUEUED and RUNNING are final. A call did not run if it is FAILED, CANCELLED or EXPIRED. */
enum CallState {
  QUEUED = 1,
  RUNNING = 2,
  COMPLETED = 3,
  FAILED = 4,
  OUTCOME_UNKNOWN = 5,
  CANCELLED = 6,
  EXPIRED = 7,
}

/** The response of an instance to a queued call. */
struct CallResponse {
  /** For Thrift, the message type: 2 for a reply, 3 for a TApplicationException. Otherwise the gRPC or HTTP status. */
  1: i32 status,
  /** For gRPC, the status message. */
  2: string message,
  3: map<string, string> headers,
  /** For Thrift, the result struct or the exception in the binary protocol. Otherwise the message or the body. */
  4: binary body,
}

struct QueuedCall {
  1: string id,
  2: CallState state,
  3: i64 submitted_ms,
  4: i64 ended_ms,
  /** Set with COMPLETED. */
  5: optional CallResponse response,
  /** Set in all other final states. */
  6: optional Failure failure,
}

/** The response of a gRPC service. */
struct CallResult {
  /**
   * The response message in protobuf JSON, or an array of messages for a server-streaming method. Empty unless
   * `status` is `OK`. */
  1: string json,
  /** The name of the gRPC status, such as `OK` or `NOT_FOUND`. */
  2: string status,
  /** The status message, if `status` is not `OK`. */
  3: string detail,
}

/**
 * Any node can serve these calls. Calls on one connection run in sequence, so a waiting call blocks those behind
 * it. */
service Weft {
  /** Checks that the node responds. */
  void ping(),

  /** Publishes an event, and returns when it is fsynced on a majority of its replicas. */
  Receipt publish(1: string topic, 2: Event event) throws (1: WeftError error),
  /** Publishes several events and returns one result for each, in order. */
  list<PublishResult> publishMany(1: PublishRequest publish) throws (1: WeftError error),

  /** Publishes a request event and waits for one reply. `timeout_ms` is at most 600,000 and defaults to 10,000. */
  Event request(1: string topic, 2: Event event, 3: i32 timeout_ms) throws (1: WeftError error),
  /**
   * Like request, but waits for up to `replies_max` replies. Returns those that arrived before the timeout, at
   * least one. */
  list<Event> requestMany(1: string topic, 2: Event event, 3: i32 timeout_ms, 4: i32 replies_max)
      throws (1: WeftError error),
  /** Sends a reply to a request event. `reply_to` is the request's `weft-reply-to` header. */
  void reply(1: string reply_to, 2: Event event) throws (1: WeftError error),

  /**
   * Fetches events for a consumer group, and makes this connection a consumer of the group. When the connection
   * closes without leave, another one can settle or extend its events for 2 s, or until their ack deadline if the node
   * stopped. They are then redelivered, and count as failed unless the node stopped. */
  list<Delivery> poll(1: PollRequest poll) throws (1: WeftError error),
  /**
   * Acks events so that they are not redelivered, and returns when that is committed. Throws FAILED_PRECONDITION if
   * some events are redelivered or held by another open connection; the others are still acked. */
  void ack(1: list<string> tokens) throws (1: WeftError error),
  /** Like ack, with a result of up to 4 KiB for publishers that wait with HANDLED. */
  void ackWithResult(1: list<string> tokens, 2: binary result) throws (1: WeftError error),
  /**
   * Acks events of one group, and publishes each ack's outputs exactly once if it takes effect. Throws the error of the
   * first ack that does not; the others still do. It is safe to retry. */
  void ackAndPublish(1: list<AckPublish> acks) throws (1: WeftError error),
  /** Nacks events so that they are redelivered after `delay_ms`. 0 selects the group's backoff. */
  void nack(1: list<string> tokens, 2: i32 delay_ms, 3: string reason) throws (1: WeftError error),
  /** Moves events to the group's dead-letter topic. */
  void park(1: list<string> tokens, 2: string reason) throws (1: WeftError error),
  /** Restarts the ack deadline of events. */
  void extend(1: list<string> tokens) throws (1: WeftError error),
  /** Removes this connection from the consumer group. */
  void leave(1: string topic, 2: string group) throws (1: WeftError error),

  /** Reads events without a consumer group. */
  Observed observe(1: ObserveRequest observe) throws (1: WeftError error),

  Topic createTopic(1: Topic topic) throws (1: WeftError error),
  TopicDescription describeTopic(1: string topic) throws (1: WeftError error),
  /** Lists the topics of a namespace, which defaults to `default`. */
  list<Topic> listTopics(1: string name_space) throws (1: WeftError error),
  Topic configureTopic(1: string topic, 2: i32 dedup_window_ms) throws (1: WeftError error),
  /**
   * Raises a topic's partition count to `total`. Most keys then map to another partition. Fails if the topic is
   * compacted or stores files. */
  Topic addPartitions(1: string topic, 2: i32 total) throws (1: WeftError error),
  /** Deletes the events of a partition before an offset, or all of them with -1. Returns the first retained offset. */
  i64 truncateTopic(1: string topic, 2: i32 partition, 3: i64 before_offset) throws (1: WeftError error),
  /** Deletes a topic and its events. */
  void deleteTopic(1: string topic) throws (1: WeftError error),

  /** Creates a consumer group before its first consumer joins. Otherwise the first poll creates it. */
  Group createGroup(1: Group group) throws (1: WeftError error),
  GroupDescription describeGroup(1: string topic, 2: string group) throws (1: WeftError error),
  list<Group> listGroups(1: string topic) throws (1: WeftError error),
  Group configureGroup(1: string topic, 2: string group, 3: GroupSettings settings) throws (1: WeftError error),
  void deleteGroup(1: string topic, 2: string group) throws (1: WeftError error),
  /** Marks the events from `first` to `last` of a partition as acked. Returns the number of events affected. */
  i64 skipEvents(1: string topic, 2: string group, 3: i32 partition, 4: i64 first, 5: i64 last)
      throws (1: WeftError error),
  /** Delivers the acked events from `first` to `last` of a partition again. Returns the number of events affected. */
  i64 redeliverEvents(1: string topic, 2: string group, 3: i32 partition, 4: i64 first, 5: i64 last)
      throws (1: WeftError error),

  /**
   * Pushes a group's events to a handler such as `thrift:Billing/handle`, replacing any previous handler. The group
   * is created if it does not exist. Events wait while the handler has no instance. */
  Handler bindHandler(1: string topic, 2: string group, 3: string handler) throws (1: WeftError error),
  /** Stops pushing a group's events. The group keeps its position. */
  void unbindHandler(1: string topic, 2: string group) throws (1: WeftError error),
  list<Handler> listHandlers(1: string topic) throws (1: WeftError error),
  /** Reports the result of an event for which the handler returned ACCEPTED. */
  void finishEvent(1: string token, 2: HandleResult result) throws (1: WeftError error),

  /** Registers an instance, or updates the one already registered at the same address. */
  Registration registerInstance(1: Instance instance) throws (1: WeftError error),
  /**
   * Renews a lease and returns its duration in milliseconds. Throws NOT_FOUND if the lease has expired; register
   * the instance again in that case. */
  i32 renewInstance(1: i64 instance) throws (1: WeftError error),
  void deregisterInstance(1: i64 instance) throws (1: WeftError error),
  list<InstanceStatus> listInstances(1: string service_name) throws (1: WeftError error),
  /** Lists the services of a namespace, which defaults to `default`. */
  list<Service> listServices(1: string name_space) throws (1: WeftError error),
  /**
   * Calls a gRPC method by name, such as `shop.Cart/Get`, with a request in protobuf JSON. A `timeout_ms` of 0
   * selects the service's own timeout, if it has one. Thrift services do not need this method: their own clients
   * call them through any node. */
  CallResult callMethod(1: string method, 2: string json, 3: i32 timeout_ms) throws (1: WeftError error),
  /** Queues a call, or returns the one that has its idempotency key. The service needs an idempotency window. */
  QueuedCall submitCall(1: CallSubmission submission) throws (1: WeftError error),
  /** Returns a queued call, after waiting up to `wait_ms` (at most 60,000) for it to end. */
  QueuedCall getCall(1: string id, 2: i32 wait_ms) throws (1: WeftError error),
  /** Cancels a queued call that has not started. */
  QueuedCall cancelCall(1: string id) throws (1: WeftError error),

  Schedule createSchedule(1: Schedule schedule) throws (1: WeftError error),
  ScheduleDescription describeSchedule(1: string schedule) throws (1: WeftError error),
  /** Lists the schedules of a namespace, which defaults to `default`. */
  list<Schedule> listSchedules(1: string name_space) throws (1: WeftError error),
  /** Pauses or resumes a schedule. */
  Schedule pauseSchedule(1: string schedule, 2: bool paused) throws (1: WeftError error),
  void deleteSchedule(1: string schedule) throws (1: WeftError error),
  /** Publishes a schedule's event now. */
  Receipt fireSchedule(1: string schedule) throws (1: WeftError error),
  Ticket describeTicket(1: string topic, 2: i32 partition, 3: i64 ticket) throws (1: WeftError error),
  /**
   * Cancels a delayed event that has not been delivered yet. The response reports whether it was cancelled or
   * delivered. */
  Ticket cancelTicket(1: string topic, 2: i32 partition, 3: i64 ticket) throws (1: WeftError error),

  ClusterStatus getStatus() throws (1: WeftError error),
}
