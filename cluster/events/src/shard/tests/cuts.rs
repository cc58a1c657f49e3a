//! Tests of a shard's part in a consistent cut.

use prost::Message;
use weft_fuzz::golden;
use weft_proto::internal::v1::cut_request::Step;
use weft_proto::internal::v1::{CutRequest, DeliverReply, ExportQuery, OutboxRoute, OutboxSent, ParkedEvent};

use super::*;
use crate::cut::{ShardCuts, partition_export};

const EPOCH: Epoch = Epoch(1);

/// Returns a shard whose outbox has a routed record for offset 0, and one for offset 1 that is not routed.
fn with_dead_letters() -> Bench {
    let mut bench = Bench::new();
    bench.put_group(StartAt::Earliest as u32);
    bench.append(packed(10, 1, None));
    let parked = [0, 1].map(|offset| ParkedEvent { offset, ..ParkedEvent::default() }).into();
    let outbox_routes = vec![OutboxRoute { ids: vec![0], topic: 9, ..OutboxRoute::default() }];
    bench.apply(ShardEntry {
        acks: vec![AckCommand { parked, ..ack(1, &[]) }],
        outbox_routes,
        ..ShardEntry::default()
    });
    bench
}

#[test]
fn a_longer_hold_reports_unrouted_dead_letters_instead_of_waiting() {
    for (hold_ms, unsent) in [(1_000, vec![]), (2_000, vec![1])] {
        let mut bench = with_dead_letters();
        let mut cuts = ShardCuts::default();
        cuts.begin(7, EPOCH, hold_ms, &bench.state).unwrap();
        let held = bench.state.outbox().records().filter(|record| cuts.holds_dead_letter(record));
        assert_eq!(Vec::from_iter(held.map(|record| record.offset)), unsent);
        assert!(!cuts.hold(7, EPOCH).unwrap().is_drained(&bench.state));

        bench.apply(ShardEntry { outbox_sent: vec![OutboxSent { ids: vec![0] }], ..ShardEntry::default() });
        assert_eq!(cuts.hold(7, EPOCH).unwrap().is_drained(&bench.state), !unsent.is_empty());
        cuts.complete(7, EPOCH).unwrap();
        assert_eq!(cuts.page(7, 0).unwrap().cursors[0].unsent_dead_letters, unsent);
    }
}

#[test]
fn an_interrupted_hold_yields_no_cut() {
    let state = State::default();
    let mut cuts = ShardCuts::default();
    cuts.begin(7, EPOCH, 1, &state).unwrap();
    assert!(cuts.begin(8, EPOCH, 1, &state).is_err());
    cuts.abandon(8);
    assert!(cuts.outputs_held_from().is_some() && cuts.complete(7, Epoch(2)).is_err());
    cuts.abandon(7);
    assert!(cuts.outputs_held_from().is_none() && cuts.complete(7, EPOCH).is_err() && cuts.page(7, 0).is_err());
}

#[test]
fn formats_do_not_change() {
    let state = with_dead_letters().state;
    let mut cuts = ShardCuts::default();
    cuts.begin(7, EPOCH, 2_000, &state).unwrap();
    cuts.hold(7, EPOCH).unwrap().record_partitions(&state);
    cuts.complete(7, EPOCH).unwrap();
    let AckCommand { topic, partition, .. } = ack(1, &[]);
    let query = ExportQuery { topic, partition, from_ticket: u64::MAX, since_cut: Some(Default::default()) };
    let export = partition_export(&state, &query).unwrap();
    assert_eq!(export.unsent_dead_letters[0].offsets, [0, 1]);

    let steps = [
        Step::HoldMs(5),
        Step::RecordKafkaOffsets(true),
        Step::RecordPartitions(true),
        Step::Release(true),
        Step::ReadPage(1),
        Step::HoldRetention(true),
    ];
    let requests = steps.map(|step| {
        DeliverReply { cut: Some(CutRequest { id: 7, shard: 2, step: Some(step) }), ..DeliverReply::default() }
            .encode_to_vec()
    });
    golden(
        "cut",
        &[requests.concat(), cuts.page(7, 0).unwrap().encode_to_vec(), query.encode_to_vec(), export.encode_to_vec()]
            .concat(),
    );
}
