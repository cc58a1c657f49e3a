//! Stalls: background work that keeps failing and is retried indefinitely.
//!
//! The work reports each failure. A node announces its stalls to the others, so that the status from any node lists all of them.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use weft_cluster_base::ids::NodeId;

/// How long work must fail before it is a stall. Failovers take less.
const GRACE: Duration = Duration::from_secs(10);
/// How long a failure or a peer's notice counts unless it is repeated.
const EXPIRY: Duration = Duration::from_secs(20);
/// The time between two warnings about the same stall.
const WARN_INTERVAL: Duration = Duration::from_secs(60);
/// The number of failing subjects that a node tracks.
const SUBJECTS_MAX: usize = 1_024;
/// The number of problems that are listed for one node.
const LISTED_MAX: usize = 8;
/// The length of a problem's description, in bytes.
const TEXT_BYTES_MAX: usize = 1_024;

/// The stalls that a node knows of.
#[derive(Debug, Default)]
pub struct Stalls {
    local: BTreeMap<String, Failing>,
    peers: BTreeMap<NodeId, (Instant, Vec<String>)>,
}

#[derive(Debug)]
struct Failing {
    since: Instant,
    last: Instant,
    warned: Option<Instant>,
    reason: String,
}

impl Stalls {
    /// Records a failure of the work that `subject` names. Returns whether to log a warning.
    pub fn failed(&mut self, now: Instant, subject: &str, reason: &str) -> bool {
        self.local.retain(|_, failing| now < failing.last + EXPIRY);
        if self.local.len() >= SUBJECTS_MAX && !self.local.contains_key(subject) {
            return false;
        }
        let first = Failing { since: now, last: now, warned: None, reason: String::new() };
        let failing = self.local.entry(subject.to_owned()).or_insert(first);
        failing.last = now;
        failing.reason = truncated(reason);
        let warns = now >= failing.since + GRACE && failing.warned.is_none_or(|warned| now >= warned + WARN_INTERVAL);
        if warns {
            failing.warned = Some(now);
        }
        warns
    }

    /// Records that the work has succeeded.
    pub fn recovered(&mut self, subject: &str) {
        self.local.remove(subject);
    }

    /// Replaces a peer's stalls.
    pub fn announced(&mut self, now: Instant, peer: NodeId, problems: &[String]) {
        self.peers.retain(|_, (at, _)| now < *at + EXPIRY);
        self.peers.insert(peer, (now, problems.iter().take(LISTED_MAX).map(|text| truncated(text)).collect()));
    }

    /// Describes this node's stalls.
    pub fn local(&self, now: Instant) -> Vec<String> {
        let is_stalled = |failing: &Failing| failing.last >= failing.since + GRACE && now < failing.last + EXPIRY;
        let stalled = self.local.iter().filter(|(_, failing)| is_stalled(failing));
        stalled
            .take(LISTED_MAX)
            .map(|(subject, failing)| format!("{subject} are blocked: {}", failing.reason))
            .collect()
    }

    /// Describes the stalls of all nodes.
    pub fn all(&self, now: Instant) -> Vec<String> {
        let recent = self.peers.values().filter(|(at, _)| now < *at + EXPIRY);
        let mut all = self.local(now);
        all.extend(recent.flat_map(|(_, problems)| problems).cloned());
        all.sort();
        all.dedup();
        all
    }
}

fn truncated(text: &str) -> String {
    text[..text.floor_char_boundary(TEXT_BYTES_MAX)].to_owned()
}

#[cfg(test)]
mod tests {
    use weft_cluster_base::testing;

    use super::*;

    #[test]
    fn only_lasting_failures_are_listed_and_logged() {
        let origin = testing::origin();
        let at = |seconds| origin + Duration::from_secs(seconds);
        let mut stalls = Stalls::default();
        let warned: Vec<u64> = (0..80).filter(|second| stalls.failed(at(*second), "copies", "no space")).collect();
        assert_eq!(warned, [10, 70]);
        assert_eq!(stalls.all(at(80)), ["copies are blocked: no space"]);
        assert!(stalls.all(at(100)).is_empty(), "another node has taken the work over");

        stalls.recovered("copies");
        stalls.failed(at(81), "copies", "no leader");
        assert!(stalls.all(at(95)).is_empty(), "one failure is not a stall");
    }

    #[test]
    fn a_notice_lasts_until_it_is_replaced_or_expires() {
        let now = testing::origin();
        let mut stalls = Stalls::default();
        stalls.announced(now, NodeId(2), &["stuck".to_owned()]);
        assert_eq!((stalls.all(now), stalls.local(now)), (vec!["stuck".to_owned()], vec![]));
        assert!(stalls.all(now + EXPIRY).is_empty());
        stalls.announced(now, NodeId(2), &[]);
        assert!(stalls.all(now).is_empty());
    }
}
