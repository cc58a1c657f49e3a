//! Tests of the conversion in both directions.

use bytes::{Bytes, BytesMut};
use proptest::prelude::*;
use weft_batch::{
    BATCH_BYTES_MAX, Batch, Compression, EXACT_TIME, Envelope, HEADERS_MAX, Limits, Packer, RAW_HEADERS_MAX, TOMBSTONE,
    parked,
};
use weft_cluster_base::retention::compaction::is_tombstone;
use weft_kafka_mapping::PACKED_HEADERS;
use weft_kafka_wire::records::{BatchWriter, Record, RecordBatch, RecordHeader, RecordHeaders};
use weft_proto::internal::v1::TopicRecord;
use weft_proto::v1::{Event, Retention};

use super::*;

const TIME_MS: i64 = 1_700_000_000_000;
const TIME: &str = "2023-11-14T22:13:20Z";

type OwnedHeader = (String, Option<Vec<u8>>);

#[derive(Clone, Debug, PartialEq)]
struct OwnedRecord {
    timestamp: i64,
    key: Option<Vec<u8>>,
    value: Option<Vec<u8>>,
    headers: Vec<OwnedHeader>,
}

fn with_headers(headers: &[(&str, &str)]) -> OwnedRecord {
    let headers = headers.iter().map(|(name, value)| (name.to_string(), Some(value.as_bytes().to_vec()))).collect();
    OwnedRecord { timestamp: TIME_MS, key: None, value: Some(b"v".to_vec()), headers }
}

fn topic() -> TopicRecord {
    TopicRecord { name: "t".into(), event_bytes_max: 1 << 20, ..TopicRecord::default() }
}

fn pack(records: &[OwnedRecord], topic: &TopicRecord, bytes_max: usize) -> Result<Batch, PackError> {
    let mut bytes = BytesMut::new();
    let mut writer = BatchWriter::new(&mut bytes, 0);
    for record in records {
        let headers = record.headers.iter().map(|(name, value)| RecordHeader { name, value: value.as_deref() });
        writer.push(record.timestamp, record.key.as_deref(), record.value.as_deref(), &headers.collect::<Vec<_>>());
    }
    writer.finish(None);
    let options = PackOptions {
        topic,
        producer: None,
        append_time_ms: None,
        compression: Compression::Lz4,
        takes_ids: topic.dedup_window_ms == 0,
        bytes_max,
    };
    pack_records(&RecordBatch::read(&mut &bytes[..]).unwrap(), options).map(|packed| Batch::parse(packed).unwrap())
}

/// Returns the records of a batch from an offset on, with their offsets.
fn unpack(batch: &Batch, from_offset: u64) -> Vec<(i64, OwnedRecord)> {
    let mut bytes = BytesMut::new();
    append_record_batch(batch, from_offset, &mut bytes).unwrap();
    if bytes.is_empty() {
        return Vec::new();
    }
    let block = RecordBatch::read(&mut &bytes[..]).unwrap().decompress(BATCH_BYTES_MAX).unwrap();
    let owned = |record: Record<'_>| OwnedRecord {
        timestamp: record.timestamp,
        key: record.key.map(<[u8]>::to_vec),
        value: record.value.map(<[u8]>::to_vec),
        headers: record.headers.map(|header| (header.name.to_owned(), header.value.map(<[u8]>::to_vec))).collect(),
    };
    block.records().map(Result::unwrap).map(|record| (record.offset, owned(record))).collect()
}

fn to_event(record: &OwnedRecord, topic: &TopicRecord) -> Event {
    pack(std::slice::from_ref(record), topic, BATCH_BYTES_MAX).unwrap().decode(0).unwrap()
}

/// Packs an event as the node does for other protocols and for dead letters, and converts it.
fn to_record(event: &Event) -> OwnedRecord {
    let mut packer = Packer::new(Limits::default());
    packer.push(event, TIME_MS).unwrap();
    unpack(&Batch::parse(packer.finish(None, None).unwrap()).unwrap(), 0).remove(0).1
}

fn any_record() -> impl Strategy<Value = OwnedRecord> {
    const NAMES: &[&str] = &[
        "",
        "a",
        "b",
        "B-é",
        "ce_a",
        "ce_",
        "ce_id",
        "ce_source",
        "ce_type",
        "ce_subject",
        "ce_time",
        "ce_specversion",
        "content-type",
        "traceparent",
        "ce_traceparent",
        "ce_ce_id",
        "weft-opaque-data",
        PACKED_HEADERS,
        RecordHeader::BINARY_NAME,
        EXACT_TIME,
        parked::REASON,
    ];
    const VALUES: &[&[u8]] = &[b"", b"x", b"y", b"1.0", b"\xff", TIME.as_bytes(), TOMBSTONE.as_bytes()];
    let bytes = || prop::option::of(prop::sample::select(VALUES).prop_map(<[u8]>::to_vec));
    let header = (prop::sample::select(NAMES).prop_map(str::to_owned), bytes());
    let timestamp = prop::sample::select(vec![-2, -1, 0, 1, TIME_MS, i64::MAX]);
    (timestamp, bytes(), bytes(), any::<bool>(), prop::collection::vec(header, 0..5)).prop_map(
        |(timestamp, key, value, is_cloud_event, others)| {
            let mut headers = if is_cloud_event { cloud_event().headers } else { Vec::new() };
            headers.extend(others);
            OwnedRecord { timestamp, key, value, headers }
        },
    )
}

fn cloud_event() -> OwnedRecord {
    with_headers(&[("ce_specversion", "1.0"), ("ce_id", "7"), ("ce_source", "/s"), ("ce_type", "t"), ("ce_time", TIME)])
}

proptest! {
    #[test]
    fn records_come_back_as_they_were_sent(
        records in prop::collection::vec(any_record(), 1..6),
        dedup_window_ms in 0..2u32,
        from_offset in 0..7u64,
    ) {
        let batch = pack(&records, &TopicRecord { dedup_window_ms, ..topic() }, BATCH_BYTES_MAX).unwrap();
        let expected: Vec<_> = (0..).zip(records.clone()).skip(from_offset as usize).collect();
        prop_assert_eq!(unpack(&batch, from_offset), expected);

        for (index, record) in (0..).zip(records) {
            let event = batch.decode(index).unwrap();
            let deletes_key = record.value.is_none() && record.key.as_ref().is_some_and(|key| !key.is_empty());
            prop_assert_eq!(is_tombstone(&event), deletes_key);
            prop_assert!(dedup_window_ms == 0 || event.id.is_empty());
            prop_assert_eq!(to_record(&event), record);
        }
    }
}

#[test]
fn cloud_events_map_to_attributes_and_extensions() {
    let mut record = cloud_event();
    let rest = [("content-type", "text/plain"), ("X-Other", "o"), ("ce_tenant", "acme"), ("traceparent", "p")];
    record.headers.extend(with_headers(&rest).headers);
    let headers = [("X-Other", "o"), ("tenant", "acme"), ("traceparent", "p")];
    let event = Event {
        data: "v".into(),
        id: "7".into(),
        source: "/s".into(),
        r#type: "t".into(),
        datacontenttype: "text/plain".into(),
        time_ms: TIME_MS,
        headers: headers.map(|(name, value)| (name.to_owned(), value.to_owned())).into(),
        ..Event::default()
    };
    assert_eq!(to_event(&record, &topic()), event);
    assert_eq!(to_record(&event), record);

    let deduplicated = to_event(&record, &TopicRecord { dedup_window_ms: 1, ..topic() });
    assert_eq!((deduplicated.id.as_str(), deduplicated.headers["ce_id"].as_str()), ("", "7"));
}

#[test]
fn a_time_in_another_notation_needs_no_raw_headers() {
    let precise = "2023-11-14T22:13:20.000500Z";
    let mut record = cloud_event();
    record.headers[4].1 = Some(precise.into());
    let event = to_event(&record, &topic());
    assert_eq!(event.headers, [(EXACT_TIME.to_owned(), precise.to_owned())].into());
    assert!(event.raw_headers.is_empty());
    assert_eq!(to_record(&event), record);
}

#[test]
fn the_map_has_the_last_text_value_of_each_header() {
    let mut record = with_headers(&[("b", "1"), ("a", "2"), ("b", "3"), ("c", "4")]);
    record.headers.push(("c".to_owned(), Some(vec![0xff])));
    let event = to_event(&record, &topic());
    assert_eq!(event.headers, [("a".to_owned(), "2".to_owned()), ("b".to_owned(), "3".to_owned())].into());
    assert_eq!(event.raw_headers.len(), 5);
}

#[test]
fn a_header_that_the_node_adds_comes_last() {
    let record = with_headers(&[(parked::REASON, "real"), (PACKED_HEADERS, ""), (parked::REASON, "forged")]);
    let mut event = to_event(&record, &topic());
    event.headers.insert(parked::REASON.to_owned(), "real".to_owned());
    assert_eq!(to_record(&event).headers.last(), record.headers.first());
}

#[test]
fn a_tombstone_of_another_protocol_has_a_null_value() {
    let event = Event { key: "k".into(), r#type: TOMBSTONE.into(), ..Event::default() };
    assert_eq!(to_record(&event), OwnedRecord { key: Some(b"k".to_vec()), value: None, ..with_headers(&[]) });
}

fn compacted_topic() -> TopicRecord {
    TopicRecord { retention: Some(Retention { compacted: Some(true), ..Retention::default() }), ..topic() }
}

/// Returns the index and the message of each invalid record.
fn rejections(result: Result<Batch, PackError>) -> Vec<(u32, String)> {
    let Err(PackError::Rejected { errors, .. }) = result else { panic!("the batch was not rejected") };
    errors.into_iter().map(|error| (error.event_index.unwrap(), error.message)).collect()
}

#[test]
fn every_invalid_record_is_reported() {
    let valid = OwnedRecord { key: Some(b"k".to_vec()), ..with_headers(&[]) };
    let cases = [
        (OwnedRecord { key: None, ..valid.clone() }, "needs a key"),
        (OwnedRecord { value: Some(vec![1; 1 << 20]), ..valid.clone() }, "event_bytes_max"),
        (OwnedRecord { headers: vec![("h".to_owned(), Some(vec![1; 1 << 20]))], ..valid.clone() }, "event_bytes_max"),
        (OwnedRecord { timestamp: i64::MIN, ..valid.clone() }, "before the year 0"),
    ];
    let records: Vec<_> = cases.iter().flat_map(|(invalid, _)| [valid.clone(), invalid.clone()]).collect();
    let errors = rejections(pack(&records, &compacted_topic(), BATCH_BYTES_MAX));
    assert_eq!(errors.iter().map(|(index, _)| *index).collect::<Vec<_>>(), [1, 3, 5, 7]);
    for ((_, message), (_, expected)) in errors.iter().zip(cases) {
        assert!(message.contains(expected), "{message}");
    }
}

#[test]
fn only_its_size_limits_a_record() {
    let keyed = OwnedRecord { key: Some(b"k".to_vec()), ..with_headers(&[]) };
    let with = |headers: Vec<OwnedHeader>| OwnedRecord { headers, ..keyed.clone() };
    let numbered = |count: usize| (0..count).map(|index| (index.to_string(), Some(b"v".to_vec()))).collect();
    let almost_all = (1 << 20) - 100;
    for record in [
        OwnedRecord { key: Some(Vec::new()), ..keyed.clone() },
        OwnedRecord { key: Some(vec![1; almost_all]), ..keyed.clone() },
        with(vec![("trace".to_owned(), Some(vec![b'x'; almost_all]))]),
        with(vec![("n".repeat(129), None)]),
        with(vec![("n".repeat(almost_all), None)]),
        with(numbered(HEADERS_MAX + 1)),
        with(numbered(RAW_HEADERS_MAX)),
        with(numbered(RAW_HEADERS_MAX + 1)),
        with(vec![(String::new(), None); almost_all / 2]),
    ] {
        let records = std::slice::from_ref(&record);
        let batch = pack(records, &compacted_topic(), BATCH_BYTES_MAX).unwrap();
        let event = batch.decode(0).unwrap();
        assert!(event.raw_headers.len() <= RAW_HEADERS_MAX && event.headers.len() <= HEADERS_MAX);
        assert!(to_record(&event) == record, "a record with {} headers has changed", record.headers.len());
    }
}

#[test]
fn small_headers_stay_in_the_map_beside_large_ones() {
    let trace = "at line\n".repeat(3_000);
    let record = with_headers(&[("stacktrace", &trace), ("tenant", "acme")]);
    let event = to_event(&record, &topic());
    assert_eq!(event.headers, [("tenant".to_owned(), "acme".to_owned())].into());
    assert_eq!(event.raw_headers[0].value(), trace.as_bytes());
}

#[test]
fn a_header_name_that_is_not_utf8_is_returned_unchanged() {
    let headers = RecordHeaders::parse(b"\x02a\x02b\x04\xff\xfe\x01\x02c\x00").unwrap();
    let mut sent = BytesMut::new();
    let mut writer = BatchWriter::new(&mut sent, 0);
    writer.push_spliced(TIME_MS, None, Some(b"v"), (&[], &headers, &[]));
    writer.finish(None);

    let topic = topic();
    let options = PackOptions {
        topic: &topic,
        producer: None,
        append_time_ms: None,
        compression: Compression::None,
        takes_ids: true,
        bytes_max: 4_096,
    };
    let packed = pack_records(&RecordBatch::read(&mut &sent[..]).unwrap(), options).unwrap();
    let mut received = BytesMut::new();
    append_record_batch(&Batch::parse(packed).unwrap(), 0, &mut received).unwrap();
    assert_eq!(received, sent);
}

#[test]
fn the_size_limit_covers_the_packed_batch() {
    let records = vec![with_headers(&[]); 100];
    assert_eq!(pack(&records, &topic(), 2_000).err(), Some(PackError::TooLarge));
    assert!(pack(&records, &topic(), 4_000).unwrap().plain_len() > 2_000);
}

#[test]
fn stored_records_that_are_not_events_are_skipped() {
    let mut packer = Packer::new(Limits::default());
    packer.push_record(Envelope::default(), &[0xff; 20], 1).unwrap();
    packer.push(&Event { data: Bytes::from_static(b"v"), ..Event::default() }, TIME_MS).unwrap();
    let batch = Batch::parse(packer.finish(None, None).unwrap()).unwrap();
    assert_eq!(unpack(&batch, 0), [(1, with_headers(&[]))]);
}
