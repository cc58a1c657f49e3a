//! The plan of a random seed: its faults, and its choice among all workloads and operator actions.

use std::collections::BTreeSet;

use clap::ValueEnum;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng};
use serde::Serialize;

use crate::plan::{ConsumerBehaviour, Expectation, Fault, Plan, STORM};
use crate::workload::kafka;
use crate::{firewall, zones};

/// A workload or an operator action. Publishers, a consumer group, gRPC callers and registry writers run in any case.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, ValueEnum)]
#[serde(rename_all = "kebab-case")]
pub enum Activity {
    /// Publishers that wait for the group, or rely on deduplication.
    Handled,
    /// Filtered, failing, expiring and delayed events.
    Selective,
    /// Thrift calls.
    Thrift,
    /// Calls and events for an owned, serial service.
    OwnedKeys,
    /// A pipeline that consumes the publishers' events or the Kafka transactions.
    Outputs,
    /// Clients that compete for a lock.
    Locks,
    /// Values with a time to live.
    ExpiringValues,
    /// Calls with idempotency keys.
    KeyedCalls,
    /// Queued calls, to the same service.
    QueuedCalls,
    /// Idempotent Kafka producers and a Kafka group.
    KafkaGroups,
    /// Transactional Kafka producers, with Kafka and native readers.
    Transactions,
    /// Some plain, keyed and queued calls take seconds.
    SlowCalls,
    /// The group takes seconds for some events.
    SlowHandlers,
    /// Changes the settings of topics, groups and services.
    ChangeSettings,
    /// Sets and removes quotas.
    ChangeQuotas,
    /// Truncates the topics of locks and outputs.
    Truncate,
    /// Adds partitions to topics.
    AddPartitions,
    /// Restarts the nodes, one at a time.
    RestartNodes,
    /// Deregisters, restarts and registers the instances, one at a time.
    RestartInstances,
    /// Drains a node.
    Drain,
    /// Takes backups, which are restored at the end.
    Backups,
    /// Replaces the clients' token, and revokes the old one.
    RotateTokens,
}

impl Activity {
    /// Returns the operator's actions, which follow the workloads.
    pub(crate) fn actions() -> impl Iterator<Item = Activity> {
        Activity::value_variants().iter().copied().filter(|activity| *activity >= Activity::ChangeSettings)
    }
}

/// Derives the plan of a seed. Omitting activities changes neither the faults nor the other choices.
pub fn plan(seed: u64, without: &[Activity]) -> Plan {
    let mut rng = StdRng::seed_from_u64(seed ^ 0xAC75);
    let probability = [0.3, 0.6, 0.9][rng.random_range(0..3)];
    let mut chosen: BTreeSet<_> =
        Activity::value_variants().iter().copied().filter(|_| rng.random_bool(probability)).collect();

    let mut plan = if firewall::is_lasting_seed(seed) {
        firewall::lasting_plan(seed)
    } else if zones::is_outage_seed(seed) {
        zones::outage_plan(seed)
    } else if matches!(seed % 9, 2 | 7) {
        // P10 needs a disruption.
        if !chosen.contains(&Activity::Drain) {
            chosen.insert(Activity::RestartNodes);
        }
        without_faults(seed, chosen.contains(&Activity::Drain))
    } else {
        with_faults(seed)
    };
    remove_conflicts(&plan, &mut chosen, &mut rng);

    // Simulated instances have no TLS, so by default all calls pass through their home nodes.
    if rng.random_bool(0.5) {
        plan.settings.push(("calls.direct".to_owned(), "all".to_owned()));
    }
    // The default, which follows the round-trip time.
    if plan.in_flight_max == 1 && rng.random_bool(0.75) {
        plan.in_flight_max = 0;
    }
    plan.with_activities(chosen.into_iter().filter(|activity| !without.contains(activity)))
}

fn without_faults(seed: u64, needs_spare_node: bool) -> Plan {
    let Plan { nodes, shards, partitions, in_flight_max, settings, .. } = Plan::of(seed);
    let nodes = nodes.clamp(3 + usize::from(needs_spare_node), 5);
    Plan {
        nodes,
        shards,
        partitions,
        in_flight_max,
        settings,
        storm: STORM,
        expects: Expectation::NoErrors,
        ..Plan::calm(seed)
    }
}

fn with_faults(seed: u64) -> Plan {
    let mut plan = Plan::of(seed);
    // A flipped bit excludes the file faults, which a long run must not miss by chance.
    if seed.is_multiple_of(12) && plan.nodes == 3 {
        plan.faults.retain(|(_, fault)| !matches!(fault, Fault::BitFlip { .. }));
        plan.damages_files = true;
        plan.heals = true;
    }
    // Odd seeds end with a challenge, which needs the other faults to be over.
    if seed % 6 == 4 {
        plan.draw_disk_pauses(&mut StdRng::seed_from_u64(seed ^ 0xF2EE));
    }
    plan
}

/// Removes the activities that cannot be judged together with the plan's faults, or with each other.
fn remove_conflicts(plan: &Plan, chosen: &mut BTreeSet<Activity>, rng: &mut StdRng) {
    use Activity::*;

    if plan.faults.iter().any(|(_, fault)| matches!(fault, Fault::Clock { .. })) {
        // Windows and times to live follow the clocks.
        chosen.retain(|it| !matches!(it, Handled | Selective | Locks | ExpiringValues | KeyedCalls | QueuedCalls));
    }
    if plan.expects == Expectation::ZoneTolerance {
        // The outage must be the only failure, and the plan has its own drain. Its disks have no space for restored copies.
        chosen.retain(|it| !matches!(it, RestartNodes | Drain | Backups));
    }
    if plan.expects == Expectation::Progress {
        // A node that stops may be the only path between two others.
        chosen.retain(|it| !matches!(it, RestartNodes | Drain));
    }
    if plan.nodes == 3 {
        chosen.remove(&Drain);
    }
    // The selective publisher replaces all others, and a pipeline would skip its expired events.
    if rng.random_bool(0.5) || (chosen.contains(&Outputs) && !chosen.contains(&Transactions)) {
        chosen.remove(&Selective);
    }
    if chosen.contains(&Selective) {
        chosen.remove(&Handled);
        chosen.remove(&SlowHandlers);
    }
    if !chosen.contains(&Outputs) && !chosen.contains(&Locks) {
        chosen.remove(&Truncate);
    }
}

impl Plan {
    /// Returns the plan with these activities, and with the options that they need.
    pub fn with_activities(self, activities: impl IntoIterator<Item = Activity>) -> Plan {
        let activities: BTreeSet<_> = activities.into_iter().collect();
        let has = |activity| activities.contains(&activity);
        // With a delivery limit, an event that a consumer does not settle in time can disappear without a trace in the history.
        let reliable =
            ConsumerBehaviour { leaves_per_mille: 0, forgets_per_mille: 0, nacks_per_mille: 0, ..self.group };
        let has_kafka_clients =
            has(Activity::KafkaGroups) || has(Activity::Transactions) || self.expects == Expectation::Progress;
        Plan {
            group: if has(Activity::Selective) { reliable } else { self.group },
            work: has(Activity::Handled),
            selective: has(Activity::Selective),
            producers: if has(Activity::Selective) { 0 } else { self.producers },
            thrift: has(Activity::Thrift),
            // A restarted instance is killed without ending its sessions first.
            thrift_sessions: self.seed % 5 < 3 && !has(Activity::RestartInstances),
            counter_callers: if has(Activity::OwnedKeys) { 3 } else { 0 },
            kafka_port: has_kafka_clients.then_some(kafka::PORT),
            enforces_access: has(Activity::RotateTokens),
            // Without producers, a slower publisher would leave partitions idle for so long that they appear unavailable.
            slowdown: if self.producers == 0 { 1 } else { (1 + activities.len() as u32 / 2).min(4) },
            activities,
            ..self
        }
    }

    /// Whether the plan has an activity.
    pub fn has(&self, activity: Activity) -> bool {
        self.activities.contains(&activity)
    }

    /// Whether a checker requires that each partition of the publishers' topic keeps getting events.
    pub(crate) fn measures_write_gaps(&self) -> bool {
        self.expects == Expectation::ZoneTolerance
            || self.faults.iter().any(|(_, fault)| matches!(fault, Fault::Challenge { .. }))
    }
}
