//! Commits, deletions and expiry.

use weft_cluster_base::ids::TopicId;
use weft_proto::internal::v1::{KafkaDeleteGroup, KafkaDeleteOffsets};
use weft_proto::v1::ErrorCode;

use super::*;

const DAY_MS: u64 = 24 * 3_600_000;

fn standalone(offsets: Vec<KafkaOffset>) -> Request {
    commit(member("", -1), offsets)
}

fn delete_group() -> Request {
    Request::Delete(KafkaDeleteGroup {})
}

/// Returns whether anything had to expire.
fn expire(shard: &mut Shard, deleted: &[TopicId]) -> bool {
    let now = Millis(i64::try_from(shard.elapsed_ms).unwrap());
    let command = shard.store.expiry(Epoch(shard.term), now, false, &|topic| deleted.contains(&topic));
    command.map(|command| shard.apply(command).unwrap()).is_some()
}

#[test]
fn only_current_members_commit_unless_the_group_is_empty() {
    let cases = [
        (member("", -1), Code::None, Code::UnknownMemberId),
        (member("a", 1), Code::IllegalGeneration, Code::None),
        (member("a", 0), Code::IllegalGeneration, Code::IllegalGeneration),
        (member("assigned", -1), Code::None, Code::UnknownMemberId),
        (member("a", -1), Code::None, Code::IllegalGeneration),
        (member("stranger", 1), Code::IllegalGeneration, Code::UnknownMemberId),
    ];
    for (sender, without_group, with_member) in cases {
        for (mut shard, error) in [(Shard::new(), without_group), (Shard::stable(&[first_join("a")]), with_member)] {
            assert_eq!(shard.call(commit(sender.clone(), vec![offset(0, 5)])).error(), error, "{sender:?}");
            assert_eq!(shard.offsets() == [5], error == Code::None, "{sender:?}");
        }
    }
}

#[test]
fn requests_of_one_round_take_effect_in_order() {
    let mut shard = Shard::stable(&[first_join("a")]);
    let requests = [
        commit(member("a", 1), vec![offset(0, 1)]),
        leave(member("a", 1)),
        commit(member("a", 1), vec![offset(0, 2)]),
        leave(member("a", 1)),
        standalone(vec![offset(1, 3)]),
        commit(member("a", -1), vec![offset(2, 4)]),
    ];
    let requests = requests.map(|request| (request, shard.stamp()));
    shard.round(requests.into());
    assert_eq!(shard.offsets(), [1, 3, 4]);
    assert_eq!(shard.summary(), (Phase::Empty, 2, String::new()));
}

#[test]
fn a_delayed_write_leaves_newer_offsets_unchanged() {
    let offsets = vec![offset(0, 2), offset(1, 2)];
    let cases = [
        (standalone(offsets.clone()), vec![3, 2]),
        (Request::DeleteOffsets(KafkaDeleteOffsets { offsets }), vec![3]),
        (delete_group(), vec![3]),
    ];
    for (delayed, expected) in cases {
        for fails_over in [false, true] {
            let mut shard = Shard::new();
            shard.call(standalone(vec![offset(0, 1), offset(1, 1)]));
            let stamp = shard.stamp();
            if fails_over {
                shard.fail_over();
            }
            shard.call(standalone(vec![offset(0, 3)]));
            let id = shard.round(vec![(delayed.clone(), stamp)])[0];
            match &shard.responses[&id] {
                Ok(_) => assert_eq!((fails_over, &shard.offsets()), (false, &expected)),
                Err(refusal) => {
                    assert_eq!((fails_over, refusal.code, shard.offsets()), (true, ErrorCode::NotReady, vec![3, 1]));
                }
            }
        }
    }
}

#[test]
fn replicas_reject_commits_of_an_old_epoch_or_generation() {
    let mut shard = Shard::stable(&[first_join("a")]);
    let stamp = shard.stamp();
    let (_, mut effects) = shard.decide(vec![(commit(member("a", 1), vec![offset(0, 5)]), stamp)]);
    let (_, command) = effects.commands.remove(0);

    shard.call(Request::Join(rejoin("a")));
    assert_eq!(shard.apply(command.clone()), Ok(Code::IllegalGeneration));
    shard.fail_over();
    assert_eq!(shard.apply(command).unwrap_err().code, ErrorCode::NotOwner);
    assert!(shard.offsets().is_empty());
}

#[test]
fn a_group_is_deleted_only_without_members() {
    let delete_offsets = || Request::DeleteOffsets(KafkaDeleteOffsets { offsets: vec![offset(0, 0)] });
    let mut shard = Shard::stable(&[KafkaJoin { protocol_type: "connect".into(), ..first_join("a") }]);
    shard.call(commit(member("a", 1), vec![offset(0, 5), offset(1, 6)]));
    assert_eq!(shard.call(delete_group()).error(), Code::NonEmptyGroup);
    assert_eq!(shard.call(delete_offsets()).error(), Code::NonEmptyGroup);

    shard.call(leave(member("a", 1)));
    assert_eq!((shard.call(delete_offsets()).error(), shard.offsets()), (Code::None, vec![6]));
    assert_eq!(shard.call(delete_group()).error(), Code::None);
    assert_eq!(shard.call(delete_group()).error(), Code::GroupIdNotFound);
    assert_eq!(shard.store, GroupStore::default());
}

#[test]
fn below_level_7_offsets_expire_seven_days_after_the_last_member_or_commit() {
    let mut shard = Shard::stable(&[first_join("a")]);
    shard.call(commit(member("a", 1), vec![offset(0, 5)]));
    shard.elapsed_ms += 30 * DAY_MS;
    shard.fail_over();
    assert!(!expire(&mut shard, &[]), "the group has a member");

    shard.call(leave(member("a", 1)));
    shard.advance(7 * DAY_MS - 1);
    assert!(!expire(&mut shard, &[]));
    shard.call(standalone(vec![offset(1, 6)]));
    shard.advance(7 * DAY_MS - 1);
    assert!(!expire(&mut shard, &[]));
    shard.advance(1);
    assert!(expire(&mut shard, &[]));
    assert_eq!(shard.store, GroupStore::default());
}

#[test]
fn an_abandoned_group_keeps_its_offsets_until_their_topics_are_deleted() {
    let mut shard = Shard::new();
    shard.call(standalone(vec![offset(0, 5), KafkaOffset { topic: 4, ..offset(0, 7) }]));
    shard.advance(7 * DAY_MS);
    let epoch = Epoch(shard.term);
    let now = Millis(i64::try_from(shard.elapsed_ms).unwrap());
    assert_eq!([now.0 - 1, now.0].map(|ms| shard.store.is_abandoned("default", "billing", Millis(ms))), [false, true]);
    assert_eq!(shard.store.expiry(epoch, now, true, &|_| false), None);

    let command = shard.store.expiry(epoch, now, true, &|topic| topic == TopicId(1)).unwrap();
    weft_fuzz::golden("kafka-expiry-keeps-offsets", &prost::Message::encode_to_vec(&command));
    shard.apply(command).unwrap();
    assert_eq!(shard.offsets(), [7]);
    shard.apply(shard.store.expiry(epoch, now, true, &|_| true).unwrap()).unwrap();
    assert_eq!(shard.store, GroupStore::default());
}

#[test]
fn offsets_of_deleted_topics_are_removed_and_then_the_unused_group() {
    let mut shard = Shard::new();
    shard.call(standalone(vec![offset(0, 5), offset(1, 6), KafkaOffset { topic: 4, ..offset(0, 7) }]));
    assert_eq!(shard.store.list(Some("default"))[0].topics, [1, 4]);
    assert!(shard.store.list(Some("other")).is_empty());
    assert!(expire(&mut shard, &[TopicId(1)]));
    assert_eq!(shard.offsets(), [7]);
    shard.advance(10 * 60_000);
    assert!(expire(&mut shard, &[TopicId(4)]));
    assert_eq!(shard.store, GroupStore::default());
}

#[test]
fn full_groups_and_shards_accept_only_commits_that_replace_offsets() {
    let large = |partitions: std::ops::Range<u32>| {
        let metadata = "x".repeat(OFFSET_METADATA_BYTES_MAX);
        standalone(partitions.map(|index| KafkaOffset { metadata: metadata.clone(), ..offset(index, 1) }).collect())
    };
    let too_long = KafkaOffset { metadata: "x".repeat(OFFSET_METADATA_BYTES_MAX + 1), ..offset(0, 1) };
    let long_name = "x".repeat(GROUP_ID_BYTES_MAX + 1);
    let steps = [
        ("one", standalone(vec![too_long]), false),
        (long_name.as_str(), large(0..1), false),
        ("one", large(0..600), false),
        ("one", large(0..500), true),
        ("one", large(500..510), false),
        ("one", large(0..500), true),
    ];
    let mut shard = Shard::new();
    for (step, (group, request, fits)) in steps.into_iter().enumerate() {
        shard.group = group.to_owned();
        let expected = if fits { Code::None } else { Code::InvalidCommitOffsetSize };
        assert_eq!(shard.call(request).error(), expected, "step {step}");
    }

    // 24 such groups fill the shard.
    for index in 1..24 {
        shard.group = index.to_string();
        assert_eq!(shard.call(large(0..500)).error(), Code::None);
    }
    assert_eq!(shard.call(large(0..500)).error(), Code::None);
    shard.group = "last".to_owned();
    assert_eq!(shard.call(large(0..500)).error(), Code::InvalidCommitOffsetSize);
}

#[test]
fn a_stored_commit_replays_under_the_limits_that_it_names() {
    let mut shard = Shard::new();
    let groups_max = limits::ShardLimits::new(false).groups;
    for index in 0..=groups_max {
        shard.group = index.to_string();
        let stamp = shard.stamp();
        let (_, effects) = shard.decide(vec![(standalone(vec![offset(0, 1)]), stamp)]);
        let (_, command) = effects.commands.into_iter().next().expect("a commit");
        let expected = if index < groups_max { Code::None } else { Code::InvalidCommitOffsetSize };
        assert_eq!(shard.apply(KafkaGroupCommand { has_raised_limits: false, ..command }).ok(), Some(expected));
    }
}

#[test]
fn a_shard_holds_a_limited_number_of_groups() {
    let mut shard = Shard::new();
    for index in 0..limits::ShardLimits::new(true).groups {
        shard.group = index.to_string();
        assert_eq!(shard.call(standalone(vec![offset(0, 1)])).error(), Code::None);
    }
    assert_eq!(shard.call(standalone(vec![offset(1, 1)])).error(), Code::None);
    shard.group = "last".to_owned();
    assert_eq!(shard.call(standalone(vec![offset(0, 1)])).error(), Code::InvalidCommitOffsetSize);
    assert_eq!(shard.call(Request::Join(first_join("a"))).error(), Code::GroupMaxSizeReached);
}
