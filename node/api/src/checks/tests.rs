//! Tests of request validation and its error messages.

use weft_proto::v1::Retry;

use super::*;

fn with_headers(count: usize, value_bytes: usize) -> Event {
    let headers = (0..count).map(|i| (format!("h{i}"), "v".repeat(value_bytes))).collect();
    Event { headers, ..Default::default() }
}

#[test]
fn events_are_checked_against_each_limit() {
    let limit = limits::EVENT_BYTES_DEFAULT;
    let long_name = Event { headers: [("n".repeat(129), String::new())].into(), ..Default::default() };
    let cases = [
        (Event::default(), None),
        (with_headers(64, 10), None),
        (with_headers(65, 1), Some((ErrorCode::TooLarge, "65 headers"))),
        (with_headers(2, 9_000), Some((ErrorCode::TooLarge, "in total"))),
        (long_name, Some((ErrorCode::TooLarge, "header name has 129 bytes"))),
        (
            Event { headers: [(String::new(), "v".into())].into(), ..Default::default() },
            Some((ErrorCode::InvalidArgument, "empty name")),
        ),
        (
            Event { data: vec![0; 2 << 20].into(), ..Default::default() },
            Some((ErrorCode::TooLarge, "event_bytes_max is 1048576")),
        ),
        (Event { key: vec![0; 4097].into(), ..Default::default() }, None),
        (
            Event { raw_headers: vec![Default::default(); 1_025], ..Default::default() },
            Some((ErrorCode::TooLarge, "1025 raw headers")),
        ),
        (Event { subject: "s".repeat(4097), ..Default::default() }, Some((ErrorCode::TooLarge, "subject has 4097"))),
        (Event { time_ms: -1, ..Default::default() }, None),
        (Event { time_ms: i64::MIN, ..Default::default() }, Some((ErrorCode::InvalidArgument, "before the year 0"))),
    ];
    for (given, wanted) in cases {
        match (event(&given, limit), wanted) {
            (Ok(()), None) => {}
            (Err(error), Some((code, part))) => {
                assert_eq!(error.code(), code, "{}", error.message);
                assert!(error.message.contains(part), "{} lacks {part}", error.message);
                assert_eq!(error.retry(), Retry::Never);
            }
            (got, wanted) => panic!("got {got:?}, wanted {wanted:?}"),
        }
    }
}

#[test]
fn a_new_topic_gets_murmur2_unless_it_names_a_partitioner() {
    use weft_proto::v1::Partitioner::{Murmur2, Unspecified, Weft};
    for (requested, expected) in [(Unspecified, Murmur2), (Weft, Weft), (Murmur2, Murmur2)] {
        let request = CreateTopicRequest { name: "orders".into(), partitioner: requested.into(), ..Default::default() };
        assert_eq!(create_topic(request).expect("valid").partitioner(), expected);
    }
}

#[test]
fn a_new_topic_gets_the_defaults_and_the_rules() {
    let create = |name: &str, partitions, event_bytes_max, namespace: &str| {
        let name = name.into();
        let namespace = namespace.into();
        create_topic(CreateTopicRequest { name, partitions, event_bytes_max, namespace, ..Default::default() })
    };
    let filled = create("orders", 0, 0, "").expect("all defaults");
    assert_eq!((filled.partitions, filled.event_bytes_max, filled.namespace.as_str()), (8, 1 << 20, "default"));
    for (name, partitions, bytes, namespace, part) in [
        ("", 1, 1, "", "topic name is empty"),
        ("a", 1, 1, "-a", "does not begin"),
        ("a b", 1, 1, "", "contains ' '"),
        ("a", 1_025, 1, "", "partitions is 1025: use 1 to 1024"),
        ("a", 1, (8 << 20) + 1, "", "use 1 to 8388608"),
        ("a", 1, 1, "no/slash", "namespace name"),
    ] {
        let error = create(name, partitions, bytes, namespace).expect_err(part);
        assert_eq!(error.code(), ErrorCode::InvalidArgument);
        assert!(error.message.contains(part), "{} lacks {part}", error.message);
    }
}

#[test]
fn numbers_of_enums_and_counts_are_checked() {
    assert_eq!(ack(0).expect("the default"), Ack::Committed);
    assert_eq!(ack(1).expect("accepted"), Ack::Accepted);
    assert!(ack(9).is_err());
    assert_eq!(handled(Ack::Committed, &[], 0).expect("no groups are awaited"), None);
    assert!(handled(Ack::Committed, &["g".into()], 0).is_err());
    assert_eq!(handled(Ack::Handled, &[], 0).expect("the default"), Some(Duration::from_secs(30)));
    assert!(handled(Ack::Handled, &["no group".into()], 0).is_err());
    assert!(handled(Ack::Handled, &[], 3_600_001).is_err());
    assert_eq!(ack_result(&[0; 4_096]), Ok(()));
    assert_eq!(ack_result(&[0; 4_097]).expect_err("too long").code(), ErrorCode::TooLarge);
    let check = |timeout_ms, replies_max| {
        let event = Some(Event::default());
        request(&RequestEvent { timeout_ms, replies_max, event, ..RequestEvent::default() })
    };
    assert_eq!(check(0, 0).expect("the defaults"), (Duration::from_secs(10), 1));
    assert!(check(600_001, 1).is_err_and(|error| error.message.contains("use 1 to 600000")));
    assert!(check(1, 1_001).is_err_and(|error| error.message.contains("use 1 to 1000")));
    assert_eq!(group_start(0).expect("the default"), StartAt::Earliest);
    assert!(group_start(3).is_err());
    assert_eq!(ack_deadline_ms(0).expect("the default"), None);
    assert!(ack_deadline_ms(5).is_err());
    assert!(events_count(0).is_err());
    assert!(events_count(1_000).is_ok());
    assert_eq!(events_count(1_001).expect_err("too many").code(), ErrorCode::TooLarge);
}
