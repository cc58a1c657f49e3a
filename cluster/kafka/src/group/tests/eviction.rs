//! A shard that is full of abandoned groups.

use weft_proto::internal::v1::{KafkaGroupRecord, KafkaOffsetRecord};

use super::*;
use crate::group::limits::{RETAINED_BYTES_MAX, RETAINED_GROUPS_MAX};

/// Returns a group without members that was last active at this time.
fn idle(namespace: &str, active_ms: usize, metadata_bytes: usize) -> KafkaGroupRecord {
    let offset = Some(KafkaOffset { metadata: "x".repeat(metadata_bytes), ..offset(0, 1) });
    KafkaGroupRecord {
        namespace: namespace.to_owned(),
        group: active_ms.to_string(),
        offsets: vec![KafkaOffsetRecord { offset, ..Default::default() }],
        active_ms: active_ms as i64,
        ..Default::default()
    }
}

/// Returns a shard whose group `billing` has a member and is the oldest.
fn shard_with(groups: impl Iterator<Item = KafkaGroupRecord>) -> Shard {
    let mut shard = Shard::stable(&[first_join("a")]);
    shard.store = GroupStore::from_proto(shard.store.to_proto().into_iter().chain(groups).collect());
    shard
}

fn exists(shard: &Shard, namespace: &str, group: &str) -> bool {
    shard.store.describe(namespace, group, KafkaDescribe::default()).description.is_some()
}

#[test]
fn evicts_the_longest_idle_groups_of_the_fullest_namespace() {
    let abandoned = (1_000..1_032).map(|time| idle("default", time, RETAINED_BYTES_MAX / 32));
    let mut shard = shard_with(abandoned.chain([idle("shop", 500, 0)]));
    assert_eq!(shard.call(commit(member("a", 1), vec![offset(0, 1)])).error(), Code::None);
    let (command, groups) = shard.coordinator.eviction(&shard.store, true).unwrap();
    assert_eq!(groups, 4);

    shard.group = "1001".to_owned();
    assert_eq!(shard.call(commit(member("", -1), vec![offset(1, 1)])).error(), Code::None);
    shard.apply(command).unwrap();
    let remaining = ["billing", "1000", "1001", "1003", "1004"].map(|group| exists(&shard, "default", group));
    assert_eq!(remaining, [true, false, true, false, true], "a group that has committed since stays");
    assert!(exists(&shard, "shop", "500") && shard.coordinator.eviction(&shard.store, true).is_none());
}

#[test]
fn evicts_by_number() {
    let mut shard = shard_with((0..RETAINED_GROUPS_MAX).map(|time| idle("default", time, 0)));
    assert_eq!(
        shard.coordinator.eviction(&shard.store, true).map(|(_, groups)| groups),
        Some(RETAINED_GROUPS_MAX / 10 + 1)
    );
    shard.group = "new".to_owned();
    assert_eq!(shard.call(commit(member("", -1), vec![offset(0, 1)])).error(), Code::None);
}

#[test]
fn keeps_a_few_idle_groups_in_a_shard_that_is_full_of_others() {
    let membership = Shard::stable(&[first_join("a")]).store.to_proto().remove(0).membership;
    let busy = KafkaGroupRecord { membership, ..idle("default", 1, RETAINED_BYTES_MAX) };
    let shard = shard_with([busy, idle("default", 2, 0)].into_iter());
    assert!(shard.coordinator.eviction(&shard.store, true).is_none());
}
