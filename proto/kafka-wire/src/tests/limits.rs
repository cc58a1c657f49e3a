//! False lengths, oversized messages and invalid text.

use bytes::Bytes;

use super::layouts::hex;
use super::{assert_bounded_allocation, encode};
use crate::messages::api_versions::ApiVersionsRequest;
use crate::messages::delete_groups::DeleteGroupsRequest;
use crate::messages::offset_fetch::{OffsetFetchRequest, OffsetFetchRequestTopic};
use crate::messages::sasl_authenticate::SaslAuthenticateRequest;
use crate::messages::sasl_handshake::SaslHandshakeRequest;
use crate::{DecodeError, ELEMENTS_MAX, Message, Reader, TEXT_BYTES_MAX};

fn decode<M: Message>(input: Bytes, version: i16) -> Result<M, DecodeError> {
    M::decode(&mut Reader::new(input), version)
}

#[track_caller]
fn assert_rejected<M: Message>(input: &str, version: i16, error: DecodeError) {
    assert_bounded_allocation(&hex(input), |input| assert_eq!(decode::<M>(input, version).err(), Some(error)));
}

#[test]
fn rejects_false_lengths_without_allocating_for_them() {
    assert_rejected::<DeleteGroupsRequest>("7fffffff 0000", 0, DecodeError::Truncated);
    assert_rejected::<DeleteGroupsRequest>("00010000 0000", 0, DecodeError::Truncated);
    assert_rejected::<DeleteGroupsRequest>("fffffffe", 0, DecodeError::InvalidLength);
    assert_rejected::<DeleteGroupsRequest>("ffffffff", 0, DecodeError::UnexpectedNull);
    assert_rejected::<SaslHandshakeRequest>("7fff 61", 0, DecodeError::Truncated);
    assert_rejected::<SaslHandshakeRequest>("8000 61", 0, DecodeError::InvalidLength);
    assert_rejected::<SaslHandshakeRequest>("ffff", 0, DecodeError::UnexpectedNull);
    assert_rejected::<SaslAuthenticateRequest>("7fffffff 61", 0, DecodeError::Truncated);
}

#[test]
fn rejects_false_varints_and_tagged_fields() {
    assert_rejected::<ApiVersionsRequest>("ffffffff0f", 3, DecodeError::Truncated);
    assert_rejected::<ApiVersionsRequest>("ffffffff1f", 3, DecodeError::InvalidLength);
    assert_rejected::<ApiVersionsRequest>("808080808001", 3, DecodeError::InvalidLength);
    assert_rejected::<ApiVersionsRequest>("01 01 ffffffff0f 00 00", 3, DecodeError::Truncated);
    assert_rejected::<ApiVersionsRequest>("01 01 01 00 ffffffff0f", 3, DecodeError::Truncated);
}

#[test]
fn element_limit_covers_all_arrays_together() {
    let request = |partitions: usize| {
        let topic = OffsetFetchRequestTopic { name: "t".into(), partition_indexes: vec![0; partitions] };
        encode(&OffsetFetchRequest { group_id: "g".into(), topics: Some(vec![topic; 2]), ..Default::default() }, 5)
    };
    let mut reader = Reader::new(request(ELEMENTS_MAX / 2 - 1));
    assert!(OffsetFetchRequest::decode(&mut reader, 5).is_ok());
    assert_eq!(reader.elements(), ELEMENTS_MAX);
    assert_eq!(decode::<OffsetFetchRequest>(request(ELEMENTS_MAX / 2), 5).err(), Some(DecodeError::TooManyElements));
}

#[test]
fn text_limit_covers_all_strings_together() {
    let error = |count: usize| {
        let request = DeleteGroupsRequest { groups_names: vec!["a".repeat(1 << 14); count] };
        decode::<DeleteGroupsRequest>(encode(&request, 0), 0).err()
    };
    assert_eq!(error(TEXT_BYTES_MAX >> 14), None);
    assert_eq!(error((TEXT_BYTES_MAX >> 14) + 1), Some(DecodeError::TooMuchText));
}

#[test]
fn replaces_invalid_utf8() {
    assert_eq!(decode(hex("0002 61ff"), 0), Ok(SaslHandshakeRequest { mechanism: "a\u{fffd}".into() }));
}

#[test]
fn truncates_long_text_between_characters() {
    let encoded = encode(&SaslHandshakeRequest { mechanism: "é".repeat(20_000) }, 0);
    assert_eq!(decode(encoded, 0), Ok(SaslHandshakeRequest { mechanism: "é".repeat(16_383) }));
}
