//! Byte layouts, written by hand from Kafka's protocol guide. A round trip cannot notice an error that both directions share.

use std::io::IoSlice;

use bytes::{Buf, Bytes};

use super::encode;
use crate::consumer::{Assignment, Subscription, TopicPartition};
use crate::field::{Field, encode_tagged, wire_structs};
use crate::messages::api_versions::{ApiVersion, ApiVersionsRequest, ApiVersionsResponse};
use crate::messages::describe_topic_partitions::{Cursor, DescribeTopicPartitionsResponse};
use crate::messages::fetch::{FetchResponse, FetchableTopicResponse, PartitionData};
use crate::messages::leave_group::{LeaveGroupRequest, MemberIdentity};
use crate::messages::produce::{PartitionProduceData, ProduceRequest, TopicProduceData};
use crate::{
    ApiKey, DecodeError, ErrorCode, Message, Reader, RequestHeader, Uuid, decode_response, encode_request,
    encode_response,
};

/// Parses hexadecimal digits. Spaces separate fields.
pub(super) fn hex(text: &str) -> Bytes {
    let digits: Vec<_> = text.chars().filter_map(|digit| digit.to_digit(16)).collect();
    digits.chunks(2).map(|pair| (pair[0] * 16 + pair[1]) as u8).collect()
}

fn fetch_response(partitions: Vec<PartitionData>) -> FetchResponse {
    FetchResponse {
        responses: vec![FetchableTopicResponse { topic: "t".into(), partitions, ..Default::default() }],
        ..Default::default()
    }
}

#[test]
fn flexible_request_has_compact_strings_and_skips_tagged_fields() {
    let mut reader = Reader::new(hex("0012 0003 00000007 0001 63 01 05 02 aabb   03 6162 02 31 01 8101 01 cc"));

    let header = RequestHeader::decode(&mut reader).expect("a header");
    assert_eq!(header, RequestHeader { api_key: 18, api_version: 3, correlation_id: 7, client_id: Some("c".into()) });
    let request = ApiVersionsRequest { client_software_name: "ab".into(), client_software_version: "1".into() };
    assert_eq!(ApiVersionsRequest::decode(&mut reader, 3).as_ref(), Ok(&request));
    assert_eq!(reader.remaining(), 0);

    let frame = encode_request(7, "c", 3, &request).into_bytes();
    assert_eq!(frame, hex("00000012 0012 0003 00000007 0001 63 00   03 6162 02 31 00"));
}

#[test]
fn compact_length_of_128_takes_two_bytes() {
    let request = ApiVersionsRequest { client_software_name: "a".repeat(127), ..Default::default() };
    let encoded = encode(&request, 3);
    assert_eq!(encoded[..3], [0x80, 0x01, b'a']);
    assert_eq!(ApiVersionsRequest::decode(&mut Reader::new(encoded), 3), Ok(request));
}

#[test]
fn api_versions_response_header_is_never_flexible() {
    let api_keys = vec![ApiVersion { api_key: 1, min_version: 4, max_version: 11 }];
    let response = ApiVersionsResponse { error_code: ErrorCode::UNSUPPORTED_VERSION, api_keys, ..Default::default() };
    assert_eq!(encode_response(7, 0, &response).into_bytes(), hex("00000010 00000007 0023 00000001 0001 0004 000b"));

    let frame = encode_response(7, 3, &response).into_bytes();
    assert_eq!(frame, hex("00000013 00000007 0023 02 0001 0004 000b 00 00000000 00"));
    assert_eq!(decode_response(frame.slice(4..), 3), Ok((7, response)));
}

#[test]
fn header_of_an_unsupported_request_is_read_up_to_the_client_id() {
    for key_and_version in ["0012 0005", "0001 0003", "7fff 0000", "0000 ffff"] {
        let mut reader = Reader::new(hex(&format!("{key_and_version} 00000007 ffff ffffffff")));
        let header = RequestHeader::decode(&mut reader).expect("a header");
        assert_eq!((header.supported_api(), header.correlation_id, reader.remaining()), (None, 7, 4));
    }
}

#[test]
fn every_api_is_advertised_with_its_versions() {
    let advertised = ApiVersionsResponse::advertised(ErrorCode::NONE).api_keys;
    assert_eq!(advertised[0], ApiVersion { api_key: 0, min_version: 0, max_version: 13 });
    let apis: Vec<_> = advertised.iter().filter_map(|api| ApiKey::from_code(api.api_key)).collect();
    assert_eq!(apis, ApiKey::ALL);
}

#[test]
fn produce_request_shares_its_records_with_the_input() {
    let input = hex("ffff ffff 00007530 00000001 0001 74 00000001 00000002 00000003 aabbcc");
    let request = ProduceRequest::decode(&mut Reader::new(input.clone()), 3).expect("a request");

    let partition_data = vec![PartitionProduceData { index: 2, records: Some(hex("aabbcc")) }];
    let topic_data = vec![TopicProduceData { name: "t".into(), partition_data, ..Default::default() }];
    assert_eq!(request, ProduceRequest { transactional_id: None, acks: -1, timeout_ms: 30_000, topic_data });
    let records = request.topic_data[0].partition_data[0].records.as_ref().expect("records");
    assert_eq!(records.as_ptr(), input[input.len() - 3..].as_ptr());
}

#[test]
fn fetch_response_gains_fields_with_its_version() {
    let response = fetch_response(vec![PartitionData {
        partition_index: 2,
        high_watermark: 9,
        last_stable_offset: 8,
        log_start_offset: 3,
        records: Some(hex("aa")),
        ..Default::default()
    }]);
    let partition = "00000001 0001 74 00000001 00000002 0000 0000000000000009 0000000000000008";
    assert_eq!(encode(&response, 4), hex(&format!("00000000 {partition} 00000000 00000001 aa")));
    let newest = format!("00000000 0000 00000000 {partition} 0000000000000003 00000000 ffffffff 00000001 aa");
    assert_eq!(encode(&response, 11), hex(&newest));
}

#[test]
fn leave_group_request_replaces_a_field_in_version_3() {
    let members = vec![MemberIdentity { member_id: "b".into(), ..Default::default() }];
    let request = LeaveGroupRequest { group_id: "g".into(), member_id: "a".into(), members };
    assert_eq!(encode(&request, 2), hex("0001 67 0001 61"));
    assert_eq!(encode(&request, 3), hex("0001 67 00000001 0001 62 ffff"));
}

#[test]
fn frame_shares_large_records_and_can_be_written_in_pieces() {
    let records = Bytes::from(vec![7; 10_000]);
    let partition = PartitionData { records: Some(records.clone()), ..Default::default() };
    let response = fetch_response(vec![partition.clone(), PartitionData::default(), partition]);
    let mut frame = encode_response(7, 11, &response);

    let mut slices = [IoSlice::new(&[]); 8];
    let count = frame.chunks_vectored(&mut slices);
    assert_eq!(slices[..count].iter().filter(|slice| slice.as_ptr() == records.as_ptr()).count(), 2);

    assert_eq!(frame.get_i32() as usize, frame.remaining());
    let mut written = Vec::new();
    while frame.has_remaining() {
        written.extend(frame.copy_to_bytes(frame.remaining().min(777)));
    }
    assert_eq!(written[4..], encode(&response, 11)[..]);
    assert_eq!(decode_response(written.into(), 11), Ok((7, response)));
}

#[test]
fn frame_reports_its_first_error() {
    let first_error = |codes: &[ErrorCode]| {
        let partitions = codes.iter().map(|code| PartitionData { error_code: *code, ..Default::default() });
        encode_response(7, 11, &fetch_response(partitions.collect())).first_error()
    };
    assert_eq!(first_error(&[ErrorCode::NONE]), None);
    let codes = [ErrorCode::NONE, ErrorCode::OFFSET_OUT_OF_RANGE, ErrorCode::CORRUPT_MESSAGE];
    assert_eq!(first_error(&codes), Some(ErrorCode::OFFSET_OUT_OF_RANGE));
}

#[test]
fn consumer_payloads_of_any_version_decode_as_their_known_prefix() {
    let subscription = Subscription { topics: vec!["t".into()], user_data: None };
    assert_eq!(subscription.encode(), hex("0000 00000001 0001 74 ffffffff"));
    assert_eq!(Subscription::decode(hex("0003 00000001 0001 74 ffffffff 00000000 00000005 ffff")), Ok(subscription));

    let assigned_partitions = vec![TopicPartition { topic: "t".into(), partitions: vec![2] }];
    let assignment = Assignment { assigned_partitions, user_data: Some(Bytes::new()) };
    assert_eq!(Assignment::decode(hex("0063 00000001 0001 74 00000001 00000002 00000000 abcd")), Ok(assignment));
    assert_eq!(Assignment::decode(Bytes::new()), Ok(Assignment::default()));
}

#[test]
fn a_subscription_has_owned_partitions_from_version_1_on() {
    let owned = |payload| Subscription::decode_with_owned(hex(payload)).ok().map(|(_, owned)| owned);
    let expected = vec![TopicPartition { topic: "t".into(), partitions: vec![2] }];
    assert_eq!(owned("0002 00000000 ffffffff 00000001 0001 74 00000001 00000002 00000005"), Some(expected));
    assert_eq!(owned("0000 00000000 ffffffff abcd"), Some(Vec::new()));
    assert_eq!(owned("0001 00000000 ffffffff"), Some(Vec::new()));
    assert_eq!(owned("0001 00000000 ffffffff 00000001"), None);
}

#[test]
fn nullable_struct_starts_with_a_marker() {
    let mut response = DescribeTopicPartitionsResponse::default();
    assert_eq!(encode(&response, 0), hex("00000000 01 ff 00"));
    response.next_cursor = Some(Cursor { topic_name: "t".into(), partition_index: 2 });
    assert_eq!(encode(&response, 0), hex("00000000 01 01 0274 00000002 00 00"));
}

#[test]
fn fetch_response_replaces_the_name_with_an_id_in_version_13() {
    let mut response = fetch_response(Vec::new());
    response.responses[0].topic_id = Uuid([0xab; 16]);
    assert_eq!(encode(&response, 12), hex("00000000 0000 00000000 02 0274 01 00 00"));
    assert_eq!(encode(&response, 13), hex(&format!("00000000 0000 00000000 02 {} 01 00 00", "ab".repeat(16))));
}

wire_structs! {
    #[allow(unreachable_pub, reason = "the macro declares public messages")]
    struct Tagged {
        plain: i8,
    }
    tagged {
        0 => epoch: i64 [0..] = -1,
        2 => names: Vec<String> [1..],
    }
}

#[test]
fn tagged_field_is_written_only_if_it_differs_from_its_default() {
    assert_eq!(encode_tagged(&Tagged::default(), 1), hex("00 00"));
    let value = Tagged { plain: 7, epoch: 5, names: vec!["a".into()] };
    assert_eq!(encode_tagged(&value, 0), hex("07 01 00 08 0000000000000005"));
    assert_eq!(encode_tagged(&value, 1), hex("07 02 00 08 0000000000000005 02 03 020261"));

    let read = |input: &str| {
        let mut reader = Reader::new(hex(input));
        reader.flexible = true;
        Tagged::read(&mut reader, 1)
    };
    assert_eq!(read("07 03 00 08 0000000000000005 01 01 ff 02 03 020261"), Ok(value));
    assert_eq!(read("07 01 00 02 0000 000000000005"), Err(DecodeError::Truncated), "a field ends at its size");
}
