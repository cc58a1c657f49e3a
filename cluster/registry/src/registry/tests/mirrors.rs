//! The phases of a mirror, and the fencing of its processes.

use weft_cluster_base::Feature;
use weft_proto::internal::v1::RegistryState;
use weft_proto::v1::change_mirror_request::Change;
use weft_proto::v1::{
    self, AttachMirror, ChangeMirrorRequest, MirrorCheckpoint, MirrorPromotion, MirrorReport, MirroredHistory,
    MirroredTopic,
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
    change(holder, Change::Attach(AttachMirror { source: "weft:1".into(), takes_over: true, is_switch }))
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
        log.ok(Command::SetWriteMode(v1::SetWriteModeRequest { mode: mode.into(), switch_id: None }));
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
        Command::SetWriteMode(v1::SetWriteModeRequest { mode: v1::WriteMode::Sealed.into(), switch_id: None }),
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
    Command::SetWriteMode(v1::SetWriteModeRequest { mode: mode.into(), switch_id })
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
