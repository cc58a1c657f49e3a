//! Large frames reach the decoder as several small ones, however their bytes are chunked.

use prometheus_client::metrics::gauge::Gauge;
use weft_net::budget::MemoryBudget;
use weft_proto::v1::publish_stream_request::Frame as PublishFrame;
use weft_proto::v1::subscribe_request::Frame as SubscribeFrame;
use weft_proto::v1::{
    Event, EventBatch, ExtendFrame, OffsetRange, PublishBatches, PublishStreamRequest, SubscribeRequest,
};

use super::*;

fn framed(message: &impl Message) -> Vec<u8> {
    let length = u32::try_from(message.encoded_len()).expect("a small message");
    [&[0], &length.to_be_bytes()[..], &message.encode_to_vec()].concat()
}

/// The bytes that the decoder receives, or the error's message.
fn output(path: &str, body: &[u8], chunk_bytes: usize) -> Result<Vec<u8>, String> {
    let budget = MemoryBudget::new(64 << 20, Gauge::default());
    let mut split = SplitMessages::new(path, MessageLimiter::new(path, 9 << 20, &budget));
    let mut output = Vec::new();
    for chunk in body.chunks(chunk_bytes) {
        split.push(Bytes::copy_from_slice(chunk));
        while let Some(data) = split.next_chunk().map_err(|status| status.message().to_owned())? {
            output.extend_from_slice(&data);
        }
    }
    output.extend(split.take_incomplete().unwrap_or_default());
    Ok(output)
}

fn decoded<M: Message + Default>(path: &str, messages: &[M]) -> Vec<M> {
    let body: Vec<u8> = messages.iter().flat_map(framed).collect();
    let whole = output(path, &body, body.len()).expect("it is accepted");
    for chunk_bytes in [1, 3, 7, 1_000] {
        assert!(output(path, &body, chunk_bytes).as_ref() == Ok(&whole), "in chunks of {chunk_bytes} bytes");
    }
    let mut decoded = Vec::new();
    let mut rest = &whole[..];
    while let Some(([_, length @ ..], body)) = rest.split_first_chunk::<HEAD_BYTES>() {
        let (message, after) = body.split_at(u32::from_be_bytes(*length) as usize);
        decoded.push(M::decode(message).expect("a valid message"));
        rest = after;
    }
    decoded
}

fn events(first_request_id: u64, keys: std::ops::Range<u32>) -> PublishStreamRequest {
    let events = keys.map(|key| Event { key: key.to_string().into(), ..Event::default() }).collect();
    PublishStreamRequest { frame: Some(PublishFrame::Events(PublishEvents { first_request_id, events })) }
}

fn ranges(offsets: std::ops::Range<u64>) -> Vec<OffsetRange> {
    offsets.map(|offset| OffsetRange { first: offset, last: offset, ..OffsetRange::default() }).collect()
}

#[test]
fn splits_events_and_keeps_their_request_ids() {
    let sent = [events(1, 0..1_000), PublishStreamRequest::default(), events(7, 0..2_001), events(9_000, 0..1)];
    let pieces = [events(7, 0..1_000), events(1_007, 1_000..2_000), events(2_007, 2_000..2_001)];
    let expected = [&sent[..2], &pieces[..], &sent[3..]].concat();
    assert!(decoded(PUBLISH_STREAM_PATH, &sent) == expected);
}

#[test]
fn splits_a_frame_of_batches_between_its_batches() {
    let frame = |sizes: &[usize]| {
        let batch = |size: &usize| EventBatch { events: vec![Event::default(); *size], ..EventBatch::default() };
        let batches = sizes.iter().map(batch).collect();
        PublishStreamRequest { frame: Some(PublishFrame::Batches(PublishBatches { batches })) }
    };
    let sent = [frame(&[4_000, 96]), frame(&[4_096, 1, 3_000, 2_000]), frame(&[2; 1_500])];
    let expected = [
        frame(&[4_000, 96]),
        frame(&[4_096]),
        frame(&[1, 3_000]),
        frame(&[2_000]),
        frame(&[2; 1_024]),
        frame(&[2; 476]),
    ];
    assert!(decoded(PUBLISH_STREAM_PATH, &sent) == expected);
    for sizes in [&[4_097][..], &[1, 4_097]] {
        let result = output(PUBLISH_STREAM_PATH, &framed(&frame(sizes)), 1_000);
        assert!(result.is_err_and(|message| message.contains("sequenced_events_max")), "{sizes:?}");
    }
}

#[test]
fn splits_acks_nacks_and_extends() {
    let request = |frame| SubscribeRequest { frame: Some(frame) };
    let ack = |offsets, continued| {
        request(SubscribeFrame::Ack(AckFrame {
            request_id: 7,
            ranges: ranges(offsets),
            continued,
            result: "ok".into(),
        }))
    };
    let nack = |offsets| {
        request(SubscribeFrame::Nack(NackFrame { ranges: ranges(offsets), delay_ms: 5, ..NackFrame::default() }))
    };
    let extend = |offsets| request(SubscribeFrame::Extend(ExtendFrame { ranges: ranges(offsets) }));
    let sent = [ack(0..5_000, false), nack(0..4_097), extend(0..4_097)];
    let expected = [
        ack(0..4_096, true),
        ack(4_096..5_000, false),
        nack(0..4_096),
        nack(4_096..4_097),
        extend(0..4_096),
        extend(4_096..4_097),
    ];
    assert!(decoded(SUBSCRIBE_PATH, &sent) == expected);
}

#[test]
fn limits_the_headers_of_each_piece() {
    let headers = (0..64_001).map(|name| (name.to_string(), String::new())).collect();
    let mut events = vec![Event::default(); 1_001];
    events[1_000].headers = headers;
    let frame = Some(PublishFrame::Events(PublishEvents { first_request_id: 1, events }));
    let error = output(PUBLISH_STREAM_PATH, &framed(&PublishStreamRequest { frame }), 1 << 14).expect_err("too many");
    assert!(error.contains("headers_max"), "{error}");
}

#[test]
fn fuzz_grpc_split() {
    let many = PublishEvents { first_request_id: 1, events: vec![Event::default(); 1_001] };
    let many = PublishStreamRequest { frame: Some(PublishFrame::Events(many)) };
    weft_fuzz::run(&[framed(&many), framed(&events(1, 0..3))], |input| {
        let whole = output(PUBLISH_STREAM_PATH, input, usize::MAX);
        assert_eq!(output(PUBLISH_STREAM_PATH, input, 7), whole);
    });
}
