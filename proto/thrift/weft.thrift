// Weft's own API for Thrift clients: events, groups, services, schedules and the state of the cluster. docs/thrift.md says how
// to connect.
//
// A name is one of the namespace `default`, or NAMESPACE/NAME: `orders`, `shop/orders`. What is left out, 0 or empty has its
// default. Times are milliseconds since 1970. Words, limits and defaults are those of the gRPC API (weft.v1).

namespace * weft

/** What went wrong. docs/errors.md says more of each. */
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
}

/** Whether the same call may be made again. */
enum Retry {
  /** It will fail again. */
  NEVER = 1,
  /** It may: the first has not taken effect. */
  SAME = 2,
  /** Only if it does no harm twice: what became of the first is unknown. */
  IF_IDEMPOTENT = 3,
}

/** What every call here throws when it fails. */
exception WeftError {
  1: ErrorCode code,
  /** One sentence for a person. */
  2: string message,
  3: Retry retry_rule,
  /** With TOO_LARGE and OVERLOADED: the limit that was hit, and its value. */
  4: string limit,
  5: i64 limit_max,
}

/** The same, of one event among many. */
struct Failure {
  1: ErrorCode code,
  2: string message,
  3: Retry retry_rule,
  4: string limit,
  5: i64 limit_max,
}

/** One event. The attributes are those of CloudEvents. */
struct Event {
  /** Events with the same key are delivered in order. Empty: they have none. */
  1: binary key,
  /** The payload. */
  2: binary data,
  3: string id,
  4: string source,
  5: string type,
  6: string subject,
  7: string datacontenttype,
  /** When it happened. 0: when it was published. */
  8: i64 time_ms,
  9: map<string, string> headers,
  /** Groups skip it once so many seconds have passed. 0: never. */
  10: i32 ttl_s,
  /** It is delivered at this time, at most 400 days ahead. 0: now. */
  11: i64 deliver_at_ms,
}

/** When a publish is answered. */
enum Ack {
  /** The owner has it in memory. It can be lost; the receipt has no offset. */
  ACCEPTED = 1,
  /** The default: it is on the disks of a majority of its replicas. */
  COMMITTED = 2,
  /** Groups have handled it. */
  HANDLED = 3,
}

struct PublishRequest {
  1: string topic,
  /** 1 to 1,000. */
  2: list<Event> events,
  3: Ack ack,
  /** With HANDLED: the groups that are waited for. None: all that there are. */
  4: list<string> groups,
  /** With HANDLED: how long, 1 to 3,600,000. 0: 30,000. */
  5: i32 handled_timeout_ms,
}

enum HandledAs {
  ACKED = 1,
  PARKED = 2,
  EXPIRED = 3,
  DELETED = 4,
}

/** What a group has come to with an event. */
struct Handled {
  1: string group,
  2: HandledAs outcome,
  /** What the consumer has said with its ack. */
  3: binary result,
  /** With PARKED: why. */
  4: string reason,
}

/** Where an event is. */
struct Receipt {
  1: i32 partition,
  /** Absent with ACCEPTED, and for events that wait for their time. */
  2: optional i64 offset,
  /** What has been reached. With HANDLED it may be COMMITTED: groups took too long. */
  3: Ack ack,
  /** The nodes known to have it on their disks. */
  4: list<string> fsynced_nodes,
  /** Its id was stored before: this is the receipt first given. */
  5: bool duplicate,
  /** It waits for its time: for describeTicket and cancelTicket. */
  6: optional i64 ticket,
  /** With HANDLED. */
  7: list<Handled> handled,
}

/** One of the two. */
struct PublishResult {
  1: optional Receipt receipt,
  2: optional Failure failure,
}

enum StartAt {
  EARLIEST = 1,
  NOW = 2,
  /** Observers: at `offsets`. */
  OFFSET = 3,
  /** Observers: at the last `last` events of each partition. */
  LAST = 4,
  /** Observers: at the first event that was stored at `time_ms` or later. */
  TIME = 5,
}

/** An event that was delivered. */
struct Delivery {
  1: Event event,
  2: i32 partition,
  3: i64 offset,
  /** Counts the deliveries to the group, from 1. */
  4: i32 attempt,
  /** Names it for ack, nack, park and extend. Empty for observers. */
  5: string token,
}

struct PollRequest {
  1: string topic,
  /** It is created if it is new. */
  2: string group,
  /** 1 to 10,000. 0: 100. */
  3: i32 events_max,
  /** How long the first event is waited for, 1 to 600,000. 0: 1,000. */
  4: i32 wait_ms,
  /** Where a group that is new begins: EARLIEST, the default, or NOW. */
  5: StartAt start,
  /** Of a group that is new: which events it wants, as `type = order.placed`. */
  6: string filter,
}

struct ObserveRequest {
  1: string topic,
  /** Where to go on, by partition: the `offsets` of the last answer. Only these partitions are observed. */
  2: map<i32, i64> offsets,
  /** Without offsets: where to begin, in all partitions. Default: NOW. */
  3: StartAt start,
  4: i64 last,
  5: i64 time_ms,
  /** 1 to 10,000. 0: 100. */
  6: i32 events_max,
  /** How long the first event is waited for, 1 to 600,000. 0: 1,000. */
  7: i32 wait_ms,
  8: string filter,
}

struct Observed {
  1: list<Delivery> events,
  /** For the next call, on whatever connection. */
  2: map<i32, i64> offsets,
}

/** When events go: once any of these lets them. What is absent, or 0, never does. */
struct Retention {
  /** After so many milliseconds. */
  1: optional i64 age_ms,
  /** When their partition holds more bytes. */
  2: optional i64 partition_bytes,
  /** Once all groups have handled them. */
  3: optional bool acked,
  /** Once a newer event of the same key is there: of each key the newest stays. */
  4: optional bool compacted,
  /** Compaction leaves events alone that are younger, in milliseconds. */
  5: optional i64 compact_after_ms,
  /** How long events of type weft.tombstone stay, which say that a key is gone, in milliseconds. Absent: a day. */
  6: optional i64 tombstones_ms,
}

struct Topic {
  1: string name,
  /** 1 to 1,024, for good. 0: 8. */
  2: i32 partitions,
  /** The largest event, up to 8 MiB. 0: 1 MiB. */
  3: i32 event_bytes_max,
  /** For how long an event with the same id is not stored again, up to a day. 0: ids mean nothing. */
  4: i32 dedup_window_ms,
  /** Weft says when; not looked at in createTopic. */
  5: i64 created_ms,
  /** Absent: all events stay. */
  6: optional Retention retention,
}

struct Partition {
  1: i32 partition,
  2: i32 shard,
  /** The owner's name; empty while there is none. */
  3: string owner,
  4: list<string> replicas,
  /** These are absent if the owner did not answer. */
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
  /** Events of one key are given out one after the other. */
  KEYED = 1,
  /** No event waits for another. */
  NONE = 2,
}

/** How the events of a group are given out. In a call, what is absent stays as it is. */
struct GroupSettings {
  1: optional i32 ack_deadline_ms,
  /** Failed so often, an event is parked. 0: never. */
  2: optional i32 max_deliveries,
  3: optional i32 backoff_first_ms,
  4: optional i32 backoff_max_ms,
  5: optional i32 backoff_factor,
  6: optional double backoff_jitter,
  /** Of each partition. 0: as many as consumers take. */
  7: optional i32 max_in_flight,
  8: optional GroupOrder order,
  9: optional bool paused,
  /** In the topic's namespace. */
  10: optional string dead_letter_topic,
  11: optional string filter,
  /** The format of data for handlers, webhooks and consumers over HTTP: "application/json". */
  12: optional string accept,
}

struct Group {
  1: string topic,
  2: string name,
  /** EARLIEST, the default, or NOW; for good. */
  3: StartAt start,
  4: GroupSettings settings,
  /** What its events are pushed to, as SERVICE/METHOD; empty: nothing. Set by bindHandler. */
  5: string handler,
  6: i64 created_ms,
}

/** How far a group is on one partition. */
struct GroupCursor {
  1: i32 partition,
  /** All before this offset is acked. */
  2: i64 acked_below,
  /** Events that are stored and not acked. */
  3: i64 lag,
  4: i64 end_offset,
  /** Events that have failed and wait for their next try. */
  5: i64 retrying,
}

/** A connected consumer. */
struct GroupMember {
  /** The node that it is connected to. */
  1: string node,
  2: string address,
  3: string principal,
}

struct GroupDescription {
  1: Group group,
  2: list<GroupCursor> cursors,
  3: list<GroupMember> members,
}

/** An instance of a service that is to be called through Weft. */
struct Instance {
  /** "thrift:Cart" for the Thrift service Cart; "shop.Cart" for a gRPC service. */
  1: string service_name,
  /** host:port, as the node reaches it. */
  2: string address,
  /** It is taken out when it is not renewed for so long, 1,000 to 3,600,000. 0: it stays until it is deregistered. */
  3: i32 ttl_ms,
  /** What a Thrift instance speaks, as "compact,unframed" or "binary,http:/cart,multiplexed". Empty: the node finds out. */
  4: string speaks,
  /** How the node finds out whether it lives: "tcp", the default, "thrift:METHOD", "http:/PATH", "grpc" or "grpc:SERVICE". */
  5: string check,
  /** Relative share of calls, 1 to 10,000. 0: 100. */
  6: i32 weight,
  /** Where it runs. Empty: the node's zone. */
  7: string zone,
  /** Shown, not interpreted. */
  8: map<string, string> metadata,
  /** Calls go over TLS. The certificate's name is `tls_name`, or the host of `address`. */
  9: bool tls,
  10: string tls_name,
  /** PEM. Empty: the node's `calls.tls_ca`. */
  11: string tls_ca_pem,
}

struct Registration {
  /** For renewInstance and deregisterInstance. */
  1: i64 instance,
  /** The node that checks it. */
  2: string home,
  3: i32 ttl_ms,
  /** Whether it passed its check: calls go to it from now on. */
  4: bool healthy,
  /** Why it did not, or what is wrong all the same. */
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

/** What to do about times at which nobody could publish. */
enum CatchUp {
  NONE = 1,
  /** The default: the last of them. */
  LAST = 2,
  /** All, up to `catch_up_max`. */
  ALL = 3,
}

/** An event that is published at certain times: one of `cron`, `every_ms` and `at_ms`. */
struct Schedule {
  1: string name,
  /** In the same namespace. */
  2: string topic,
  3: Event event,
  /** Five fields, or six with seconds before them. */
  4: string cron,
  /** Of `cron`, as Europe/Zurich. Empty: UTC. */
  5: string time_zone,
  6: i64 every_ms,
  7: i64 at_ms,
  8: CatchUp catch_up,
  /** 1 to 1,000. 0: 100. */
  9: i32 catch_up_max,
  10: bool paused,
  11: i64 created_ms,
}

struct ScheduleDescription {
  1: Schedule schedule,
  2: i32 partition,
  /** Absent if it does not fire any more, or is paused. */
  3: optional i64 next_ms,
  /** How often it has fired. Absent if the partition's owner did not answer. */
  4: optional i64 ticks,
  5: i64 last_ms,
}

enum TicketState {
  WAITING = 1,
  DELIVERED = 2,
  CANCELLED = 3,
}

/** What has become of an event with `deliver_at_ms`. */
struct Ticket {
  1: TicketState state,
  2: i64 deliver_at_ms,
  3: optional i64 offset,
}

struct ClusterStatus {
  /** True when nothing is wrong: `problems` is empty. */
  1: bool healthy,
  /** What is wrong, a sentence each. */
  2: list<string> problems,
  /** The node that answers. */
  3: string node,
  4: i32 members_alive,
  5: i32 members_total,
  6: string registry_leader,
  7: i32 shards_total,
  8: i32 shards_owned,
  9: i32 shards_underreplicated,
  10: i32 topics,
  /** How many more nodes may fail before a part of the topics accepts no writes. */
  11: i32 shards_failures_max,
}

/** What has become of an event that was pushed. */
enum Verdict {
  /** It is done, and does not come again. */
  HANDLED = 1,
  /** It could not be handled now: it comes again after `delay_ms`. */
  RETRY = 2,
  /** It never can be: it goes to the group's dead-letter topic. */
  PARK = 3,
  /** It will be, and finishEvent says so within the group's ack deadline; said there, it starts the deadline anew. */
  ACCEPTED = 4,
}

struct HandleResult {
  1: Verdict verdict = Verdict.HANDLED,
  /** With RETRY. 0: the group's backoff. */
  2: i32 delay_ms,
  /** With PARK: why. */
  3: string reason,
  /** With HANDLED: a reply for whoever has asked for one. */
  4: optional Event result,
}

/** The same as a result with RETRY. So is every other failure of a handler. */
exception TryAgain {
  1: string reason,
  2: i32 delay_ms,
}

/** Where a pushed event is from. */
struct EventContext {
  1: string topic,
  2: string group,
  3: i32 partition,
  4: i64 offset,
  /** Counts the deliveries to the group, from 1. */
  5: i32 attempt,
  /** For finishEvent, if the event is only accepted now. */
  6: string token,
}

/**
 * What a Thrift service serves to have events pushed to it: bindHandler names it. An event may come twice. While one event of a
 * key is with a handler no other of that key is, unless the group's order is NONE. */
service EventHandler {
  HandleResult handle(1: Event event, 2: EventContext context) throws (1: TryAgain again),
}

enum HandlerState {
  READY = 1,
  /** No instance can be called: the events wait, and count no failures. */
  WAITING = 2,
  /** The last call has failed: its events are tried again. */
  FAILING = 3,
}

/** What the events of a group are pushed to. */
struct Handler {
  1: string topic,
  2: string group,
  3: string handler,
  4: HandlerState state,
  /** Why events wait or fail. */
  5: string problem,
  6: i64 since_ms,
}

/** What a gRPC service has answered. */
struct CallResult {
  /** Its message, as protobuf's JSON; a list of them where the method answers with a stream. Empty unless `status` is `OK`. */
  1: string json,
  /** The name of its gRPC status: `OK`, `NOT_FOUND`, ... */
  2: string status,
  /** What it has said with another status than `OK`. */
  3: string detail,
}

/** Any node answers. Calls of a connection are made one after the other: one that waits keeps those behind it waiting. */
service Weft {
  /** Answers when the node does. */
  void ping(),

  /** Publishes an event, and answers when it is on the disks of a majority. */
  Receipt publish(1: string topic, 2: Event event) throws (1: WeftError error),
  /** Publishes many. One result for each, in their order. */
  list<PublishResult> publishMany(1: PublishRequest publish) throws (1: WeftError error),

  /** Publishes an event and waits for one reply, up to 600,000 ms. 0: 10,000. */
  Event request(1: string topic, 2: Event event, 3: i32 timeout_ms) throws (1: WeftError error),
  /** The same for up to so many replies: those that came in time, at least one. */
  list<Event> requestMany(1: string topic, 2: Event event, 3: i32 timeout_ms, 4: i32 replies_max)
      throws (1: WeftError error),
  /** Replies to an event that asks for it: `reply_to` is its header `weft-reply-to`. */
  void reply(1: string reply_to, 2: Event event) throws (1: WeftError error),

  /** Takes events of a group; the connection is a consumer of it from then on. What it has not acked when it ends goes to
   * other consumers at once. */
  list<Delivery> poll(1: PollRequest poll) throws (1: WeftError error),
  /** These events are handled, and do not come again. Answers when that is committed. Events that this connection does not have throw
   * FAILED_PRECONDITION; the others are acked all the same. */
  void ack(1: list<string> tokens) throws (1: WeftError error),
  /** The same, with what it has come to: up to 4 KiB for publishers that wait for it (HANDLED). */
  void ackWithResult(1: list<string> tokens, 2: binary result) throws (1: WeftError error),
  /** They could not be handled, and come again after `delay_ms`. 0: the group's backoff. */
  void nack(1: list<string> tokens, 2: i32 delay_ms, 3: string reason) throws (1: WeftError error),
  /** They never can be: they go to the group's dead-letter topic. */
  void park(1: list<string> tokens, 2: string reason) throws (1: WeftError error),
  /** They take longer: their ack deadline begins anew. */
  void extend(1: list<string> tokens) throws (1: WeftError error),
  /** The connection does not consume from the group any more. */
  void leave(1: string topic, 2: string group) throws (1: WeftError error),

  /** Reads events without a group. */
  Observed observe(1: ObserveRequest observe) throws (1: WeftError error),

  Topic createTopic(1: Topic topic) throws (1: WeftError error),
  TopicDescription describeTopic(1: string topic) throws (1: WeftError error),
  /** Of a namespace; empty: `default`. */
  list<Topic> listTopics(1: string name_space) throws (1: WeftError error),
  Topic configureTopic(1: string topic, 2: i32 dedup_window_ms) throws (1: WeftError error),
  /** With its events. */
  void deleteTopic(1: string topic) throws (1: WeftError error),

  /** Before it has a consumer; the first poll does it, too. */
  Group createGroup(1: Group group) throws (1: WeftError error),
  GroupDescription describeGroup(1: string topic, 2: string group) throws (1: WeftError error),
  list<Group> listGroups(1: string topic) throws (1: WeftError error),
  Group configureGroup(1: string topic, 2: string group, 3: GroupSettings settings) throws (1: WeftError error),
  void deleteGroup(1: string topic, 2: string group) throws (1: WeftError error),
  /** The events from `first` to `last` of a partition count as acked. Returns how many that has changed. */
  i64 skipEvents(1: string topic, 2: string group, 3: i32 partition, 4: i64 first, 5: i64 last)
      throws (1: WeftError error),
  /** Those of them that are acked are given out once more. */
  i64 redeliverEvents(1: string topic, 2: string group, 3: i32 partition, 4: i64 first, 5: i64 last)
      throws (1: WeftError error),

  /**
   * Has the events of a group pushed to a service, `thrift:Billing/handle`, in place of the handler it had. A group that is new
   * is created. Events wait while nobody serves it. */
  Handler bindHandler(1: string topic, 2: string group, 3: string handler) throws (1: WeftError error),
  /** The group stays where it is. */
  void unbindHandler(1: string topic, 2: string group) throws (1: WeftError error),
  list<Handler> listHandlers(1: string topic) throws (1: WeftError error),
  /** What has become of an event that its handler had only accepted. */
  void finishEvent(1: string token, 2: HandleResult result) throws (1: WeftError error),

  /** Registers an instance, or changes what was registered of the same address. */
  Registration registerInstance(1: Instance instance) throws (1: WeftError error),
  /** Keeps a lease; returns its time in milliseconds. NOT_FOUND when it has run out: register again. */
  i32 renewInstance(1: i64 instance) throws (1: WeftError error),
  void deregisterInstance(1: i64 instance) throws (1: WeftError error),
  list<InstanceStatus> listInstances(1: string service_name) throws (1: WeftError error),
  /** Of a namespace; empty: `default`. */
  list<Service> listServices(1: string name_space) throws (1: WeftError error),
  /**
   * Calls a method of a gRPC service by its name, `shop.Cart/Get`, with a message in protobuf's JSON. `timeout_ms` 0: the service's
   * own timeout, if it has one. Thrift services need none of this: their own clients call them through any node. */
  CallResult callMethod(1: string method, 2: string json, 3: i32 timeout_ms) throws (1: WeftError error),

  Schedule createSchedule(1: Schedule schedule) throws (1: WeftError error),
  ScheduleDescription describeSchedule(1: string schedule) throws (1: WeftError error),
  /** Of a namespace; empty: `default`. */
  list<Schedule> listSchedules(1: string name_space) throws (1: WeftError error),
  /** Stops it for a while, or has it go on. */
  Schedule pauseSchedule(1: string schedule, 2: bool paused) throws (1: WeftError error),
  void deleteSchedule(1: string schedule) throws (1: WeftError error),
  /** Publishes its event now. */
  Receipt fireSchedule(1: string schedule) throws (1: WeftError error),
  Ticket describeTicket(1: string topic, 2: i32 partition, 3: i64 ticket) throws (1: WeftError error),
  /** Unless it has been delivered: the answer says which. */
  Ticket cancelTicket(1: string topic, 2: i32 partition, 3: i64 ticket) throws (1: WeftError error),

  ClusterStatus getStatus() throws (1: WeftError error),
}
