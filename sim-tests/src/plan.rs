//! What a seed stands for: the size of the cluster and every fault, with its time.

use std::time::Duration;

use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng};
use weft_cluster_registry::registry::limits::FEATURE_LEVEL;

/// How long faults go on, at least.
const STORM: Duration = Duration::from_secs(15);

/// No node is replaced in a usual run.
const FORGET_AFTER: Duration = Duration::from_secs(600);

/// As the nodes have it by default.
const THRIFT_TIMEOUT: Duration = Duration::from_secs(60);

/// A whole run.
#[derive(Clone, Debug)]
pub struct Plan {
    /// All randomness comes from it.
    pub seed: u64,
    /// 3 to 7, and edge nodes.
    pub nodes: usize,
    /// So many of them, the last ones, are no founders: they start when a fault lets them join.
    pub late: usize,
    /// So many of these are edge nodes.
    pub edges: usize,
    /// So many of these, the last ones, run on the host of the node before them, and start when that does: turmoil's work grows with the
    /// cube of its hosts. No fault names them.
    pub guests: usize,
    /// Shards of the cluster.
    pub shards: u32,
    /// Partitions of the workload's topic.
    pub partitions: u32,
    /// When (after the cluster is up), what.
    pub faults: Vec<(Duration, Fault)>,
    /// How long the workload goes on after the cluster is up.
    pub storm: Duration,
    /// Syncs of all disks say yes and do nothing, from the storm's begin on.
    pub disks_lie: bool,
    /// The consumers' habits.
    pub group: Habits,
    /// Both instances of the service have the first node as their home.
    pub one_home: bool,
    /// Segments are scrubbed every 2 s, and a disk that has rotted must be whole again at the end.
    pub heals: bool,
    /// Producers with a session.
    pub producers: u64,
    /// The nodes' gauges of queues are written down.
    pub gauges: bool,
    /// The feature level of the version that all nodes begin with.
    pub feature_level: u32,
    /// The topic knows the ids of its events, and publishers wait until the group has handled theirs.
    pub work: bool,
    /// The group has a filter and a limit for deliveries, and its events come from `workload::picky` alone.
    pub picky: bool,
    /// Thrift clients call a service, too.
    pub thrift: bool,
    /// How long their calls may take.
    pub thrift_timeout: Duration,
    /// The port of each node's Kafka listener. `None` disables the listener.
    pub kafka_port: Option<u16>,
    /// A node that is away for longer is replaced.
    pub forget_after: Duration,
    /// Number of clients that call the owned counter service. With 0 the service does not exist.
    pub counter_callers: usize,
    /// Nodes enforce access: clients show the token of an administrator.
    pub guarded: bool,
    /// Proposals of a shard that are under way at a time.
    pub in_flight_max: usize,
    /// Overrides `raft.accept_timeout`.
    pub accept_timeout: Option<Duration>,
}

/// How consumers of the group behave while the storm lasts.
#[derive(Clone, Copy, Debug)]
pub struct Habits {
    /// Short, mostly, so that what a consumer forgets comes again within the run.
    pub ack_deadline: Duration,
    /// Of a thousand deliveries, so many make their consumer leave, and join again.
    pub leaves_per_mille: u32,
    /// And so many are forgotten: neither acked nor nacked.
    pub forgets_per_mille: u32,
    /// And so many are nacked.
    pub nacks_per_mille: u32,
    /// And so many are given up.
    pub parks_per_mille: u32,
    /// The first consumers do not read what is delivered to them: so many.
    pub slow: usize,
}

impl Default for Habits {
    fn default() -> Habits {
        Habits {
            ack_deadline: Duration::from_secs(3),
            leaves_per_mille: 3,
            forgets_per_mille: 15,
            nacks_per_mille: 15,
            parks_per_mille: 5,
            slow: 0,
        }
    }
}

/// Something that goes wrong. Nodes are numbered from 0.
#[derive(Clone, Debug, PartialEq)]
pub enum Fault {
    /// The power of some nodes fails at one moment; they come back after `away`.
    PowerLoss { nodes: Vec<usize>, away: Duration },
    /// A process is killed; the page cache survives.
    Kill { node: usize, away: Duration },
    /// A process is told to stop, drains, and is started again.
    Stop { node: usize },
    /// An instance of the service that is called dies, and comes back.
    Instance { instance: usize, away: Duration },
    /// All messages from and to an instance are held and delivered at the end.
    InstancePause { instance: usize, lasts: Duration },
    /// All messages from and to a node are held and delivered at the end, as if it had stood still.
    Pause { node: usize, lasts: Duration },
    /// Nodes on one side do not hear those of the other. With `clients`, they are on the other side.
    Partition { side: Vec<usize>, clients: bool, lasts: Duration },
    /// Two nodes do not hear each other; all others hear both.
    Cut { nodes: [usize; 2], lasts: Duration },
    /// What `from` sends to the other nodes is lost; it hears them.
    OneWay { from: usize, lasts: Duration },
    /// Every node loses, and doubles, some datagrams.
    Loss { lost_per_mille: u32, doubled_per_mille: u32, lasts: Duration },
    /// Messages take up to this long.
    Delay { up_to: Duration, lasts: Duration },
    /// One bit of a file of the journal or of a segment flips, while the process is down.
    BitFlip { node: usize, seed: u64 },
    /// One bit of each segment file flips, while the process is down.
    RottenSegments { node: usize, seed: u64 },
    /// Writes and syncs of a disk fail: EIO.
    FailingDisk { node: usize, lasts: Duration },
    /// A disk has room for so many bytes more: ENOSPC.
    FullDisk { node: usize, room: u64, lasts: Duration },
    /// A node that is no founder starts for the first time.
    Join { node: usize },
    /// Work on a disk does not return.
    HungDisk { node: usize, lasts: Duration },
    /// Each call to a disk takes so long.
    SlowDisk { node: usize, by: Duration, lasts: Duration },
    /// Each sync of a disk takes so long, while the page cache takes writes at once.
    SlowSyncs { node: usize, by: Duration, lasts: Duration },
    /// Messages from and to a node take up to this long.
    SlowLinks { node: usize, up_to: Duration, lasts: Duration },
    /// A node's disk is copied, and `later` the copy takes the disk's place, while the process is down for `away`. With
    /// `forged` the copy keeps the newest number of starts, so that nobody can tell.
    OldDisk { node: usize, later: Duration, away: Duration, forged: bool },
    /// All shards are handed to a node. `after` that began the node is killed, or, `paused`, stands still, for `away`.
    DeadSuccessor { node: usize, after: Duration, paused: bool, away: Duration },
    /// An operator has all that a node holds move to the others. It is noted when the node holds nothing any more.
    Drain { node: usize },
    /// A node is stopped and started as a version that knows this feature level.
    Version { node: usize, feature_level: u32 },
    /// An operator ends an upgrade; what he is told is noted.
    Finalize,
    /// A node's wall clock jumps.
    Clock { node: usize, by_ms: i64 },
}

impl Fault {
    /// How long the network must be left alone after it begins.
    pub fn lasts(&self) -> Duration {
        match self {
            Fault::PowerLoss { away, .. }
            | Fault::Kill { away, .. }
            | Fault::DeadSuccessor { away, .. }
            | Fault::Instance { away, .. } => *away,
            Fault::Pause { lasts, .. }
            | Fault::InstancePause { lasts, .. }
            | Fault::Partition { lasts, .. }
            | Fault::Cut { lasts, .. }
            | Fault::OneWay { lasts, .. }
            | Fault::Loss { lasts, .. }
            | Fault::Delay { lasts, .. }
            | Fault::FailingDisk { lasts, .. }
            | Fault::FullDisk { lasts, .. }
            | Fault::SlowDisk { lasts, .. }
            | Fault::SlowSyncs { lasts, .. }
            | Fault::SlowLinks { lasts, .. }
            | Fault::HungDisk { lasts, .. } => *lasts,
            Fault::BitFlip { .. }
            | Fault::RottenSegments { .. }
            | Fault::Join { .. }
            | Fault::Drain { .. }
            | Fault::Version { .. }
            | Fault::Finalize
            | Fault::Stop { .. } => Duration::from_secs(1),
            Fault::OldDisk { later, away, .. } => *later + *away,
            Fault::Clock { .. } => Duration::ZERO,
        }
    }
}

/// A year in milliseconds.
pub const YEAR_MS: i64 = 365 * 24 * 3600 * 1000;

impl Plan {
    /// The run of a seed.
    pub fn of(seed: u64) -> Plan {
        let mut rng = StdRng::seed_from_u64(seed ^ 0x5EED);
        let nodes = [3, 3, 3, 4, 5, 5, 7][rng.random_range(0..if seed % 5 == 4 { 7 } else { 3 })];
        let mut plan = Plan {
            seed,
            nodes,
            late: 0,
            edges: 0,
            guests: 0,
            shards: [4, 8][rng.random_range(0..2)],
            partitions: rng.random_range(2..=6),
            faults: Vec::new(),
            storm: STORM,
            disks_lie: false,
            group: Habits::default(),
            one_home: false,
            heals: false,
            producers: 2,
            gauges: false,
            feature_level: FEATURE_LEVEL,
            work: false,
            picky: false,
            thrift: false,
            thrift_timeout: THRIFT_TIMEOUT,
            kafka_port: None,
            forget_after: FORGET_AFTER,
            counter_callers: 0,
            guarded: false,
            in_flight_max: if seed % 3 == 1 { 4 } else { 1 },
            accept_timeout: None,
        };
        plan.draw_faults(&mut rng);
        // Random numbers of their own, so that the other seeds stay what they were.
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
        // The window for ids is one of time, and a year takes all of it away.
        plan.work = seed % 8 == 2 && !plan.faults.iter().any(|(_, fault)| matches!(fault, Fault::Clock { .. }));
        plan.counter_callers = if seed % 5 == 2 { 3 } else { 0 };
        plan.thrift = seed.is_multiple_of(4);
        if seed.is_multiple_of(2) {
            plan.draw_instance_faults(&mut StdRng::seed_from_u64(seed ^ 0xCA11));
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
            shards: 4,
            partitions: 3,
            faults: Vec::new(),
            storm: Duration::from_secs(5),
            disks_lie: false,
            group: Habits::default(),
            one_home: false,
            heals: false,
            producers: 2,
            gauges: false,
            feature_level: FEATURE_LEVEL,
            work: false,
            picky: false,
            thrift: false,
            thrift_timeout: THRIFT_TIMEOUT,
            kafka_port: None,
            forget_after: FORGET_AFTER,
            counter_callers: 0,
            guarded: false,
            in_flight_max: 1,
            accept_timeout: None,
        }
    }

    /// The node on whose host a node runs.
    pub(crate) fn host(&self, node: usize) -> usize {
        node.min(self.nodes - self.guests - 1)
    }

    fn draw_faults(&mut self, rng: &mut StdRng) {
        let mut at = Duration::from_millis(rng.random_range(500..2_000));
        // A node whose disk has rotted counts as lost: only one, and no more power losses of others' disks matter
        // to it, since theirs survive.
        let mut rotted = false;
        while at < STORM {
            let fault = self.draw(rng, &mut rotted);
            let next = fault.lasts();
            self.faults.push((at, fault));
            // Mostly one after the other, now and then a second one into the first.
            at += if rng.random_bool(0.25) { next / 3 } else { next };
            at += Duration::from_millis(rng.random_range(100..2_500));
        }
        self.storm = self.storm.max(at);
    }

    /// A disk that fails or fills, into whatever else happens.
    fn draw_disk_faults(&mut self, rng: &mut StdRng) {
        for _ in 0..rng.random_range(1..3) {
            let node = rng.random_range(0..self.nodes);
            let at = Duration::from_millis(rng.random_range(500..14_000));
            let lasts = Duration::from_millis(rng.random_range(300..5_000));
            let fault = match rng.random_range(0..3) {
                0 => Fault::FailingDisk { node, lasts },
                // Below the watermark, with room for what is under way.
                1 => Fault::FullDisk { node, room: rng.random_range(256 << 10..1 << 20), lasts },
                _ => Fault::FullDisk { node, room: rng.random_range(0..64 << 10), lasts },
            };
            self.faults.push((at, fault));
        }
        self.faults.sort_by_key(|(at, _)| *at);
    }

    /// A node comes back with an earlier state of its disk, and has started anew in between. It is the one whose disk rots, if
    /// one does: with two lost disks some shards may have lost their majority.
    fn draw_old_disk(&mut self, rng: &mut StdRng) {
        let rotted = self.faults.iter().find_map(|(_, fault)| match fault {
            Fault::BitFlip { node, .. } => Some(*node),
            _ => None,
        });
        let drawn = rng.random_range(0..self.nodes);
        let node = rotted.unwrap_or(drawn);
        let at = Duration::from_millis(rng.random_range(500..5_000));
        let later = Duration::from_millis(rng.random_range(4_000..8_000));
        let away = Duration::from_millis(rng.random_range(100..1_000));
        self.faults.push((at, Fault::OldDisk { node, later, away, forged: false }));
        self.faults.push((at + later / 4, Fault::Kill { node, away: away / 2 }));
        // An old copy is only rejected if a peer that saw the later start responds in time, and other faults can hide that peer.
        self.accept_timeout = Some(4 * STORM);
        self.faults.sort_by_key(|(at, _)| *at);
    }

    /// A disk that takes long for each call, into whatever else happens.
    fn draw_slow_disk(&mut self, rng: &mut StdRng) {
        let node = rng.random_range(0..self.nodes);
        let at = Duration::from_millis(rng.random_range(500..10_000));
        let by = Duration::from_millis(rng.random_range(10..300));
        let lasts = Duration::from_millis(rng.random_range(1_000..8_000));
        self.faults.push((at, Fault::SlowDisk { node, by, lasts }));
        self.faults.sort_by_key(|(at, _)| *at);
    }

    /// Nodes that die, or stand still, as they take shards over.
    fn draw_dead_successors(&mut self, rng: &mut StdRng) {
        for _ in 0..rng.random_range(1..4) {
            let node = rng.random_range(0..self.nodes);
            let at = Duration::from_millis(rng.random_range(500..14_000));
            // From the first question to the successor's first epoch.
            let after = Duration::from_millis(rng.random_range(0..80));
            let away = Duration::from_millis(rng.random_range(100..4_000));
            self.faults.push((at, Fault::DeadSuccessor { node, after, paused: rng.random_bool(0.5), away }));
        }
        self.faults.sort_by_key(|(at, _)| *at);
    }

    /// Instances that die, into whatever else happens.
    fn draw_instance_faults(&mut self, rng: &mut StdRng) {
        for _ in 0..rng.random_range(1..4) {
            let at = Duration::from_millis(rng.random_range(500..14_000));
            let away = Duration::from_millis(rng.random_range(100..3_000));
            self.faults.push((at, Fault::Instance { instance: rng.random_range(0..2), away }));
        }
        self.faults.sort_by_key(|(at, _)| *at);
    }

    fn draw(&self, rng: &mut StdRng, rotted: &mut bool) -> Fault {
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
            17 if !*rotted => {
                *rotted = true;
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

    /// Whether at most one node's clock jumps: then the median of any three is good.
    pub fn clocks_can_be_told(&self) -> bool {
        let jumped = self.faults.iter().filter_map(|(_, fault)| match fault {
            Fault::Clock { node, .. } => Some(*node),
            _ => None,
        });
        jumped.collect::<std::collections::BTreeSet<_>>().len() <= 1
    }

    /// Nodes that found the cluster.
    pub fn founders(&self) -> usize {
        self.nodes - self.late
    }

    /// Whether a node's disk has rotted in this run: it may end fenced.
    pub fn rots(&self, node: usize) -> bool {
        let rot = |fault: &Fault| match fault {
            Fault::BitFlip { node: hit, .. } | Fault::RottenSegments { node: hit, .. } => *hit == node,
            _ => false,
        };
        self.faults.iter().any(|(_, fault)| rot(fault))
    }
}
