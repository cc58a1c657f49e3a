//! Tests of deduplication in batches with several IDs.

use weft_batch::{Batch, Compression, REPLACE};
use weft_fuzz::golden;
use weft_proto::internal::v1::BatchIds;
use weft_proto::v1::{DuplicateEvent, Receipt};

use super::*;

const WINDOW_MS: u32 = 60_000;

fn windowed() -> Bench {
    let mut bench = Bench::new();
    let put = |topic| PutPartition { dedup_window_ms: WINDOW_MS, ..put_partition(topic) };
    bench.apply(ShardEntry { put_partitions: vec![put(1), put(2)], keeps_ids: true, ..ShardEntry::default() });
    bench
}

fn event(id: &str) -> Event {
    Event { id: id.into(), data: format!("{id:-<200}").into(), ..Event::default() }
}

/// Returns a compressed batch with its IDs, as a publisher's node sends it.
fn batch_of(events: &[Event], producer: Option<Producer>) -> Append {
    let mut packer = Packer::new(Limits { compression: Compression::Lz4, ..Limits::default() });
    events.iter().for_each(|event| packer.push(event, 1).unwrap());
    let packed = packer.finish(None, producer).unwrap();
    let ids = EventId::read_all(&Batch::parse(packed.clone()).unwrap()).unwrap();
    Append { ids: Some(EventId::to_proto(&ids)), ..append(packed) }
}

fn named(ids: &[&str], producer: Option<Producer>) -> Append {
    batch_of(&ids.iter().map(|id| event(id)).collect::<Vec<_>>(), producer)
}

/// Returns a batch of `count` events, whose keys start at `first`.
fn many(topic: u32, first: u128, count: u32) -> Append {
    let ids: Vec<_> = (0..count)
        .map(|index| EventId { index, key: first + u128::from(index), publisher: 0, replaces: false })
        .collect();
    Append { topic, ids: Some(EventId::to_proto(&ids)), ..append(packed(count as usize, 0, None)) }
}

impl Bench {
    /// Returns the result of an append, and the index and the receipt of each duplicate.
    fn with_duplicates(&mut self, append: Append) -> (AppendResult, Vec<(u32, Receipt)>) {
        let mut outcome = self.apply(ShardEntry { appends: vec![append], ..ShardEntry::default() });
        let duplicates = outcome.duplicates.remove(&0).unwrap_or_default();
        (outcome.appends.remove(0), duplicates.into_iter().map(|it| (it.index, it.receipt.unwrap())).collect())
    }
}

fn offsets(duplicates: &[(u32, Receipt)]) -> Vec<(u32, Option<u64>)> {
    duplicates.iter().map(|(index, receipt)| (*index, receipt.offset)).collect()
}

fn stored_ids(result: &AppendResult) -> Vec<String> {
    let AppendResult::Stored(stored) = result else { return Vec::new() };
    let batch = Batch::parse([stored.header.clone(), stored.body.clone()].concat().into()).unwrap();
    batch.check_body().unwrap();
    (0..batch.count()).map(|index| batch.decode(index).unwrap().id).collect()
}

#[test]
fn a_resend_gets_the_same_duplicates() {
    let mut bench = windowed();
    bench.with_duplicates(named(&["a", "b"], None));
    let mixed = named(&["c", "b", "", "c", "d"], Some(Producer { id: 9, epoch: 1, first_sequence: 0 }));
    let (result, duplicates) = bench.with_duplicates(mixed.clone());
    assert_eq!(stored_ids(&result), ["c", "", "d"]);
    assert_eq!(offsets(&duplicates), [(1, Some(1)), (3, Some(2))]);

    bench.state = State::from_proto(bench.state.to_proto()).unwrap();
    let (result, again) = bench.with_duplicates(mixed.clone());
    assert!(matches!(result, AppendResult::Duplicate { base_offset: Offset(2), count: 3, .. }), "{result:?}");
    assert_eq!(again, duplicates);

    bench.now += 2 * i64::from(WINDOW_MS);
    assert_eq!(offsets(&bench.with_duplicates(mixed).1), [(1, None), (3, None)], "the originals are forgotten");
    let next = named(&["b"], Some(Producer { id: 9, epoch: 1, first_sequence: 5 }));
    assert_eq!(stored_ids(&bench.with_duplicates(next).0), ["b"]);
}

fn published_by(identity: &str, mut append: Append) -> Append {
    append.ids.as_mut().unwrap().publisher = crate::shard::publisher_hash(identity);
    append
}

#[test]
fn an_id_belongs_to_its_publisher() {
    let mut bench = windowed();
    bench.with_duplicates(named(&["restored"], None));
    let by = |identity| published_by(identity, named(&["a", "restored"], None));
    golden("shard-publisher-ids", &by("ann").ids.unwrap().encode_to_vec());
    for identity in ["ann", "bob"] {
        let (result, duplicates) = bench.with_duplicates(by(identity));
        assert_eq!(stored_ids(&result), ["a"]);
        assert_eq!(offsets(&duplicates), [(1, Some(0))]);
    }

    bench.state = State::from_proto(bench.state.to_proto()).unwrap();
    assert_eq!(offsets(&bench.with_duplicates(by("ann")).1), [(0, Some(1)), (1, Some(0))]);
    assert_eq!(offsets(&bench.with_duplicates(by("bob")).1), [(0, Some(2)), (1, Some(0))]);

    let partition = PartitionId { topic: TopicId(1), index: 0 };
    let newest =
        bench.state.newest_with_id(partition, crate::shard::deduplication_key("", "a"), bench.state.log_time());
    assert_eq!(newest.unwrap().offset, Some(2));
}

#[test]
fn an_original_in_another_partition_counts() {
    let mut bench = windowed();
    let original = Receipt { partition: 7, offset: Some(40), count: 1, duplicate: true, ..Receipt::default() };
    let mut append = named(&["a", "b"], None);
    append.ids.as_mut().unwrap().elsewhere = vec![DuplicateEvent { index: 0, receipt: Some(original.clone()) }];
    golden("shard-batch-ids", &append.ids.as_ref().unwrap().encode_to_vec());
    let (result, duplicates) = bench.with_duplicates(append);
    assert_eq!((stored_ids(&result), duplicates), (vec!["b".to_owned()], vec![(0, original)]));
}

#[test]
fn delayed_events_of_one_batch_are_deduplicated_and_replaced() {
    let mut bench = windowed();
    let delayed = |id| Event { deliver_at_ms: 500_000, ..event(id) };
    let replacing = |id| Event { headers: [(REPLACE.to_owned(), "true".to_owned())].into(), ..delayed(id) };
    let events = [delayed("a"), delayed("b"), delayed("a"), replacing("b"), delayed("c")];
    let entry = ShardEntry { appends: vec![batch_of(&events, None)], indexes_delayed: true, ..ShardEntry::default() };
    let outcome = bench.apply(entry);

    let AppendResult::Delayed { ticket, .. } = outcome.appends[0] else { panic!("{:?}", outcome.appends) };
    let original = outcome.duplicates[&0][0].receipt.clone().unwrap();
    assert_eq!((outcome.duplicates[&0].len(), original.ticket, original.offset), (1, Some(ticket), None));
    let waiting = |id| bench.state.delayed().tickets_with_id(HOME, deduplication_key("", id));
    assert_eq!(["a", "b", "c"].map(waiting), [[ticket], [ticket + 2], [ticket + 3]]);
}

#[test]
fn a_full_shard_rejects_only_its_busy_partitions_and_evicts_nothing() {
    let mut bench = windowed();
    bench.with_duplicates(named(&["payment"], None));
    for first in (0..SEEN_IDS_MAX as u128).step_by(2_000) {
        bench.with_duplicates(many(2, first, 2_000));
    }
    let AppendResult::Refused(refusal) = bench.with_duplicates(many(2, 1 << 40, 1)).0 else { panic!("it is full") };
    assert_eq!((refusal.code, refusal.limit), (ErrorCode::Overloaded, Some(("dedup_ids_max", SEEN_IDS_MAX as u64))));
    assert_eq!(offsets(&bench.with_duplicates(many(2, 0, 2)).1), [(0, Some(0)), (1, Some(1))]);

    let (result, duplicates) = bench.with_duplicates(named(&["payment", "refund"], None));
    assert_eq!((stored_ids(&result), offsets(&duplicates)), (vec!["refund".to_owned()], vec![(0, Some(0))]));

    bench.now += i64::from(WINDOW_MS);
    assert!(matches!(bench.with_duplicates(many(2, 1 << 40, 1)).0, AppendResult::Stored(_)));
    assert_eq!(bench.state.known_ids(), 1);
}

#[test]
fn ids_that_do_not_fit_their_batch_stop_the_replica() {
    let key = Bytes::from(vec![1; 16]);
    for (indexes, keys) in [(vec![1], key.clone()), (vec![0], key.slice(1..)), (vec![0, 0], key.repeat(2).into())] {
        let mut bench = windowed();
        let ids = Some(BatchIds { indexes, keys, ..BatchIds::default() });
        let entry = ShardEntry { appends: vec![Append { ids, ..named(&["a"], None) }], ..ShardEntry::default() };
        assert!(bench.state.apply(LogPosition { term: 1, index: 9 }, entry, &mut Outcome::default()).is_err());
    }
}

#[test]
fn a_checkpoint_lists_new_ids_after_the_others() {
    let mut bench = windowed();
    let ordered = |state: &State| {
        let mut stored = state.to_proto();
        crate::shard::order_for_checkpoint(&mut stored);
        assert_eq!(&State::from_proto(stored.clone()).unwrap(), state);
        stored.seen_ids
    };
    bench.with_duplicates(many(2, 100, 5));
    let earlier = ordered(&bench.state);
    bench.now += 1;
    bench.with_duplicates(many(2, 0, 5));
    bench.with_duplicates(many(1, 0, 5));
    let later = ordered(&bench.state);
    assert_eq!((later.len(), &later[..5]), (15, &earlier[..]));
}

proptest! {
    #[test]
    fn each_id_is_stored_once_per_window(
        steps in prop::collection::vec((prop::collection::vec(0..12u8, 1..6), 0..25_000i64), 1..30),
    ) {
        let mut bench = windowed();
        let mut model = BTreeMap::<String, (u64, i64)>::new();
        let mut end = 0;
        for (numbers, wait_ms) in steps {
            bench.now += wait_ms;
            model.retain(|_, (_, at)| *at + i64::from(WINDOW_MS) > bench.now);
            let ids: Vec<String> = numbers.iter().map(u8::to_string).collect();
            let mut new = Vec::new();
            let mut repeated = Vec::new();
            for (index, id) in (0..).zip(&ids) {
                if let Some((offset, _)) = model.get(id) {
                    repeated.push((index, Some(*offset)));
                } else {
                    model.insert(id.clone(), (end, bench.now));
                    new.push(id.clone());
                    end += 1;
                }
            }

            let (result, duplicates) = bench.with_duplicates(named(&ids.iter().map(String::as_str).collect::<Vec<_>>(), None));
            let found = match result {
                AppendResult::Duplicate { base_offset, count: 1, .. } => vec![(0, Some(base_offset.0))],
                _ => offsets(&duplicates),
            };
            prop_assert_eq!((stored_ids(&result), found), (new, repeated));
            prop_assert_eq!(&State::from_proto(bench.state.to_proto()).unwrap(), &bench.state);
        }
    }
}
