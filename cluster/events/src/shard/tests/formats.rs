//! Golden bytes and fuzz tests of a shard's log entries and state.

use weft_fuzz::golden;
use weft_proto::internal::v1::{
    CursorState, LogId, OutboxPlace, OutboxState, OutboxTarget, PartitionState, ProducerBatch, ProducerState,
    SegmentFile, SnapshotManifest, WaitingEvent,
};

use super::*;

fn entries() -> [ShardEntry; 4] {
    [
        ShardEntry { appends: vec![append(packed(3, 5, None))], ..ShardEntry::default() },
        ShardEntry { appends: vec![append(from(9, 1, 0, 2))], put_groups: vec![put_group(1)], ..ShardEntry::default() },
        ShardEntry {
            acks: vec![ack(1, &[(0, 2), (4, 4)])],
            put_partitions: vec![put_partition(2)],
            ..ShardEntry::default()
        },
        ShardEntry { drop_topics: vec![DropTopic { topic: 2 }], ..ShardEntry::default() },
    ]
}

/// Returns a state with producers, cursors, outbox records, delayed events and schedules.
fn busy() -> State {
    let mut bench = Bench::new();
    for entry in entries() {
        bench.apply(entry);
    }
    let parked = vec![ParkedEvent { offset: 3, failures: 3, reason: "no".into() }];
    let failed = vec![FailedEvent { offset: 4, failures: 2, wait_ms: 500 }];
    let command = AckCommand { parked, failed, ..ack(1, &[]) };
    let routes = vec![OutboxRoute { ids: vec![0], topic: 9, partition: 0, restart: false }];
    bench.apply(ShardEntry { acks: vec![command], outbox_routes: routes, ..ShardEntry::default() });
    bench.append(super::timed::delayed(3, 9_000, None));
    bench.apply(super::timed::entry());
    bench.state
}

fn manifest() -> SnapshotManifest {
    let file = SegmentFile { topic: 1, partition: 2, base_offset: 1_000, bytes: 4_096, crc: 0xdead_beef };
    SnapshotManifest { state: busy().to_proto().encode_to_vec().into(), segments: vec![file] }
}

#[test]
fn commands_do_not_change() {
    let accepted =
        Append { partition: 2, packed: Bytes::from_static(b"packed"), accepted: true, ..append(Bytes::new()) };
    let settings = GroupSettings { ack_deadline_ms: Some(50), ..GroupSettings::default() };
    let entry = ShardEntry {
        log_time_ms: 5_000,
        appends: vec![accepted],
        acks: vec![AckCommand {
            partition: 2,
            failed: vec![FailedEvent { offset: 5, failures: 2, wait_ms: 500 }],
            parked: vec![ParkedEvent { offset: 6, failures: 3, reason: "no".into() }],
            redeliver: vec![Range { first: 7, last: 8 }],
            results: Vec::new(),
            ..ack(7, &[(1, 2), (4, 4)])
        }],
        put_partitions: vec![PutPartition { topic: 3, partition: 2, event_bytes_max: 100, ..PutPartition::default() }],
        put_groups: vec![PutGroup { topic: 3, group: 4, start: 1, settings: Some(settings), ack_deadline_ms: 0 }],
        drop_topics: vec![DropTopic { topic: 5 }],
        drop_groups: vec![DropGroup { topic: 3, group: 6 }],
        outbox_routes: vec![OutboxRoute { ids: vec![1, 2], topic: 9, partition: 3, restart: true }],
        outbox_sent: vec![OutboxSent { ids: vec![3] }],
        ..ShardEntry::default()
    };
    golden("shard-command", &entry.encode_to_vec());
}

#[test]
fn handovers_do_not_change_and_survive_a_snapshot() {
    use weft_proto::internal::v1::{DeliveryHolder, Handover, HeldDelivery};

    let holder = Some(DeliveryHolder { id: 9, stream: 2, uses_tokens: true });
    let deliveries = [0, 1].map(|offset| HeldDelivery { offset, holder, epoch: 1, dispatch: 3, attempt: 4 }).to_vec();
    let command = AckCommand { handover: Some(Handover { deliveries: deliveries.clone() }), ..ack(1, &[]) };
    golden("shard-handover", &command.encode_to_vec());

    let mut bench = Bench::new();
    bench.put_group(1);
    bench.append(from(3, 1, 0, 2));
    let mut stored_after = |command| {
        bench.apply(ShardEntry { acks: vec![command], ..ShardEntry::default() });
        let restored = State::from_proto(bench.state.to_proto()).expect("a written state can be read");
        restored.to_proto().partitions[0].cursors[0].handover.clone()
    };
    assert_eq!(stored_after(command), deliveries);
    let failed = vec![FailedEvent { offset: 0, failures: 1, wait_ms: 0 }];
    assert_eq!(stored_after(AckCommand { failed, ..ack(1, &[]) }), deliveries[1..]);
    assert_eq!(stored_after(AckCommand { seek: Some(0), ..ack(1, &[]) }), []);
}

#[test]
fn snapshot_manifests_do_not_change() {
    let batch = ProducerBatch { first_sequence: 40, count: 2, base_offset: 1_000, term: 7, ..Default::default() };
    let producer = ProducerState { id: 9, epoch: 2, batches: vec![batch], last_ms: 4_000 };
    let cursor = CursorState {
        group: 4,
        acked_below: 1_001,
        ack_deadline_ms: 0,
        acked: vec![Range { first: 1_003, last: 1_004 }],
        settings: Some(GroupSettings { ack_deadline_ms: Some(50), ..GroupSettings::default() }),
        failed: vec![WaitingEvent { offset: 1_001, failures: 2, due_ms: 6_000 }],
        expired: 0,
        missed: 0,
        handover: Vec::new(),
        permitted_ms: 0,
        ends: None,
    };
    let partition = PartitionState {
        topic: 1,
        partition: 2,
        start_offset: 900,
        end_offset: 1_050,
        event_bytes_max: 100,
        producers: vec![producer],
        cursors: vec![cursor],
        ..PartitionState::default()
    };
    let place = OutboxPlace { topic: 9, partition: 3, epoch: 1, sequence: 6 };
    let record = OutboxRecord {
        id: 5,
        topic: 1,
        partition: 2,
        offset: 1_002,
        group: 4,
        failures: 3,
        reason: "no".into(),
        parked_ms: 4_500,
        place: Some(place),
        event: None,
    };
    let target = OutboxTarget { topic: 9, partition: 3, epoch: 1, next_sequence: 7 };
    let state = ShardState {
        applied: Some(LogId { term: 7, index: 42 }),
        membership: Some(StoredMembership::default()),
        log_time_ms: 5_000,
        partitions: vec![partition],
        dropped_topics: vec![5, 6],
        outbox: Some(OutboxState { next_id: 6, records: vec![record], targets: vec![target], first_epoch: 0 }),
        ..ShardState::default()
    };
    golden("shard-snapshot", &SnapshotManifest { state: state.encode_to_vec().into(), ..manifest() }.encode_to_vec());
}

#[test]
fn fuzz_shard_commands() {
    let mut bench = Bench::new();
    let entries = entries().into_iter().chain([super::timed::entry()]);
    weft_fuzz::run(&entries.map(|entry| entry.encode_to_vec()).collect::<Vec<_>>(), |input| {
        let Ok(entry) = ShardEntry::decode(input) else { return };
        bench.at.index += 1;
        // A corrupt batch is rejected without changing the state.
        let _ = bench.state.apply(bench.at, entry, &mut Outcome::default());
    });
    State::from_proto(bench.state.to_proto()).expect("a written state can be read");
}

/// A manifest comes from a peer.
#[test]
fn fuzz_shard_snapshots() {
    let work = super::work::busy().to_proto().encode_to_vec();
    weft_fuzz::run(&[manifest().encode_to_vec(), busy().to_proto().encode_to_vec(), work], |input| {
        let state = SnapshotManifest::decode(input).map(|manifest| manifest.state);
        for state in [state.ok(), Some(Bytes::copy_from_slice(input))].into_iter().flatten() {
            let Ok(state) = ShardState::decode(state) else { continue };
            // The state must either be rejected or be serialisable again.
            drop(State::from_proto(state).map(|state| state.to_proto()));
        }
    });
}
