//! The features that need a feature level, and the level of each.
//!
//! A cluster runs at one level, and each node supports all levels up to its own. A feature is used only if the cluster runs at its
//! level, so no node receives data that it cannot read. Features up to [`SERVING_LEVEL_MIN`] remain only for code that replays stored
//! entries or writes the data directory.

/// The highest feature level that this version supports.
pub const FEATURE_LEVEL: u32 = 7;

/// The lowest feature level at which this version serves clients. A cluster below it is first raised to it.
pub const SERVING_LEVEL_MIN: u32 = 6;

/// Declares [`Feature`] from a table, because an enum's discriminants cannot repeat.
macro_rules! features {
    ($($(#[$doc:meta])+ $name:ident = $level:literal,)+) => {
        /// A stored format, peer message or behaviour that older nodes do not support.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum Feature {
            $($(#[$doc])+ $name,)+
        }

        impl Feature {
            /// Returns the lowest feature level that has this feature.
            pub const fn level(self) -> u32 {
                match self {
                    $(Feature::$name => $level,)+
                }
            }
        }

        $(const _: () = assert!($level <= FEATURE_LEVEL);)+
    };
}

// The level of a released feature never changes. Add a feature only for a new stored format or peer message.
features! {
    /// Filters and named observers.
    Filters = 2,
    /// The registry validates a group's dead-letter topic. Older replicas would accept what newer ones reject.
    DeadLetterTopicChecks = 2,
    /// A restore keeps offsets, log times and topic IDs, and a backup includes delayed events.
    Backups = 3,
    /// Service discovery can keep a service that has no instances.
    DeclaredServices = 3,
    /// Partitioners other than `weft`. Older nodes would put keys in other partitions.
    Partitioners = 3,
    /// Events with `empty_key`, `null_data` and `raw_headers`. Older nodes would drop these fields.
    ExtendedEvents = 3,
    /// The Kafka listener, and topics with any name that Kafka allows.
    Kafka = 3,
    /// Principal names with spaces or non-ASCII characters.
    UnicodePrincipals = 3,
    /// Roles that are limited to methods, and the `tap` permission.
    MethodRoles = 3,
    /// Offsets and IDs are not reused after a restore, a recovery or the re-creation of a topic.
    Histories = 4,
    /// Only an event's size limits its key and its raw headers, and an empty key counts as a key for compaction.
    LargeFields = 4,
    /// A topic can be truncated, gain partitions, lower its size limit, and have Kafka settings or a compaction deadline.
    TopicChanges = 4,
    /// Replicas enforce the rules between topic features. Below this level the proposer does, because older replicas would
    /// accept what newer ones reject.
    TopicRules = 4,
    /// Splits can fall back, slots keep serving while they move or get a new epoch, keys in paths are decoded, and nodes
    /// can use each other's spare rate.
    CallIsolation = 4,
    /// Idempotency keys and queued calls.
    DurableCalls = 4,
    /// A data directory records its cluster's level, so that older binaries reject it.
    RecordedLevel = 4,
    /// A data directory can have body files.
    BodyFiles = 4,
    /// Replicas repair damaged offset ranges from each other, and record the ranges whose loss an operator has accepted.
    RangeRepair = 5,
    /// Services identify callers by a cookie or a claim, and list the statuses of calls that did not run.
    DurableCallRules = 5,
    /// The deletion of a topic can require its ID.
    TopicDeletionById = 5,
    /// Sealed segments have index files.
    StoredIndexes = 5,
    /// A replica fetches only the data that it lacks, from any replica.
    IncrementalTransfers = 5,
    /// Operators can limit and cancel moves, move a replica, and change the replication factor.
    MoveControl = 5,
    /// Shards record consistent cuts, and a backup includes credentials.
    ConsistentCuts = 5,
    /// Users authenticate with SCRAM.
    ScramUsers = 5,
    /// Agents, TCP services, aliases, public routes, wildcard hosts, cookie keys and the `serve` permission.
    Workloads = 5,
    /// A compacted topic with Kafka's partitioner can gain partitions, and the registry records key lookups, which exclude that.
    CompactedGrowth = 5,
    /// Mirrors, and the read-only topics that they write.
    Mirrors = 5,
    /// The registry records which switch has restricted writes.
    WriteModeOwner = 6,
    /// The registry records whether a user's SCRAM credentials are one password.
    SeparatePasswords = 6,
    /// Thrift instances can be registered for sessions, and with the zlib transport.
    ThriftSessions = 6,
    /// A data directory has a second copy of its manifest and of each state file.
    CheckpointCopies = 6,
    /// The leaders of a cluster that was below level 5 stay where they are until its nodes change.
    KeptLeaders = 6,
    /// Filters with `in` and `matches`.
    FilterOperators = 6,
    /// The registry stores the keys with which a webhook's requests are signed.
    SignedWebhooks = 6,
    /// An HTTP service can be a handler.
    HttpHandlers = 6,
    /// A consumer group has a rate limit, a concurrency limit, or a header whose values take turns.
    GroupLimits = 6,
    /// A mirror records partial cuts, gaps and the fence of its source, and sets topics aside.
    PartialCuts = 6,
    /// The registry records the time of the last full backup.
    BackupTimes = 6,
    /// A planned switch carries producers' sessions, its source redirects clients, and a mirror can be reversed.
    Redirects = 6,
    /// Agents connect to each other; instances can be busy or draining.
    DirectConnections = 6,
    /// Roles that grant nothing, and report what they would deny.
    TrialRoles = 6,
    /// The agents of Kubernetes pods announce themselves, and service discovery registers their ports.
    PodAgents = 6,
    /// A restore creates many topics in one commit.
    BatchedRestores = 6,
    /// The offsets of an idle Kafka group do not expire. Older replicas would delete them.
    LastingKafkaOffsets = 7,
    /// A data directory records the files that it must contain, and their lengths.
    RecordedFiles = 7,
    /// An opaque token does not select the record of an idempotency key. Older nodes would not find the record.
    CallKeyOwners = 7,
    /// The registry gives a new idempotency window a time to live for its queued calls.
    DefaultQueueTtl = 7,
    /// The registry stores whether a Thrift service has sessions, and gives them to new ones.
    DefaultThriftSessions = 7,
    /// The registry rejects a change that gives real calls to the instances that calls were mirrored to.
    FormerMirrorChecks = 7,
    /// The registry records who has registered an instance without a lease.
    InstanceOwners = 7,
    /// The registry stores whether access control is enforced.
    ClusterAccessMode = 7,
    /// A consumer group belongs to its creator, and roles can name groups.
    GroupOwners = 7,
    /// The registry records which instances and webhooks must not be reached at a node's own addresses.
    LocalTargetRules = 7,
    /// The registry stores the wanted replication factor, whatever the number of nodes.
    WantedReplication = 7,
    /// Batches with several event IDs are deduplicated, no ID is evicted, and topics that deduplicate can gain partitions.
    BatchedIds = 7,
    /// The registry rejects a change that makes overlapping routes public in two namespaces.
    ExclusivePublicRoutes = 7,
    /// A node relays and accepts detours. This depends on the level that the node supports, not on the cluster's.
    Detours = 7,
    /// A checkpoint stores the large parts of a shard's state separately, and rewrites only those that changed.
    CheckpointParts = 7,
    /// Any node accepts the acks of polled deliveries, and a webhook can be bound without its handshake.
    ConsumerSessions = 7,
    /// A job can be postponed or cancelled, and a group can keep the results of its jobs.
    JobStates = 7,
    /// A switch expires until its source is sealed, and carries the source's term, locks and awaited events. A mirror stores its selection.
    ExpiringSwitches = 7,
    /// A topic's size limit applies to compressed Kafka batches.
    CompressedBatchLimits = 7,
    /// A topic accepts no publishes while it is being restored.
    ReadOnlyRestores = 7,
    /// Event IDs and producer names belong to their publisher, and the registry rejects closing a path that stays public.
    TenantScopes = 7,
    /// The name of a Kubernetes Service's port does not select its protocol.
    UndeclaredPorts = 7,
    /// The registry remembers across registrations that an instance's agent has responded at its address.
    VerifiedAddresses = 7,
}
