//! Tests of dead-letter copies that await delivery.

use weft_proto::internal::v1::Redrive;

use super::*;
use crate::delivery::REDRIVE_OFFSETS_FROM as FIRST;

fn copy(copy_offset: u64, bytes: usize) -> Redrive {
    Redrive { copy_topic: 9, copy_partition: 2, copy_offset, origin_offset: 17, event: vec![7; bytes].into() }
}

fn bench() -> Bench {
    let mut bench = Bench::new();
    bench.apply(ShardEntry { put_groups: vec![put_group(1)], ..ShardEntry::default() });
    bench
}

fn run(bench: &mut Bench, command: AckCommand) -> bool {
    bench.apply(ShardEntry { acks: vec![command], ..ShardEntry::default() }).acks[0].is_ok()
}

fn pending(state: &State) -> Vec<(u64, u32)> {
    let pending = state.redrives().pending(HOME, GroupId(GROUP), 0);
    pending.map(|(delivery, _)| (delivery.offset - FIRST, delivery.failures)).collect()
}

#[test]
fn a_copy_is_pending_until_it_is_acked_or_parked() {
    let mut bench = bench();
    let add = AckCommand { redrive: vec![copy(0, 3), copy(1, 3), copy(2, 3)], ..ack(1, &[]) };
    assert!(run(&mut bench, add.clone()) && run(&mut bench, add.clone()));
    assert_eq!(pending(&bench.state), [(0, 0), (1, 0), (2, 0)], "a repeated command adds nothing");

    let failed = vec![FailedEvent { offset: FIRST + 1, failures: 2, wait_ms: 500 }];
    let parked = vec![ParkedEvent { offset: FIRST + 2, failures: 1, reason: "no".into() }];
    assert!(run(&mut bench, AckCommand { failed, parked, ..ack(1, &[(FIRST, FIRST)]) }));
    assert_eq!(pending(&bench.state), [(1, 2)]);
    let record = bench.state.outbox().records().next().expect("it is parked again");
    assert_eq!((record.offset, record.event.as_deref()), (17, Some(&[7; 3][..])));

    let state = bench.state.to_proto();
    assert_eq!(State::from_proto(state.clone()).as_ref(), Ok(&bench.state));
    let stored = ShardState { outbox: state.outbox, redrives: state.redrives, ..ShardState::default() };
    weft_fuzz::golden("shard-redrives", &[add.encode_to_vec(), stored.encode_to_vec()].concat());

    bench.apply(ShardEntry { drop_groups: vec![DropGroup { topic: 1, group: GROUP }], ..ShardEntry::default() });
    assert_eq!(pending(&bench.state), []);
}

#[test]
fn rejects_copies_over_the_limit() {
    let mut bench = bench();
    let add = |offset| AckCommand { redrive: vec![copy(offset, REDRIVE_BYTES_MAX / 2)], ..ack(1, &[]) };
    assert!(run(&mut bench, add(0)));
    assert!(!run(&mut bench, add(1)));
    assert!(run(&mut bench, ack(1, &[(FIRST, FIRST)])));
    assert!(run(&mut bench, add(1)));
}
