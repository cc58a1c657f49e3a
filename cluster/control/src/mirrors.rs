//! Derives the health of mirrors from their last reports.

use weft_cluster_base::ids::Millis;
use weft_cluster_registry::registry::SWITCHED_MESSAGE;
use weft_proto::v1::{ClusterStatus, MirrorFence, MirrorPhase, MirrorStatus, WriteMode};

/// A process reports every 5 seconds. This also covers an election and a restart.
const SILENCE_MS_MAX: i64 = 30_000;

/// Returns a mirror's record with `running` and `lag_ms`.
pub fn status(record: &MirrorStatus, now: Millis) -> MirrorStatus {
    if record.phase() == MirrorPhase::Promoted {
        return record.clone();
    }
    MirrorStatus {
        running: record.holder != 0 && !record.is_stopped && now.0.saturating_sub(record.reported_ms) < SILENCE_MS_MAX,
        lag_ms: u64::try_from(now.0.saturating_sub(record.cut_ms)).unwrap_or(0),
        ..record.clone()
    }
}

/// Completes the mirrors in a cluster's status, and adds their problems.
pub fn complete(cluster: &mut ClusterStatus, now: Millis) {
    for mirror in &mut cluster.mirrors {
        *mirror = status(mirror, now);
        cluster.problems.extend(problem(mirror));
    }
    if cluster.write_mode() != WriteMode::Unspecified {
        cluster.problems.push(SWITCHED_MESSAGE.to_owned());
    }
    if let Some(redirect) = &cluster.redirect {
        let addresses = redirect.client_addresses.join(", ");
        cluster.warnings.push(format!("clients are redirected to cluster {:016x} at {addresses}", redirect.cluster_id));
    }
}

/// Whether a cluster has no problems other than those that [`complete`] has added.
pub fn is_otherwise_healthy(cluster: &ClusterStatus) -> bool {
    let is_restricted = cluster.write_mode() != WriteMode::Unspecified;
    cluster.problems.len() == cluster.mirrors.iter().filter_map(problem).count() + usize::from(is_restricted)
}

fn problem(mirror: &MirrorStatus) -> Option<String> {
    let MirrorStatus { name, problem, .. } = mirror;
    let state = match (mirror.phase(), mirror.running, problem.is_empty()) {
        (MirrorPhase::Promoted, ..) if mirror.fence() == MirrorFence::Pending => {
            "has not fenced its source yet; keep `weft mirror run` running, or run `weft mirror delete` if the source is gone"
                .into()
        }
        (MirrorPhase::Promoted, ..) | (_, true, true) => return None,
        (MirrorPhase::Promoting, ..) => {
            "is being promoted; if that was interrupted, repeat `weft mirror promote`".into()
        }
        (MirrorPhase::Switching, false, _) => {
            "has an interrupted switch; run `weft mirror switch` or `weft mirror cancel`".into()
        }
        (_, true, false) => format!("is failing: {problem}"),
        (_, false, false) => format!("has stopped: {problem}"),
        (_, false, true) => "is not running; start `weft mirror run`".into(),
    };
    Some(format!("mirror {name} {state}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reports_a_fence_while_it_is_pending() {
        for (fence, is_problem) in [(MirrorFence::Pending, true), (MirrorFence::Done, false)] {
            let mirror =
                MirrorStatus { phase: MirrorPhase::Promoted.into(), fence: fence.into(), ..Default::default() };
            assert_eq!(problem(&mirror).is_some_and(|problem| problem.contains("not fenced")), is_problem);
        }
    }

    #[test]
    fn reports_each_mirror_that_makes_no_progress() {
        use MirrorPhase::{Following, Promoted, Promoting, Switching};
        for (phase, now, problem, is_stopped, expected) in [
            (Following, 29_999, "", false, None),
            (Following, 30_000, "", false, Some("is not running")),
            (Following, 1, "timeout", false, Some("is failing: timeout")),
            (Following, 1, "diverged", true, Some("has stopped: diverged")),
            (Switching, 1, "", false, None),
            (Switching, 30_000, "", false, Some("interrupted switch")),
            (Promoting, 30_000, "", false, Some("is being promoted")),
            (Promoted, 30_000, "", false, None),
        ] {
            let mirror = MirrorStatus {
                phase: phase.into(),
                holder: 1,
                problem: problem.into(),
                is_stopped,
                ..Default::default()
            };
            let mut cluster = ClusterStatus { mirrors: vec![mirror], ..ClusterStatus::default() };
            complete(&mut cluster, Millis(now));
            assert_eq!(cluster.problems.is_empty(), expected.is_none(), "{cluster:?}");
            assert!(is_otherwise_healthy(&cluster));
            assert!(cluster.problems.concat().contains(expected.unwrap_or_default()), "{cluster:?}");
            assert_eq!(cluster.mirrors[0].lag_ms, if phase == Promoted { 0 } else { now as u64 });
        }
    }
}
