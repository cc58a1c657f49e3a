//! Tests of the outputs of acks, from the command to their destination.

use std::time::Duration;

use weft_batch::Header;
use weft_cluster_base::ids::ShardId;
use weft_cluster_base::testing::origin;
use weft_fuzz::golden;
use weft_proto::internal::v1::{OutputBatch, OutputProgress};

use super::*;
use crate::outputs::{OutputAttempt, OutputRelay};

/// Returns a shard with ten events and a group.
fn source() -> Bench {
    let mut bench = Bench::new();
    bench.put_group(StartAt::Earliest as u32);
    bench.append(packed(10, 1, None));
    bench
}

/// Returns an ack of one event with two outputs for partition 0 of a topic.
fn ack_with_outputs(offset: u64, topic: u32) -> AckCommand {
    AckCommand {
        outputs: vec![OutputBatch { topic, partition: 0, packed: packed(2, 1, None), count: 2 }],
        output_inputs: vec![Range { first: offset, last: offset }],
        ..ack(1, &[(offset, offset)])
    }
}

fn commit(bench: &mut Bench, ack: AckCommand) -> Result<(), ErrorCode> {
    let mut outcome = bench.apply(ShardEntry { acks: vec![ack], ..ShardEntry::default() });
    outcome.acks.remove(0).map_err(|refusal| refusal.code)
}

fn advance(bench: &mut Bench, output_progress: Vec<OutputProgress>) {
    bench.apply(ShardEntry { output_progress, ..ShardEntry::default() });
}

fn send(destination: &mut Bench, attempt: OutputAttempt, packed: Bytes) -> Result<(), ErrorCode> {
    let producer = Some(output_producer(ShardId(3), attempt.epoch, attempt.first_sequence));
    let header = Header { producer, ..Header::read(&packed).unwrap() };
    destination.short(header.replace_in(packed)).map(drop)
}

/// Publishes until nothing is left, as a new leader would.
fn drain(source: &mut Bench, destination: &mut Bench) {
    let mut relay = OutputRelay::default();
    let mut now = origin();
    for _ in 0..5 {
        for (attempt, packed) in relay.next_batches(now, source.state.outputs(), |_| true) {
            relay.finished(now, attempt, send(destination, attempt, packed));
        }
        advance(source, relay.take_progress());
        now += Duration::from_secs(1);
    }
    assert_eq!((source.state.outputs().events(), source.state.outputs().bytes()), (0, 0));
}

#[test]
fn only_the_ack_that_takes_effect_queues_outputs() {
    let mut bench = source();
    assert_eq!(commit(&mut bench, ack_with_outputs(0, 1)), Ok(()));
    assert_eq!(commit(&mut bench, ack_with_outputs(0, 1)), Err(ErrorCode::NotReady), "a repetition");
    assert_eq!(bench.ack(1, &[(1, 1)]), Ok(()));
    assert_eq!(commit(&mut bench, ack_with_outputs(1, 1)), Err(ErrorCode::NotReady), "skipped before");
    assert_eq!(commit(&mut bench, AckCommand { epoch: 0, ..ack_with_outputs(2, 1) }), Err(ErrorCode::StaleEpoch));
    assert_eq!(commit(&mut bench, ack_with_outputs(10, 1)), Err(ErrorCode::InvalidArgument), "past the end");
    assert_eq!((bench.state.outputs().events(), bench.cursor()), (2, (2, vec![])));

    let redeliver = vec![Range { first: 0, last: 0 }];
    assert_eq!(commit(&mut bench, AckCommand { redeliver, ..ack(1, &[]) }), Ok(()));
    assert_eq!(commit(&mut bench, ack_with_outputs(0, 1)), Ok(()), "a requested redelivery is acked again");
    assert_eq!(bench.state.outputs().pending_of(HOME).map(|pending| pending.events), Some(4));
}

#[test]
fn outputs_outlive_their_source_but_not_their_destination() {
    let mut bench = source();
    assert_eq!(commit(&mut bench, ack_with_outputs(0, 7)), Ok(()));
    bench.apply(ShardEntry { drop_topics: vec![DropTopic { topic: 1 }], ..ShardEntry::default() });
    assert_eq!(bench.state.outputs().events(), 2);
    assert_eq!(State::from_proto(bench.state.to_proto()).as_ref(), Ok(&bench.state));

    advance(&mut bench, vec![OutputProgress { topic: 7, is_deleted: true, ..OutputProgress::default() }]);
    assert_eq!((bench.state.outputs().bytes(), bench.state.outputs().destinations().len()), (0, 0));
}

#[test]
fn a_destination_that_lost_its_session_gets_the_remaining_outputs() {
    let mut bench = source();
    assert_eq!(commit(&mut bench, ack_with_outputs(0, 1)), Ok(()));
    drain(&mut bench, &mut Bench::new());

    let mut recovered = Bench::new();
    (1..4).for_each(|offset| assert_eq!(commit(&mut bench, ack_with_outputs(offset, 1)), Ok(())));
    drain(&mut bench, &mut recovered);
    assert_eq!(recovered.home().end(), Offset(6));
}

#[test]
fn a_blocked_group_leaves_capacity_for_the_others() {
    let mut bench = source();
    assert_eq!(commit(&mut bench, ack_with_outputs(0, 1)), Ok(()));
    let outputs = bench.state.outputs();
    let full = outputs.bytes();
    assert!(outputs.has_capacity(GroupId(GROUP), 0, full + 1));
    assert!(!outputs.has_capacity(GroupId(GROUP), 1, full + 1));
    assert!(outputs.has_capacity(GroupId(GROUP + 1), 0, full));
    assert!(!outputs.has_capacity(GroupId(GROUP + 1), 0, full / 2));
}

#[test]
fn output_formats_do_not_change() {
    let output_progress =
        vec![OutputProgress { topic: 7, partition: 0, stored_below: 0, lost_epoch: Some(0), is_deleted: false }];
    let entry = ShardEntry { acks: vec![ack_with_outputs(0, 7)], output_progress, ..ShardEntry::default() };
    golden("shard-outputs-command", &entry.encode_to_vec());

    let mut bench = source();
    bench.apply(entry);
    golden("shard-outputs-state", &bench.state.to_proto().outputs.unwrap().encode_to_vec());
}

proptest! {
    /// Steps: 0 acks, 1 sends, 2 delivers a request, 3 delivers one and loses its response, 4 loses a request, 5 commits progress,
    /// and 6 changes the leader, whose requests can still arrive.
    #[test]
    fn each_output_is_stored_once_whatever_is_lost_or_reordered(
        steps in prop::collection::vec((0..7u8, any::<prop::sample::Index>()), 0..80),
    ) {
        let mut bench = source();
        let mut destination = Bench::new();
        let mut relay = OutputRelay::default();
        let mut requests: Vec<(bool, OutputAttempt, Bytes)> = Vec::new();
        let mut now = origin();
        let mut acked = 0;
        for (step, index) in steps {
            now += Duration::from_millis(100);
            match step {
                0 if acked < 10 => {
                    prop_assert_eq!(commit(&mut bench, ack_with_outputs(acked, 1)), Ok(()));
                    acked += 1;
                }
                1 => {
                    let batches = relay.next_batches(now, bench.state.outputs(), |_| true);
                    requests.extend(batches.into_iter().map(|(attempt, packed)| (true, attempt, packed)));
                }
                2..=4 if !requests.is_empty() => {
                    let (is_awaited, attempt, packed) = requests.remove(index.index(requests.len()));
                    let outcome = (step < 4).then(|| send(&mut destination, attempt, packed));
                    if is_awaited {
                        let outcome = outcome.filter(|_| step == 2).unwrap_or(Err(ErrorCode::OutcomeUnknown));
                        relay.finished(now, attempt, outcome);
                    }
                }
                5 => advance(&mut bench, relay.take_progress()),
                6 => {
                    relay = OutputRelay::default();
                    requests.iter_mut().for_each(|(is_awaited, ..)| *is_awaited = false);
                }
                _ => {}
            }
        }
        drain(&mut bench, &mut destination);
        for (_, attempt, packed) in requests {
            let _ = send(&mut destination, attempt, packed);
        }
        prop_assert_eq!(destination.home().end(), Offset(2 * acked));
    }
}
