//! The steps for nodes, their configuration, and the tools that operate them.

use weft_cluster_registry::placement::VOTERS_MIN;
use weft_common::SERVING_LEVEL_MIN;

use super::{Affected, ClusterState, Rule};

/// Keys with their default in the last release, which its package writes into the configuration file.
pub const CHANGED_DEFAULTS: &[(&str, &str)] = &[("calls.http_connections_max", "256")];

pub(super) const RULES: &[Rule] = &[
    Rule {
        about: "feature level",
        effect: "the first upgraded node exits, because the previous upgrade is not finalized",
        remedy: "upgrade all nodes to 0.6.0, and run `weft cluster upgrade finalize`",
        find: Some(low_level),
    },
    Rule {
        about: "configuration",
        effect: "an upgraded node does not start",
        remedy: "correct these settings, or pass with --set those that the node gets from flags or variables",
        find: Some(|state| Ok(state.config()?.errors.clone())),
    },
    Rule {
        about: "changed defaults",
        effect: "the previous default counts as your choice, and overrides the new one",
        remedy: "delete these lines, unless you have chosen their values",
        find: Some(previous_defaults),
    },
    Rule {
        about: "replication",
        effect: "one lost disk loses committed events, so the cluster is unhealthy after finalizing",
        remedy: "run `weft cluster configure --replication 3`, or after finalizing choose 1",
        find: Some(low_replication),
    },
    Rule {
        about: "mirrors",
        effect: "a promotion needs --takeover or --rehearsal, and a mirror refuses an open standby of a secured source",
        remedy: "replace --fence in runbooks, and secure the standby",
        find: Some(|state| Ok(state.status.mirrors.iter().map(|mirror| mirror.name.clone()).collect())),
    },
    Rule {
        about: "other nodes",
        effect: "--config covers one node, without the flags and variables of its process",
        remedy: "repeat this command with each configuration that differs",
        find: None,
    },
    Rule {
        about: "scripts",
        effect: "restores, promotions and changes that discard events or open a handler's path need new flags, incomplete backups and `--ack handled` \
                 timeouts fail, --context overrides WEFT_SERVER and WEFT_TOKEN, and some flags and metrics are removed",
        remedy: "compare scripts, runbooks and alerts with the upgrade steps in CHANGELOG.md",
        find: None,
    },
];

fn low_level(state: &ClusterState) -> Affected {
    let level = state.status.feature_level;
    Ok(Vec::from_iter((level < SERVING_LEVEL_MIN).then(|| format!("the cluster runs at feature level {level}"))))
}

fn previous_defaults(state: &ClusterState) -> Affected {
    let settings = state.settings()?;
    let mut lines = Vec::new();
    for (key, previous) in CHANGED_DEFAULTS {
        let value = settings.value(key).to_string();
        if value == *previous {
            lines.push(settings.describe(key));
        }
    }
    Ok(lines)
}

fn low_replication(state: &ClusterState) -> Affected {
    let Some(placement) = state.status.placement else {
        return Err(super::Unread("the node reports no replication factor".into()));
    };
    let replicas = placement.replication() as usize;
    let nodes = state.nodes.iter().filter(|node| !node.member.edge && !node.member.draining).count();
    let is_low = replicas < nodes.min(VOTERS_MIN);
    Ok(Vec::from_iter(is_low.then(|| format!("replication factor {replicas} with {nodes} core nodes"))))
}
