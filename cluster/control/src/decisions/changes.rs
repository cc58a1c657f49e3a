//! Derives decision records from the differences between two views of the cluster.

use std::collections::BTreeMap;

use weft_cluster_base::ids::{NodeId, RaftGroup};
use weft_cluster_registry::view::{ClusterView, Member, MemberState, Owner};
use weft_proto::internal::v1::{DecisionRecord, InstanceRecord};

/// Returns records of the changes in other members' gossip state.
pub fn of_members(
    me: NodeId,
    before: &BTreeMap<NodeId, Member>,
    now: &BTreeMap<NodeId, Member>,
) -> Vec<DecisionRecord> {
    let mut records = Vec::new();
    for member in now.values().filter(|member| member.id != me) {
        let name = &member.name;
        let last = before.get(&member.id);
        let note = |text: String| DecisionRecord { text, node: member.id.0, ..DecisionRecord::default() };
        if last.map(|last| last.state) != Some(member.state) {
            records.push(note(match member.state {
                MemberState::Alive => format!("learns by gossip that {name} is alive"),
                MemberState::Suspect => format!("learns by gossip that {name} is suspect"),
                MemberState::Down => format!("learns by gossip that {name} is down"),
                MemberState::Left => format!("learns by gossip that {name} has left"),
            }));
        }
        if last.is_some_and(|last| last.disk_full) != member.disk_full {
            let disk = if member.disk_full { "is full: it rejects publishes" } else { "has free space again" };
            records.push(note(format!("learns that the disk of {name} {disk}")));
        }
    }
    records
}

/// Returns records of the leaderships that this node has gained, and of changes to the instances whose home node it is.
pub fn of_view(before: &ClusterView, now: &ClusterView) -> Vec<DecisionRecord> {
    let mut records = Vec::new();
    let leads = |view: &ClusterView| view.registry_leader == Some(view.me);
    if leads(now) && !leads(before) {
        let group = Some(RaftGroup::REGISTRY.0);
        records.push(DecisionRecord { text: "becomes the leader".into(), group, ..DecisionRecord::default() });
    }
    for (shard, owner) in now.owners.iter().filter(|(_, owner)| owner.node == now.me) {
        let last = before.owners.get(shard);
        if last != Some(owner) {
            records.push(DecisionRecord {
                text: owns(now, last),
                node: last.map_or(0, |last| last.node.0),
                group: Some(RaftGroup::of(*shard).0),
                epoch: owner.epoch.0,
                ..DecisionRecord::default()
            });
        }
    }
    let changes = now.registry.instances_since(&before.registry);
    records.extend(changes.filter_map(|(was, is)| of_instance(now, was.map(AsRef::as_ref), is.map(AsRef::as_ref))));
    records
}

/// Describes how this node became a shard's leader.
fn owns(now: &ClusterView, last: Option<&Owner>) -> String {
    match last.map(|last| last.node) {
        None => "becomes the owner; no previous owner is known".into(),
        Some(last) if last == now.me => "is re-elected as the owner".into(),
        Some(last) if now.usable(last) => format!("becomes the owner, replacing {}", now.name_of(last)),
        Some(last) => format!("becomes the owner, replacing {}, which is not responding", now.name_of(last)),
    }
}

/// Describes a change to an instance whose home node is this one.
fn of_instance(now: &ClusterView, was: Option<&InstanceRecord>, is: Option<&InstanceRecord>) -> Option<DecisionRecord> {
    let is_home = |record: &&InstanceRecord| record.home == now.me.0;
    let Some(is) = is else {
        let gone = was.filter(is_home)?;
        return Some(of_service(gone, format!("removes {}: it was deregistered, or its lease expired", gone.address)));
    };
    let is = Some(is).filter(is_home)?;
    let health = match is.healthy {
        true => "it passes its checks and receives calls".to_owned(),
        false => format!("it receives no calls: {}", is.reason),
    };
    let text = match was {
        None => format!("starts health-checking {}; {health}", is.address),
        Some(was) if was.home != is.home => {
            let last = now.name_of(NodeId(was.home));
            format!("takes over health-checking {} from {last}; {health}", is.address)
        }
        Some(was) if was.healthy != is.healthy => format!("detects a health change of {}: {health}", is.address),
        Some(_) => return None,
    };
    Some(of_service(is, text))
}

fn of_service(instance: &InstanceRecord, text: String) -> DecisionRecord {
    let namespace = instance.namespace.clone();
    let service = instance.service.clone();
    DecisionRecord { text, namespace, service, ..DecisionRecord::default() }
}
