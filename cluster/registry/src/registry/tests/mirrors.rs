//! The phases of a mirror, and the fencing of its processes.

use weft_cluster_base::Feature;
use weft_proto::internal::v1::RegistryState;
use weft_proto::v1::change_mirror_request::Change;
use weft_proto::v1::{
    self, AttachMirror, ChangeMirrorRequest, MirrorCheckpoint, MirrorFence, MirrorGap, MirrorPromotion, MirrorReport,
    MirrorRound, MirrorStatus, MirrorTopicStatus, MirroredHistory, MirroredName, MirroredTopic,
};

use super::*;

fn at_level_5() -> Log {
    let mut log = Log::bootstrapped();
    log.state.level = Feature::Mirrors.level();
    log
}

fn change(holder: u64, change: Change) -> Command {
    Command::ChangeMirror(ChangeMirrorRequest { name: "dr".into(), holder, change: Some(change) })
}

fn attach(holder: u64, is_switch: bool) -> Command {
    change(
        holder,
        Change::Attach(AttachMirror { source: "weft:1".into(), takes_over: true, is_switch, selection: None }),
    )
}

fn checkpoint(epoch: u64, end_offset: u64) -> Command {
    let checkpoint = Some(MirrorCheckpoint { first_offset: 1, end_offset });
    change(1, Change::Report(MirrorReport { checkpoint, epoch, age_ms: 5, ..MirrorReport::default() }))
}

fn promote(holder: u64, promotion: MirrorPromotion) -> Command {
    change(holder, Change::Promote(promotion.into()))
}

#[test]
fn a_switch_is_either_cancelled_or_promoted() {
    let mut log = at_level_5();
    log.ok(attach(1, false));
    let epoch = log.index;
    log.refused_with(promote(0, MirrorPromotion::LastCut), ErrorCode::FailedPrecondition, "first copy");
    for (epoch, end_offset) in [(epoch, 5), (epoch, 4), (epoch - 1, 6)] {
        log.ok(checkpoint(epoch, end_offset));
        assert_eq!(log.state.mirrors().next().unwrap().checkpoint.unwrap().end_offset, 5);
    }

    log.ok(attach(2, true));
    for fenced in [attach(1, false), checkpoint(epoch, 7), change(1, Change::CancelSwitch(true))] {
        log.refused_with(fenced, ErrorCode::ProducerFenced, "being switched");
    }
    log.ok(change(0, Change::CancelSwitch(true)));
    log.refused_with(promote(2, MirrorPromotion::Planned), ErrorCode::ProducerFenced, "cancelled");

    log.ok(attach(3, true));
    log.ok(promote(3, MirrorPromotion::Planned));
    log.refused_with(change(0, Change::CancelSwitch(true)), ErrorCode::ProducerFenced, "being promoted");
    log.ok(promote(0, MirrorPromotion::LastCut));
    log.ok(change(0, Change::Finish(true)));
    assert_eq!(log.state.mirrors().next().unwrap().promotion(), MirrorPromotion::Planned);
    log.refused_with(attach(1, false), ErrorCode::ProducerFenced, "has been promoted");
}

#[test]
fn only_a_cancellation_lowers_the_write_mode() {
    use v1::WriteMode::{Draining, Sealed, Unspecified};
    let mut log = at_level_5();
    for (mode, expected) in [(Draining, Draining), (Sealed, Sealed), (Draining, Sealed), (Unspecified, Unspecified)] {
        log.ok(Command::SetWriteMode(v1::SetWriteModeRequest { mode: mode.into(), ..Default::default() }));
        assert_eq!(log.state.write_mode().mode(), expected);
    }
}

#[test]
fn commands_and_state_need_level_5_and_do_not_change() {
    let settings =
        v1::Topic { id: 7, name: "orders".into(), partitions: 1, event_bytes_max: 1_000, ..Default::default() };
    let history = change(0, Change::BeginHistory(MirroredHistory { topic: 7, ends: vec![3], end_max: 4 }));
    let mut log = at_level_5();
    let mut encoded = Vec::new();
    for command in [
        attach(1, false),
        change(1, Change::PutTopic(MirroredTopic { settings: Some(settings), identity: 7, ..Default::default() })),
        checkpoint(log.index + 1, 5),
        promote(0, MirrorPromotion::LastCut),
        history.clone(),
        history,
        Command::SetWriteMode(v1::SetWriteModeRequest { mode: v1::WriteMode::Sealed.into(), ..Default::default() }),
    ] {
        Log::bootstrapped().refused_with(command.clone(), ErrorCode::FeatureLevel, "level 5");
        encoded.extend(level::command(command.clone()).encode_length_delimited_to_vec());
        log.ok(command);
    }

    let RegistryState { mirrors, write_mode, topics, .. } = log.state.to_proto();
    assert_eq!(topics[0].histories.len(), 1, "a repeated promotion begins one history");
    encoded.extend(RegistryState { mirrors, write_mode, topics, ..Default::default() }.encode_to_vec());
    weft_fuzz::golden("registry-mirrors", &encoded);
    assert_eq!(State::from_proto(log.state.to_proto()).as_ref(), Ok(&log.state));
}

fn set_mode(mode: v1::WriteMode, standby_cluster_id: u64, mirror: &str, epoch: u64) -> Command {
    let switch_id = Some(v1::SwitchId { standby_cluster_id, mirror: mirror.into(), epoch });
    Command::SetWriteMode(v1::SetWriteModeRequest { mode: mode.into(), switch_id, ..Default::default() })
}

#[test]
fn only_its_own_standby_continues_or_cancels_a_switch() {
    use v1::WriteMode::{Draining, Sealed, Unspecified};
    let mut log = at_level_5();
    let begin = set_mode(Draining, 1, "dr", 5);
    log.refused_with(begin.clone(), ErrorCode::FeatureLevel, "level 6");
    log.state.level = Feature::WriteModeOwner.level();
    log.ok(begin.clone());

    let stored = RegistryState { write_mode_owner: log.state.to_proto().write_mode_owner, ..Default::default() };
    weft_fuzz::golden(
        "registry-write-mode-owner",
        &[level::command(begin).encode_to_vec(), stored.encode_to_vec()].concat(),
    );
    assert_eq!(State::from_proto(log.state.to_proto()).as_ref(), Ok(&log.state));

    // Another standby, another mirror, and the delayed cancellation of an earlier switch.
    for (standby, mirror, epoch) in [(2, "dr", 9), (1, "other", 9), (1, "dr", 4)] {
        for mode in [Unspecified, Draining, Sealed] {
            log.refused_with(set_mode(mode, standby, mirror, epoch), ErrorCode::FailedPrecondition, "another switch");
        }
    }
    log.ok(set_mode(Unspecified, 1, "dr", 6));
    log.ok(set_mode(Sealed, 2, "dr", 1));

    // `--source-only` names no switch.
    log.ok(Command::SetWriteMode(v1::SetWriteModeRequest::default()));
    assert_eq!(log.state.write_mode().mode(), Unspecified);
    log.ok(set_mode(Sealed, 1, "dr", 7));
}

/// A mirror with the holder 1, and its epoch.
fn attached_at_level_6() -> (Log, u64) {
    let mut log = at_level_5();
    log.state.level = Feature::PartialCuts.level();
    log.ok(attach(1, false));
    let epoch = log.index;
    (log, epoch)
}

fn status(log: &Log) -> &MirrorStatus {
    log.state.mirrors().next().unwrap()
}

fn partial(epoch: u64, number: u64, end_offset: u64) -> Command {
    let round = MirrorRound {
        number,
        cut_ms: 900,
        partial_checkpoint: Some(MirrorCheckpoint { first_offset: 1, end_offset }),
        topics_current: 1,
        topics_missing: 3,
        topics: vec![MirrorTopicStatus { topic: "default/archive".into(), ..MirrorTopicStatus::default() }],
    };
    change(1, Change::Report(MirrorReport { round: Some(round), epoch, ..MirrorReport::default() }))
}

fn put_topic(id: u32, name: &str) -> Command {
    let settings = v1::Topic { id, name: name.into(), partitions: 1, event_bytes_max: 1_000, ..Default::default() };
    change(1, Change::PutTopic(MirroredTopic { settings: Some(settings), identity: id.into(), ..Default::default() }))
}

fn rename(holder: u64, topic: u32, name: &str) -> Command {
    change(holder, Change::RenameTopic(MirroredName { topic, name: name.into() }))
}

fn gap(partition: u32, start_offset: u64, end_offset: u64) -> Command {
    let gap = MirrorGap { topic: "default/logs".into(), partition, start_offset, end_offset, found_ms: 0 };
    change(1, Change::RecordGap(gap))
}

#[test]
fn only_a_partial_promotion_uses_a_partial_cut() {
    use MirrorPromotion::{AllEvents, LastCut, PartialCut};
    let (mut log, epoch) = attached_at_level_6();
    log.ok(partial(epoch, 1, 4));
    log.refused_with(promote(0, LastCut), ErrorCode::FailedPrecondition, "lacks default/archive and 2 more");
    log.ok(checkpoint(epoch, 5));
    let complete = log.state.clone();
    // The second report is delayed, and the third is of another epoch.
    for (epoch, number, end_offset) in [(epoch, 3, 7), (epoch, 2, 6), (epoch - 1, 4, 8)] {
        log.ok(partial(epoch, number, end_offset));
    }

    let with_partial = log.state.clone();
    for (state, kind, expected) in [
        (&with_partial, LastCut, (LastCut, 5)),
        (&with_partial, AllEvents, (AllEvents, 5)),
        (&with_partial, PartialCut, (PartialCut, 7)),
        (&complete, PartialCut, (LastCut, 5)),
    ] {
        log.state = state.clone();
        log.ok(promote(0, kind));
        assert_eq!((status(&log).promotion(), status(&log).checkpoint.unwrap().end_offset), expected);
    }
    log.state = with_partial;
    log.ok(attach(2, true));
    log.refused_with(promote(2, MirrorPromotion::Planned), ErrorCode::FailedPrecondition, "is partial");
}

#[test]
fn a_copy_is_set_aside_and_gets_its_name_back() {
    let (mut log, epoch) = attached_at_level_6();
    let id_of = |log: &Log, name: &str| log.state.topic("default", name).map(|topic| topic.id);
    log.ok(put_topic(7, "orders"));
    log.ok(checkpoint(epoch, 5));
    log.refused_with(rename(0, 7, ""), ErrorCode::ProducerFenced, "taken over");
    for _ in 0..2 {
        log.ok(rename(1, 7, ""));
    }
    log.ok(put_topic(8, "orders"));
    assert_eq!([id_of(&log, "_weft.deleted.7.orders"), id_of(&log, "orders")], [Some(7), Some(8)]);

    log.ok(put_topic(9, &"n".repeat(249)));
    log.ok(rename(1, 9, ""));
    assert_eq!(log.state.topic_by_id(TopicId(9)).unwrap().name.len(), 249);

    log.ok(promote(0, MirrorPromotion::LastCut));
    log.refused_with(rename(1, 8, ""), ErrorCode::ProducerFenced, "being promoted");
    for _ in 0..2 {
        log.ok(rename(0, 7, "orders"));
    }
    assert_eq!([id_of(&log, "orders"), id_of(&log, "_weft.deleted.8.orders")], [Some(7), Some(8)]);
    assert_eq!(State::from_proto(log.state.to_proto()).as_ref(), Ok(&log.state));
    log.ok(change(0, Change::Finish(true)));
    log.refused_with(rename(0, 7, ""), ErrorCode::ProducerFenced, "has been promoted");
}

#[test]
fn merges_adjoining_gaps_and_keeps_the_newest() {
    let (mut log, _) = attached_at_level_6();
    for (start, end) in [(1, 3), (1, 3), (3, 5), (8, 9)] {
        log.ok(gap(0, start, end));
    }
    assert_eq!(Vec::from_iter(status(&log).gaps.iter().map(|gap| gap.start_offset..gap.end_offset)), [1..5, 8..9]);
    for partition in 1..=20 {
        log.ok(gap(partition, 1, 2));
    }
    assert_eq!(Vec::from_iter(status(&log).gaps.iter().map(|gap| gap.partition)), Vec::from_iter(5..=20));
}

#[test]
fn a_fence_begins_only_with_a_promotion_and_is_never_undone() {
    let (mut log, epoch) = attached_at_level_6();
    let fence = change(0, Change::PromoteWithFence(MirrorPromotion::LastCut.into()));
    let confirm = change(1, Change::ConfirmFence(true));
    log.refused_with(fence.clone(), ErrorCode::FailedPrecondition, "first copy");
    log.refused(confirm.clone());
    log.ok(checkpoint(epoch, 5));
    for (command, expected) in
        [(&fence, MirrorFence::Pending), (&confirm, MirrorFence::Done), (&fence, MirrorFence::Done)]
    {
        log.ok(command.clone());
        assert_eq!(status(&log).fence(), expected);
    }
}

#[test]
fn partial_cuts_gaps_and_fences_need_level_6_and_do_not_change() {
    let (mut log, epoch) = attached_at_level_6();
    log.ok(put_topic(7, "orders"));
    let mut encoded = Vec::new();
    for command in [
        partial(epoch, 1, 4),
        gap(0, 1, 3),
        rename(1, 7, ""),
        promote(0, MirrorPromotion::PartialCut),
        change(0, Change::PromoteWithFence(MirrorPromotion::LastCut.into())),
        change(1, Change::ConfirmFence(true)),
    ] {
        at_level_5().refused_with(command.clone(), ErrorCode::FeatureLevel, "level 6");
        encoded.extend(level::command(command.clone()).encode_length_delimited_to_vec());
        log.ok(command);
        encoded.extend(status(&log).encode_length_delimited_to_vec());
    }
    weft_fuzz::golden("registry-partial-cuts", &encoded);
}

fn redirect(cluster_id: u64, address: &str, is_planned: bool) -> Command {
    let kafka_brokers = vec![v1::RedirectedBroker { id: 1, address: "b:9092".into() }];
    let redirect =
        v1::ClusterRedirect { cluster_id, client_addresses: vec![address.into()], kafka_brokers, is_planned };
    let switch_id = Some(v1::SwitchId { standby_cluster_id: cluster_id, mirror: "dr".into(), epoch: 5 });
    Command::SetWriteMode(v1::SetWriteModeRequest { switch_id, redirect: Some(redirect), ..Default::default() })
}

#[test]
fn only_the_switch_that_has_sealed_a_cluster_redirects_its_clients() {
    use v1::WriteMode::{ReadOnly, Sealed, Unspecified};
    let mut log = at_level_5();
    log.refused_with(redirect(1, "b:7400", true), ErrorCode::FeatureLevel, "level 6");
    log.state.level = Feature::Redirects.level();
    log.ok(set_mode(ReadOnly, 1, "dr", 5));
    log.refused_with(redirect(1, "b:7400", true), ErrorCode::FailedPrecondition, "has sealed");
    log.ok(set_mode(Sealed, 1, "dr", 5));
    log.refused_with(redirect(2, "b:7400", true), ErrorCode::FailedPrecondition, "another switch");
    log.refused_with(redirect(1, "b,c", true), ErrorCode::InvalidArgument, "host:port");

    log.ok(redirect(1, "b:7400", false));
    log.ok(redirect(1, "c:7400", true));
    assert!(!log.state.redirect().unwrap().is_planned, "a fence stays one");
    assert!(log.state.check_not_redirected().unwrap_err().message.contains("c:7400"));
    log.refused_with(set_mode(Unspecified, 1, "dr", 6), ErrorCode::FailedPrecondition, "has taken over");
    log.ok(Command::SetWriteMode(v1::SetWriteModeRequest::default()));
    assert_eq!(log.state.redirect(), None);
}

#[test]
fn a_reversal_and_continued_producers_need_level_6_and_do_not_change() {
    let mut log = at_level_5();
    log.state.level = Feature::Redirects.level();
    let create = CreateTopic { name: "orders".into(), partitions: 1, event_bytes_max: 1_000, ..Default::default() };
    let Some(Outcome::Topic(topic)) = log.ok(Command::CreateTopic(create)) else { panic!("a topic") };
    log.ok(set_mode(v1::WriteMode::Sealed, 1, "dr", 5));
    let attach =
        AttachMirror { source: "weft:0000000000000001".into(), takes_over: true, is_switch: true, selection: None };
    log.ok(change(1, Change::Attach(attach)));

    let checkpoint = Some(MirrorCheckpoint { first_offset: 1, end_offset: 2 });
    let reversal = v1::ReverseMirror { topics: vec![topic.id], source_topics: vec![77], checkpoint };
    let reverse = change(1, Change::Reverse(reversal));
    log.refused_with(reverse.clone(), ErrorCode::FailedPrecondition, "no planned switch");
    let producers = vec![v1::NamedProducer { name: "checkout".into(), id: 9, epoch: 3 }];
    let put_producers = change(1, Change::PutProducers(v1::NamedProducers { producers }));

    let mut encoded = Vec::new();
    for command in [redirect(1, "b:7400", true), reverse, put_producers] {
        at_level_5().refused_with(command.clone(), ErrorCode::FeatureLevel, "level 6");
        encoded.extend(level::command(command.clone()).encode_length_delimited_to_vec());
        log.ok(command.clone());
        log.ok(command);
    }
    let RegistryState { write_mode, redirect, topics, producers, .. } = log.state.to_proto();
    assert_eq!((&topics[0].former_ids[..], topics[0].mirror.as_ref().unwrap().identity), (&[77][..], 77));
    assert!(producers[0].id == 9 && producers[0].epoch > 3);
    encoded.extend(RegistryState { write_mode, redirect, topics, producers, ..Default::default() }.encode_to_vec());
    weft_fuzz::golden("registry-reversal", &encoded);
    assert_eq!(State::from_proto(log.state.to_proto()).as_ref(), Ok(&log.state));

    let avoid = change(0, Change::AvoidBrokerIds(v1::BrokerIds { ids: vec![1] }));
    at_level_5().refused_with(avoid.clone(), ErrorCode::FeatureLevel, "level 6");
    log.refused_with(avoid.clone(), ErrorCode::ProducerFenced, "being switched");
    weft_fuzz::golden("registry-avoid-broker-ids", &level::command(avoid).encode_to_vec());

    // Another standby of this cluster can no longer seal it, or end its redirect.
    log.refused_with(set_mode(v1::WriteMode::Sealed, 2, "dr", 9), ErrorCode::FailedPrecondition, "has taken over");
    log.ok(set_mode(v1::WriteMode::Unspecified, 2, "dr", 9));
    assert!(log.state.redirect().is_some());
}

#[test]
fn original_group_ids_need_level_6_and_do_not_change() {
    let mut log = at_level_5();
    let create = CreateTopic { name: "orders".into(), partitions: 1, event_bytes_max: 1_000, ..Default::default() };
    let Some(Outcome::Topic(topic)) = log.ok(Command::CreateTopic(create)) else { panic!("a topic") };
    log.ok(Command::CreateGroup(CreateGroup { topic: topic.id, name: "billing".into(), ..Default::default() }));
    let put = |ids| {
        let names = vec!["billing".into(), "omitted".into()];
        change(0, Change::PutGroupIds(v1::OriginalGroupIds { topic: topic.id, names, ids }))
    };
    log.refused_with(put(vec![7, 8]), ErrorCode::FeatureLevel, "level 6");

    log.state.level = Feature::Redirects.level();
    log.ok(attach(1, true));
    log.ok(checkpoint(log.index, 5));
    log.ok(promote(1, MirrorPromotion::Planned));
    log.refused_with(put(vec![7]), ErrorCode::InvalidArgument, "one original ID");
    log.ok(put(vec![7, 8]));
    let groups = log.state.to_proto().groups;
    assert_eq!(Vec::from_iter(groups.iter().map(|group| group.original_id)), [7]);

    let mut encoded = level::command(put(vec![7, 8])).encode_length_delimited_to_vec();
    encoded.extend(RegistryState { groups, ..Default::default() }.encode_to_vec());
    weft_fuzz::golden("registry-group-ids", &encoded);
}

fn leased(mode: v1::WriteMode, lease: v1::WriteModeLease) -> Command {
    let Command::SetWriteMode(request) = set_mode(mode, 1, "dr", 5) else { unreachable!() };
    Command::SetWriteMode(v1::SetWriteModeRequest { lease: lease.into(), ..request })
}

fn expire(expired_lease: u64) -> Command {
    Command::SetWriteMode(v1::SetWriteModeRequest { expired_lease, ..Default::default() })
}

#[test]
fn a_switch_expires_until_it_has_sealed_its_source_and_cannot_continue_then() {
    use v1::WriteMode::{Draining, ReadOnly, Sealed, Unspecified};
    use v1::WriteModeLease::{Begin, Renew};
    let mut log = Log::bootstrapped();
    log.state.level = Feature::Redirects.level();
    for command in [leased(Draining, Begin), expire(1)] {
        log.refused_with(command, ErrorCode::FeatureLevel, "level 7");
    }

    log.state.level = Feature::ExpiringSwitches.level();
    log.ok(leased(Draining, Begin));
    let replaced = log.index;
    log.ok(leased(ReadOnly, Renew));
    let current = log.index;
    log.ok(expire(replaced));
    assert_eq!((log.state.write_mode().mode(), log.state.write_mode_lease()), (ReadOnly, Some(current)));
    assert_eq!(State::from_proto(log.state.to_proto()).as_ref(), Ok(&log.state));
    let stored = RegistryState { write_mode: log.state.to_proto().write_mode, ..Default::default() };
    let commands = [leased(ReadOnly, Renew), expire(current)].map(|it| level::command(it).encode_to_vec());
    weft_fuzz::golden("registry-write-mode-lease", &[commands.concat(), stored.encode_to_vec()].concat());

    log.ok(expire(current));
    assert_eq!(log.state.write_mode().mode(), Unspecified);
    for mode in [Draining, Sealed] {
        log.refused_with(leased(mode, Renew), ErrorCode::FailedPrecondition, "has expired");
    }

    log.ok(leased(Draining, Begin));
    let before_seal = log.index;
    for command in [leased(Sealed, Renew), leased(Draining, Renew), expire(before_seal)] {
        log.ok(command);
        assert_eq!((log.state.write_mode().mode(), log.state.write_mode_lease()), (Sealed, None));
    }
}

#[test]
fn epochs_continue_above_the_term_of_a_planned_switch() {
    let (first_epoch, term) = (2_000_000_000, 5_000);
    let settings = v1::Topic { name: "orders".into(), partitions: 1, event_bytes_max: 1_000, ..Default::default() };
    let topic = MirroredTopic { settings: Some(settings), first_epoch, term, ..Default::default() };
    let put = change(1, Change::PutTopic(topic));
    let mut log = Log::bootstrapped();
    log.state.level = Feature::Redirects.level();
    log.ok(attach(1, true));
    log.ok(checkpoint(log.index, 5));
    log.refused_with(put.clone(), ErrorCode::FeatureLevel, "level 7");
    weft_fuzz::golden("registry-switch-term", &level::command(put.clone()).encode_to_vec());

    log.state.level = Feature::ExpiringSwitches.level();
    for command in [put.clone(), put, promote(1, MirrorPromotion::Planned)] {
        log.ok(command);
    }
    assert_eq!(log.state.to_proto().topics[0].first_epoch, first_epoch + term + 1_000);
}

#[test]
fn a_selection_needs_level_7_and_is_limited() {
    let selecting = |topic: String| {
        let selection = Some(v1::MirrorSelection { topics: vec![topic], excluded_topics: vec!["tmp.*".into()] });
        change(
            1,
            Change::Attach(AttachMirror { source: "kafka:1".into(), takes_over: true, is_switch: false, selection }),
        )
    };
    let mut log = at_level_5();
    log.refused_with(selecting("*".into()), ErrorCode::FeatureLevel, "level 7");
    log.state.level = Feature::ExpiringSwitches.level();
    log.refused_with(selecting("x".repeat(70_000)), ErrorCode::InvalidArgument, "selection");
    log.ok(selecting("*".into()));

    let stored = MirrorStatus { selection: status(&log).selection.clone(), ..Default::default() };
    assert_eq!(stored.selection.as_ref().unwrap().topics, ["*"]);
    let command = level::command(selecting("*".into()));
    weft_fuzz::golden("registry-mirror-selection", &[command.encode_to_vec(), stored.encode_to_vec()].concat());
}
