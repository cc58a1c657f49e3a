//! The plan of a run: the cluster size, the workload options and the fault schedule, all derived from a seed.

use std::collections::BTreeSet;
use std::time::Duration;

use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng};
use weft_cluster_registry::registry::limits::FEATURE_LEVEL;

use crate::firewall::Rule;
use crate::mix::Activity;
use crate::settings::{self, Setting};

/// The minimum duration of the fault phase.
pub(crate) const STORM: Duration = Duration::from_secs(15);

/// How long the node that a `Fault::Challenge` kills stays down. Writes must resume without it.
pub const CHALLENGE_DOWNTIME: Duration = Duration::from_secs(5);

/// Long enough that no node is replaced in a normal run.
const FORGET_AFTER: Duration = Duration::from_secs(600);

/// The default of `thrift.call_timeout`.
const THRIFT_TIMEOUT: Duration = Duration::from_secs(60);

/// The parameters of one run.
#[derive(Clone, Debug)]
pub struct Plan {
    /// The source of all randomness.
    pub seed: u64,
    /// The total number of nodes, including edge nodes. Random plans have 3 to 7.
    pub nodes: usize,
    /// The last `late` nodes do not bootstrap the cluster. They start with a `Fault::Join`.
    pub late: usize,
    /// The last `edges` nodes are edge nodes.
    pub edges: usize,
    /// The last `guests` nodes run on the host of the preceding node and start with it, because turmoil's work grows
    /// with the cube of its hosts. Faults must not target them.
    pub guests: usize,
    /// The last `standby_nodes` nodes form further clusters, each with as many nodes as the first and half as many shards.
    pub standby_nodes: usize,
    /// Shards of the cluster.
    pub shards: u32,
    /// Partitions of the workload's topic.
    pub partitions: u32,
    /// Each fault with its start time, counted from when the cluster is up.
    pub faults: Vec<(Duration, Fault)>,
    /// How long the workload runs after the cluster is up.
    pub storm: Duration,
    /// Once the storm begins, syncs on all disks report success but persist nothing.
    pub disks_lie: bool,
    /// The behaviour of the group's consumers.
    pub group: ConsumerBehaviour,
    /// Both instances of the service have the first node as their home.
    pub one_home: bool,
    /// Segments are scrubbed every 2 s, and a corrupted disk must be repaired by the end.
    pub heals: bool,
    /// Stored files are damaged, removed and hidden on all nodes during the storm. Requires `heals` and three nodes.
    pub damages_files: bool,
    /// The number of idempotent producers.
    pub producers: u64,
    /// Records the nodes' queue gauges in the history.
    pub gauges: bool,
    /// The highest feature level that the nodes support at the start.
    pub feature_level: u32,
    /// The topic deduplicates by event ID, and some publishers wait until the group has handled their events.
    pub work: bool,
    /// The group has a filter and a delivery limit, and `workload::selective` replaces the plain publisher.
    pub selective: bool,
    /// Adds Thrift clients and instances.
    pub thrift: bool,
    /// Registers the Thrift instances for sessions.
    pub thrift_sessions: bool,
    /// The value of `thrift.call_timeout`.
    pub thrift_timeout: Duration,
    /// The port of each node's Kafka listener. `None` disables the listener.
    pub kafka_port: Option<u16>,
    /// A node that is down for longer than this is replaced.
    pub forget_after: Duration,
    /// Number of clients that call the owned counter service. With 0 the service does not exist.
    pub counter_callers: usize,
    /// Nodes enforce access control, and clients authenticate with an administrator's token.
    pub enforces_access: bool,
    /// The last `unconfigured` nodes have the default `[access]` settings, even with `enforces_access`.
    pub unconfigured: usize,
    /// The maximum number of proposals in flight per shard.
    pub in_flight_max: usize,
    /// Overrides `raft.accept_timeout`.
    pub accept_timeout: Option<Duration>,
    /// Further configuration of all nodes.
    pub settings: Vec<Setting>,
    /// The optional workloads and operator actions. Set them with [`Plan::with_activities`].
    pub activities: BTreeSet<Activity>,
    /// Multiplies the pauses between the clients' requests, which leaves CPU time for many workloads at once.
    pub slowdown: u32,
    /// What clients may expect, beyond the guarantees that hold under all faults.
    pub expects: Expectation,
}

/// The availability that a plan requires.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Expectation {
    /// Any request may fail during the storm.
    Recovery,
    /// Only a zone fails, so writes must continue (P17).
    ZoneTolerance,
    /// All disruptions are planned, so no client may get an error (P10).
    NoErrors,
    /// Every node reaches a majority, so the clients of every node must make progress (P20).
    Progress,
}

/// How consumers of the group behave while the storm lasts.
#[derive(Clone, Copy, Debug)]
pub struct ConsumerBehaviour {
    /// Usually short, so that ignored events are redelivered within the run.
    pub ack_deadline: Duration,
    /// Deliveries per thousand after which the consumer leaves and rejoins.
    pub leaves_per_mille: u32,
    /// Deliveries per thousand that are ignored: neither acked nor nacked.
    pub forgets_per_mille: u32,
    /// Deliveries per thousand that are nacked.
    pub nacks_per_mille: u32,
    /// Deliveries per thousand that are dead-lettered.
    pub parks_per_mille: u32,
    /// The number of consumers that never read their deliveries.
    pub slow: usize,
}

impl Default for ConsumerBehaviour {
    fn default() -> ConsumerBehaviour {
        ConsumerBehaviour {
            ack_deadline: Duration::from_secs(3),
            leaves_per_mille: 3,
            forgets_per_mille: 15,
            nacks_per_mille: 15,
            parks_per_mille: 5,
            slow: 0,
        }
    }
}

/// A fault or an operator action. Nodes are numbered from 0, and `away` is the downtime.
#[derive(Clone, Debug, PartialEq)]
pub enum Fault {
    /// The power of some nodes fails at one moment; they come back after `away`.
    PowerLoss { nodes: Vec<usize>, away: Duration },
    /// A process is killed; the page cache survives.
    Kill { node: usize, away: Duration },
    /// A process is killed, and restarts with an empty data directory.
    Replace { node: usize, away: Duration },
    /// A process shuts down gracefully and is restarted.
    Stop { node: usize },
    /// An instance of the called service crashes, and restarts after `away`.
    Instance { instance: usize, away: Duration },
    /// All messages from and to an instance are held and delivered at the end.
    InstancePause { instance: usize, lasts: Duration },
    /// All messages from and to a node are held and delivered at the end, as if the node had been paused.
    Pause { node: usize, lasts: Duration },
    /// Separates the nodes in `side` from the others. With `clients`, it also separates them from the clients.
    Partition { side: Vec<usize>, clients: bool, lasts: Duration },
    /// Two nodes cannot reach each other, but all others reach both.
    Cut { nodes: [usize; 2], lasts: Duration },
    /// Messages from `from` to the other nodes are lost. The opposite direction works.
    OneWay { from: usize, lasts: Duration },
    /// Messages from the other nodes to `node` are lost. The opposite direction works.
    Deaf { node: usize, lasts: Duration },
    /// Some traffic between nodes is dropped for the rest of the run, also after the storm.
    Firewall(Vec<Rule>),
    /// Every node drops and duplicates some datagrams.
    Loss { lost_per_mille: u32, doubled_per_mille: u32, lasts: Duration },
    /// Messages take up to this long.
    Delay { up_to: Duration, lasts: Duration },
    /// One bit of a file of the journal or of a segment flips, while the process is down.
    BitFlip { node: usize, seed: u64 },
    /// One bit of each segment file flips, while the process is down.
    CorruptSegments { node: usize, seed: u64 },
    /// Writes and syncs of a disk fail: EIO.
    FailingDisk { node: usize, lasts: Duration },
    /// A disk has only `free_bytes` left, and then returns ENOSPC.
    FullDisk { node: usize, free_bytes: u64, lasts: Duration },
    /// A late node starts for the first time.
    Join { node: usize },
    /// Disk work blocks.
    HungDisk { node: usize, lasts: Duration },
    /// Each disk call takes `by`.
    SlowDisk { node: usize, by: Duration, lasts: Duration },
    /// Each sync takes `by`, while writes to the page cache are not delayed.
    SlowSyncs { node: usize, by: Duration, lasts: Duration },
    /// Messages from and to a node take up to this long.
    SlowLinks { node: usize, up_to: Duration, lasts: Duration },
    /// A node's disk is copied. After `later`, the copy replaces the disk while the process is down for `away`. With
    /// `forged`, the copy keeps the current start count, so that peers cannot detect it.
    OldDisk { node: usize, later: Duration, away: Duration, forged: bool },
    /// All shards are transferred to a node. At `after` into the transfer, the node is killed (or, with `paused`,
    /// paused) for `away`.
    DeadSuccessor { node: usize, after: Duration, paused: bool, away: Duration },
    /// An operator polls the status of all nodes for up to `patience`. As soon as one claims that the cluster tolerates a
    /// failure, `node` is killed for [`CHALLENGE_DOWNTIME`]. `guarantees::tolerance` checks that writes resume.
    Challenge { node: usize, patience: Duration },
    /// A client publishes this many bytes to a topic of its own, so that a node that is down has a backlog.
    Burst { bytes: usize },
    /// An operator drains a node. The history records when the drain is complete.
    Drain { node: usize },
    /// A node is restarted as a version that supports this feature level.
    Version { node: usize, feature_level: u32 },
    /// An operator finalizes an upgrade. The history records the result.
    Finalize,
    /// A node's wall clock jumps.
    Clock { node: usize, by_ms: i64 },
}

impl Fault {
    /// Returns the fault's duration, which spaces it from the next fault.
    pub fn lasts(&self) -> Duration {
        match self {
            Fault::PowerLoss { away, .. }
            | Fault::Kill { away, .. }
            | Fault::Replace { away, .. }
            | Fault::DeadSuccessor { away, .. }
            | Fault::Instance { away, .. } => *away,
            Fault::Pause { lasts, .. }
            | Fault::InstancePause { lasts, .. }
            | Fault::Partition { lasts, .. }
            | Fault::Cut { lasts, .. }
            | Fault::OneWay { lasts, .. }
            | Fault::Deaf { lasts, .. }
            | Fault::Loss { lasts, .. }
            | Fault::Delay { lasts, .. }
            | Fault::FailingDisk { lasts, .. }
            | Fault::FullDisk { lasts, .. }
            | Fault::SlowDisk { lasts, .. }
            | Fault::SlowSyncs { lasts, .. }
            | Fault::SlowLinks { lasts, .. }
            | Fault::HungDisk { lasts, .. } => *lasts,
            Fault::BitFlip { .. }
            | Fault::CorruptSegments { .. }
            | Fault::Join { .. }
            | Fault::Drain { .. }
            | Fault::Version { .. }
            | Fault::Finalize
            | Fault::Burst { .. }
            | Fault::Stop { .. } => Duration::from_secs(1),
            Fault::OldDisk { later, away, .. } => *later + *away,
            Fault::Challenge { patience, .. } => *patience + CHALLENGE_DOWNTIME,
            Fault::Clock { .. } | Fault::Firewall(_) => Duration::ZERO,
        }
    }
}

/// A year in milliseconds.
pub const YEAR_MS: i64 = 365 * 24 * 3600 * 1000;

impl Plan {
    /// Derives a plan with random faults from a seed.
    pub fn of(seed: u64) -> Plan {
        let mut rng = StdRng::seed_from_u64(seed ^ 0x5EED);
        let nodes = [3, 3, 3, 4, 5, 5, 7][rng.random_range(0..if seed % 5 == 4 { 7 } else { 3 })];
        let mut plan = Plan {
            seed,
            nodes,
            late: 0,
            edges: 0,
            guests: 0,
            standby_nodes: 0,
            shards: [4, 8][rng.random_range(0..2)],
            partitions: rng.random_range(2..=6),
            faults: Vec::new(),
            storm: STORM,
            disks_lie: false,
            group: ConsumerBehaviour::default(),
            one_home: false,
            heals: false,
            damages_files: false,
            producers: 2,
            gauges: false,
            feature_level: FEATURE_LEVEL,
            work: false,
            selective: false,
            thrift: false,
            thrift_sessions: false,
            thrift_timeout: THRIFT_TIMEOUT,
            kafka_port: None,
            forget_after: FORGET_AFTER,
            counter_callers: 0,
            enforces_access: false,
            unconfigured: 0,
            in_flight_max: if seed % 3 == 1 { [4, 2, 8][(seed / 3 % 3) as usize] } else { 1 },
            accept_timeout: None,
            settings: Vec::new(),
            activities: BTreeSet::new(),
            slowdown: 1,
            expects: Expectation::Recovery,
        };
        plan.draw_faults(&mut rng);
        // Each of these has its own generator, so that adding one does not change the other faults of a seed.
        if seed % 4 == 3 {
            plan.draw_disk_faults(&mut StdRng::seed_from_u64(seed ^ 0xD15C));
        }
        if seed % 8 == 5 {
            plan.draw_old_disk(&mut StdRng::seed_from_u64(seed ^ 0x01D));
        }
        if seed % 8 == 1 {
            plan.draw_slow_disk(&mut StdRng::seed_from_u64(seed ^ 0x510));
        }
        if seed % 8 == 6 {
            plan.draw_dead_successors(&mut StdRng::seed_from_u64(seed ^ 0x4E12));
        }
        // The deduplication window is a time span, so a clock jump of a year would empty it.
        plan.work = seed % 8 == 2 && !plan.faults.iter().any(|(_, fault)| matches!(fault, Fault::Clock { .. }));
        plan.counter_callers = if seed % 5 == 2 { 3 } else { 0 };
        plan.damages_files = seed.is_multiple_of(6) && nodes == 3 && !(0..nodes).any(|node| plan.corrupts(node));
        plan.heals = plan.damages_files;
        plan.thrift = seed.is_multiple_of(4);
        if seed.is_multiple_of(2) {
            plan.draw_instance_faults(&mut StdRng::seed_from_u64(seed ^ 0xCA11));
        } else {
            plan.draw_challenge(&mut StdRng::seed_from_u64(seed ^ 0xC1A1));
        }
        // The remaining seeds keep the settings that most clusters have.
        if !seed.is_multiple_of(7) {
            plan.settings = settings::draw(&mut StdRng::seed_from_u64(seed ^ 0x5E77));
        }
        plan
    }

    /// A run without faults.
    pub fn calm(seed: u64) -> Plan {
        Plan {
            seed,
            nodes: 3,
            late: 0,
            edges: 0,
            guests: 0,
            standby_nodes: 0,
            shards: 4,
            partitions: 3,
            faults: Vec::new(),
            storm: Duration::from_secs(5),
            disks_lie: false,
            group: ConsumerBehaviour::default(),
            one_home: false,
            heals: false,
            damages_files: false,
            producers: 2,
            gauges: false,
            feature_level: FEATURE_LEVEL,
            work: false,
            selective: false,
            thrift: false,
            thrift_sessions: false,
            thrift_timeout: THRIFT_TIMEOUT,
            kafka_port: None,
            forget_after: FORGET_AFTER,
            counter_callers: 0,
            enforces_access: false,
            unconfigured: 0,
            in_flight_max: 1,
            accept_timeout: None,
            settings: Vec::new(),
            activities: BTreeSet::new(),
            slowdown: 1,
            expects: Expectation::Recovery,
        }
    }

    /// Returns the index of the host on which a node runs.
    pub(crate) fn host(&self, node: usize) -> usize {
        node.min(self.nodes - self.guests - 1)
    }

    fn draw_faults(&mut self, rng: &mut StdRng) {
        let mut at = Duration::from_millis(rng.random_range(500..2_000));
        // A node with a corrupted disk counts as lost, so a run corrupts at most one. Power losses need no such limit,
        // because synced data survives them.
        let mut corrupted = false;
        while at < STORM {
            let fault = self.draw(rng, &mut corrupted);
            let next = fault.lasts();
            self.faults.push((at, fault));
            // Faults are usually sequential, but one in four is overlapped by the next.
            at += if rng.random_bool(0.25) { next / 3 } else { next };
            at += Duration::from_millis(rng.random_range(100..2_500));
        }
        self.storm = self.storm.max(at);
    }

    /// Adds failing or full disks, which may overlap other faults.
    fn draw_disk_faults(&mut self, rng: &mut StdRng) {
        for _ in 0..rng.random_range(1..3) {
            let node = rng.random_range(0..self.nodes);
            let at = Duration::from_millis(rng.random_range(500..14_000));
            let lasts = Duration::from_millis(rng.random_range(300..5_000));
            let fault = match rng.random_range(0..3) {
                0 => Fault::FailingDisk { node, lasts },
                // Below the watermark, but with space for the writes in flight.
                1 => Fault::FullDisk { node, free_bytes: rng.random_range(256 << 10..1 << 20), lasts },
                _ => Fault::FullDisk { node, free_bytes: rng.random_range(0..64 << 10), lasts },
            };
            self.faults.push((at, fault));
        }
        self.faults.sort_by_key(|(at, _)| *at);
    }

    /// Adds a node that restarts once and is later restored from an earlier copy of its disk. If a disk is corrupted in
    /// this run, it is the same node: with two lost disks, some shards could lose their majority.
    fn draw_old_disk(&mut self, rng: &mut StdRng) {
        let corrupted = self.faults.iter().find_map(|(_, fault)| match fault {
            Fault::BitFlip { node, .. } => Some(*node),
            _ => None,
        });
        let drawn = rng.random_range(0..self.nodes);
        let node = corrupted.unwrap_or(drawn);
        let at = Duration::from_millis(rng.random_range(500..5_000));
        let later = Duration::from_millis(rng.random_range(4_000..8_000));
        let away = Duration::from_millis(rng.random_range(100..1_000));
        self.faults.push((at, Fault::OldDisk { node, later, away, forged: false }));
        self.faults.push((at + later / 4, Fault::Kill { node, away: away / 2 }));
        // An old copy is only rejected if a peer that saw the later start responds in time, and other faults can hide that peer.
        self.accept_timeout = Some(4 * STORM);
        self.faults.sort_by_key(|(at, _)| *at);
    }

    /// Adds a slow disk, which may overlap other faults.
    fn draw_slow_disk(&mut self, rng: &mut StdRng) {
        let node = rng.random_range(0..self.nodes);
        let at = Duration::from_millis(rng.random_range(500..10_000));
        let by = Duration::from_millis(rng.random_range(10..300));
        let lasts = Duration::from_millis(rng.random_range(1_000..8_000));
        self.faults.push((at, Fault::SlowDisk { node, by, lasts }));
        self.faults.sort_by_key(|(at, _)| *at);
    }

    /// Adds a pause of one disk and a pause of all disks, as snapshots of volumes cause. They may overlap other faults.
    pub(crate) fn draw_disk_pauses(&mut self, rng: &mut StdRng) {
        let one = rng.random_range(0..self.nodes);
        for nodes in [one..one + 1, 0..self.nodes] {
            let start = Duration::from_millis(rng.random_range(500..10_000));
            let lasts = Duration::from_millis(rng.random_range(2_000..20_000));
            for node in nodes {
                let at = start + Duration::from_millis(rng.random_range(0..500));
                self.faults.push((at, Fault::HungDisk { node, lasts }));
                self.storm = self.storm.max(at + lasts);
            }
        }
        self.faults.sort_by_key(|(at, _)| *at);
    }

    /// Adds nodes that are killed or paused while shards are transferred to them.
    fn draw_dead_successors(&mut self, rng: &mut StdRng) {
        for _ in 0..rng.random_range(1..4) {
            let node = rng.random_range(0..self.nodes);
            let at = Duration::from_millis(rng.random_range(500..14_000));
            // Covers the time from the transfer request to the successor's first epoch.
            let after = Duration::from_millis(rng.random_range(0..80));
            let away = Duration::from_millis(rng.random_range(100..4_000));
            self.faults.push((at, Fault::DeadSuccessor { node, after, paused: rng.random_bool(0.5), away }));
        }
        self.faults.sort_by_key(|(at, _)| *at);
    }

    /// Challenges the health report at the moment that the last fault ends, when replicas are most likely to be behind.
    fn draw_challenge(&mut self, rng: &mut StdRng) {
        let at = self.faults.iter().map(|(at, fault)| *at + fault.lasts()).max().unwrap_or_default();
        let challenge = Fault::Challenge { node: rng.random_range(0..self.nodes), patience: Duration::from_secs(4) };
        self.storm = self.storm.max(at + challenge.lasts());
        self.faults.push((at, challenge));
    }

    /// Adds instance crashes, which may overlap other faults.
    fn draw_instance_faults(&mut self, rng: &mut StdRng) {
        for _ in 0..rng.random_range(1..4) {
            let at = Duration::from_millis(rng.random_range(500..14_000));
            let away = Duration::from_millis(rng.random_range(100..3_000));
            self.faults.push((at, Fault::Instance { instance: rng.random_range(0..2), away }));
        }
        self.faults.sort_by_key(|(at, _)| *at);
    }

    fn draw(&self, rng: &mut StdRng, corrupted: &mut bool) -> Fault {
        let node = rng.random_range(0..self.nodes);
        let ms = |rng: &mut StdRng, from, to| Duration::from_millis(rng.random_range(from..to));
        match rng.random_range(0..20) {
            0..3 => Fault::Kill { node, away: ms(rng, 100, 4_000) },
            3..5 => Fault::PowerLoss { nodes: vec![node], away: ms(rng, 100, 4_000) },
            5 => Fault::PowerLoss { nodes: self.some(rng, 2), away: ms(rng, 100, 3_000) },
            6 => Fault::PowerLoss { nodes: (0..self.nodes).collect(), away: ms(rng, 100, 1_000) },
            7..9 => Fault::Pause { node, lasts: ms(rng, 200, 4_000) },
            9..12 => {
                let side = self.some(rng, 1 + self.nodes / 3);
                Fault::Partition { side, clients: rng.random_bool(0.5), lasts: ms(rng, 500, 5_000) }
            }
            12..14 => Fault::OneWay { from: node, lasts: ms(rng, 500, 4_000) },
            14..16 => Fault::Loss {
                lost_per_mille: rng.random_range(10..200),
                doubled_per_mille: rng.random_range(0..100),
                lasts: ms(rng, 500, 4_000),
            },
            16 => Fault::Delay { up_to: ms(rng, 20, 300), lasts: ms(rng, 500, 4_000) },
            17 if !*corrupted => {
                *corrupted = true;
                Fault::BitFlip { node, seed: rng.random() }
            }
            18 => Fault::HungDisk { node, lasts: ms(rng, 300, 5_000) },
            _ => Fault::Clock { node, by_ms: [YEAR_MS, -YEAR_MS, 5_000, -5_000][rng.random_range(0..4)] },
        }
    }

    fn some(&self, rng: &mut StdRng, most: usize) -> Vec<usize> {
        let count = rng.random_range(1..=most.min(self.nodes - 1));
        let mut nodes: Vec<usize> = (0..self.nodes).collect();
        (0..count).map(|_| nodes.remove(rng.random_range(0..nodes.len()))).collect()
    }

    /// Returns whether at most one node's clock jumps, so that the median of any three clocks is correct.
    pub fn has_reliable_median_clock(&self) -> bool {
        let jumped = self.faults.iter().filter_map(|(_, fault)| match fault {
            Fault::Clock { node, .. } => Some(*node),
            _ => None,
        });
        jumped.collect::<BTreeSet<_>>().len() <= 1
    }

    /// Returns the number of nodes that bootstrap the cluster.
    pub fn bootstrap_nodes(&self) -> usize {
        self.nodes - self.late
    }

    /// Returns whether the plan corrupts a node's disk. Its replicas may then end up fenced.
    pub fn corrupts(&self, node: usize) -> bool {
        let rot = |fault: &Fault| match fault {
            Fault::BitFlip { node: hit, .. } | Fault::CorruptSegments { node: hit, .. } => *hit == node,
            _ => false,
        };
        self.faults.iter().any(|(_, fault)| rot(fault))
    }
}
