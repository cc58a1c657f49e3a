//! Derives the state of a service, an instance or a consumer group from its measurements.

use maud::Html;
use weft_cluster_routing::call_stats::{failing_routes, format_encryption, is_hanging};
use weft_proto::v1::{Encryption, FailingEvent, Instance, InstanceTraffic, NamedTraffic, Service, ServiceTraffic};

use crate::history::{GroupProgress, Point};
use crate::show::{self, State};

/// Number of samples over which the lag of a group without consumers counts as growing: five minutes.
pub(crate) const TREND_SAMPLES: u32 = 30;
/// Number of samples over which a group with consumers must be stalled or falling behind: one minute.
const SUSTAINED_SAMPLES: usize = 6;
/// A group with less lag is not falling behind.
const BEHIND_LAG_MIN: u64 = 100;

/// A short description of a state, with its severity.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Health {
    pub(crate) state: State,
    pub(crate) label: &'static str,
}

impl Health {
    pub(crate) const fn new(state: State, label: &'static str) -> Health {
        Health { state, label }
    }

    pub(crate) fn render(self) -> Html {
        show::state(self.state, self.label)
    }

    /// Returns a key that sorts the worst states first.
    pub(crate) fn sort_key(self) -> String {
        format!("{} {}", self.state as u8, self.label)
    }
}

/// Returns a service's state. `traffic` is `None` if it had no calls lately.
pub(crate) fn of_service(service: &Service, traffic: Option<&ServiceTraffic>) -> Health {
    let has = |test: fn(&ServiceTraffic) -> bool| traffic.is_some_and(test);
    let success_rate = traffic.and_then(|traffic| traffic.stats.as_ref()?.success_rate).unwrap_or(1.0);
    if service.instances == 0 {
        Health::new(if has(|traffic| traffic.failing) { State::Bad } else { State::Quiet }, "no instances")
    } else if service.instances_healthy == 0 {
        Health::new(State::Bad, "none healthy")
    } else if has(|traffic| !traffic.open_circuits.is_empty()) {
        Health::new(State::Bad, "circuit open")
    } else if has(is_hanging) {
        Health::new(State::Bad, "not responding")
    } else if has(|traffic| traffic.failing) {
        Health::new(if success_rate < 0.75 { State::Bad } else { State::Warning }, "many errors")
    } else if has(|traffic| traffic.instances.iter().any(|instance| !instance.ejected_by.is_empty())) {
        Health::new(State::Warning, "instance ejected")
    } else if has(|traffic| traffic.instances.iter().any(|instance| instance.unresponsive_ms > 0)) {
        Health::new(State::Warning, "instance not responding")
    } else if has(|traffic| !failing_routes(traffic).is_empty()) {
        Health::new(State::Warning, "route failing")
    } else if has(|traffic| traffic.instances.iter().any(|instance| instance.failing)) {
        Health::new(State::Warning, "instance failing")
    } else if service.instances_healthy < service.instances {
        Health::new(State::Warning, "some unhealthy")
    } else if has(is_throttled) {
        Health::new(State::Warning, "throttled")
    } else {
        Health::new(State::Good, "healthy")
    }
}

/// Returns whether a limit rejected at least 5 calls, and at least 5% of all.
pub(crate) fn is_throttled(traffic: &ServiceTraffic) -> bool {
    traffic.stats.as_ref().is_some_and(|stats| stats.rejections >= 5 && stats.rejections * 20 >= stats.calls)
}

/// Returns whether a caller's connections to a service are encrypted.
pub(crate) fn of_encryption(caller: &NamedTraffic) -> Health {
    let state = match caller.encryption() {
        Encryption::Full => State::Good,
        Encryption::Unspecified => State::Quiet,
        Encryption::Plaintext | Encryption::PlaintextCaller | Encryption::PlaintextInstance => State::Warning,
    };
    Health::new(state, format_encryption(caller.encryption()))
}

/// Returns an instance's state.
pub(crate) fn of_instance(instance: &Instance, traffic: Option<&InstanceTraffic>) -> Health {
    match traffic {
        _ if instance.draining => Health::new(State::Warning, "draining"),
        _ if instance.busy => Health::new(State::Warning, "busy"),
        _ if !instance.healthy => Health::new(State::Bad, "unhealthy"),
        Some(traffic) if !traffic.ejected_by.is_empty() => Health::new(State::Bad, "ejected"),
        Some(traffic) if traffic.unresponsive_ms > 0 => Health::new(State::Warning, "not responding"),
        Some(traffic) if traffic.failing => Health::new(State::Warning, "many errors"),
        _ => Health::new(State::Good, "healthy"),
    }
}

/// The state of a consumer group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum GroupState {
    Running,
    /// No consumers and no lag.
    Idle,
    Paused,
    /// A partition's owner did not respond.
    Unknown,
    /// The oldest retrying event of a partition keeps failing.
    Failing(FailingEvent),
    /// No consumers, and events are waiting.
    Unattended {
        is_growing: bool,
    },
    /// Consumers are connected, but acked nothing for a minute although events were waiting.
    Stalled,
    /// Consumers are connected, but the lag has grown for a minute.
    FallingBehind,
}

impl GroupState {
    /// `recent` holds the group's last [`TREND_SAMPLES`] points, oldest first.
    pub(crate) fn of(is_paused: bool, progress: Option<GroupProgress>, recent: &[Point]) -> GroupState {
        if is_paused {
            return GroupState::Paused;
        }
        let Some(GroupProgress { lag, has_consumers, failing, .. }) = progress else { return GroupState::Unknown };
        if let Some(event) = failing {
            return GroupState::Failing(event);
        }
        if lag == 0 {
            return if has_consumers { GroupState::Running } else { GroupState::Idle };
        }
        if !has_consumers {
            return GroupState::Unattended { is_growing: recent.iter().any(|point| point.lag < lag as f32) };
        }
        let Some(minute) = recent.last_chunk::<SUSTAINED_SAMPLES>() else { return GroupState::Running };
        let (older, newer) = minute.split_at(SUSTAINED_SAMPLES / 2);
        let exceeds_older = |lag: f32| older.iter().all(|point| point.lag < lag);
        if minute.iter().all(|point| point.lag > 0.0 && point.rate == 0.0) && lag as f32 >= minute[0].lag {
            GroupState::Stalled
        } else if lag >= BEHIND_LAG_MIN && exceeds_older(lag as f32) && newer.iter().all(|it| exceeds_older(it.lag)) {
            GroupState::FallingBehind
        } else {
            GroupState::Running
        }
    }

    pub(crate) fn health(self) -> Health {
        match self {
            GroupState::Running => Health::new(State::Good, "running"),
            GroupState::Idle => Health::new(State::Quiet, "idle"),
            GroupState::Paused => Health::new(State::Warning, "paused"),
            GroupState::Unknown => Health::new(State::Warning, "unknown"),
            GroupState::Unattended { is_growing: false } => Health::new(State::Warning, "no consumers"),
            GroupState::Unattended { is_growing: true } => Health::new(State::Bad, "no consumers, lag growing"),
            GroupState::Failing(_) => Health::new(State::Bad, "failing"),
            GroupState::Stalled => Health::new(State::Bad, "stalled"),
            GroupState::FallingBehind => Health::new(State::Warning, "falling behind"),
        }
    }
}

#[cfg(test)]
mod tests {
    use weft_proto::v1::{OpenCircuit, TrafficStats};

    use super::*;

    #[test]
    fn group_state_follows_consumers_and_lag() {
        let unknown = f32::NAN;
        let cases: [(u64, bool, f32, &[f32], GroupState); 11] = [
            (0, true, 0.0, &[], GroupState::Running),
            (0, false, 0.0, &[5.0], GroupState::Idle),
            (9, false, 0.0, &[9.0, unknown, 9.0], GroupState::Unattended { is_growing: false }),
            (9, false, 0.0, &[5.0, 9.0], GroupState::Unattended { is_growing: true }),
            (9, true, 0.0, &[9.0; 5], GroupState::Running),
            (9, true, 0.0, &[9.0; 6], GroupState::Stalled),
            (3, true, 0.0, &[9.0; 6], GroupState::Running),
            (700, true, 5.0, &[100.0, 200.0, 300.0, 400.0, 500.0, 600.0], GroupState::FallingBehind),
            (150, true, 5.0, &[100.0, 200.0, 300.0, 400.0, 500.0, 600.0], GroupState::Running),
            (700, true, 5.0, &[100.0, 650.0, 300.0, 400.0, 500.0, 600.0], GroupState::Running),
            (7, true, 5.0, &[1.0, 2.0, 3.0, 4.0, 5.0, 6.0], GroupState::Running),
        ];
        for (lag, has_consumers, rate, lags, expected) in cases {
            let recent: Vec<Point> = lags.iter().map(|lag| Point { rate, lag: *lag, ..Point::default() }).collect();
            let progress = Some(GroupProgress { lag, has_consumers, ..GroupProgress::default() });
            assert_eq!(GroupState::of(false, progress, &recent), expected, "lag {lag} after {lags:?}");
            assert_eq!(GroupState::of(true, progress, &recent), GroupState::Paused);
            assert_eq!(GroupState::of(false, None, &recent), GroupState::Unknown);
        }
    }

    #[test]
    fn a_service_that_passes_its_health_checks_can_be_degraded() {
        let service = Service { instances: 3, instances_healthy: 3, ..Service::default() };
        let none = ServiceTraffic::default;
        let failing = |rate| {
            let stats = TrafficStats { success_rate: Some(rate), ..TrafficStats::default() };
            ServiceTraffic { failing: true, stats: Some(stats), ..none() }
        };
        let silent = InstanceTraffic { unresponsive_ms: 12_000, ..InstanceTraffic::default() };
        let abandoned = Some(TrafficStats { calls: 3, cancellations: 3, ..TrafficStats::default() });
        let ejected = InstanceTraffic { ejected_by: vec!["n1".into()], ..InstanceTraffic::default() };
        let rejections = TrafficStats { calls: 100, rejections: 5, ..TrafficStats::default() };
        for (traffic, state, label) in [
            (none(), State::Good, "healthy"),
            (failing(0.57), State::Bad, "many errors"),
            (failing(0.9), State::Warning, "many errors"),
            (ServiceTraffic { instances: vec![silent], ..none() }, State::Warning, "instance not responding"),
            (ServiceTraffic { unresponsive: true, stats: abandoned, ..none() }, State::Bad, "not responding"),
            (ServiceTraffic { instances: vec![ejected], ..none() }, State::Warning, "instance ejected"),
            (ServiceTraffic { open_circuits: vec![OpenCircuit::default()], ..none() }, State::Bad, "circuit open"),
            (ServiceTraffic { stats: Some(rejections), ..none() }, State::Warning, "throttled"),
        ] {
            assert_eq!(of_service(&service, Some(&traffic)), Health::new(state, label));
        }
    }
}
