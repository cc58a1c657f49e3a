//! Release 1 limited stream frames by their bytes only, so its clients may send any number of events or ranges in one.

use anyhow::{Context, Result, ensure};
use futures::channel::mpsc;
use weft_proto::v1::events_client::EventsClient;
use weft_proto::v1::{
    AckFrame, OffsetRange, PublishEvents, PublishOpen, PublishStreamRequest, SubscribeOpen, SubscribeRequest,
    publish_answer, publish_stream_request, subscribe_request, subscribe_response,
};
use weft_sdk::Client;

const TOPIC: &str = "large-frames";
const GROUP: &str = "readers";
const EVENTS: u64 = 5_000;
const ACK_REQUEST_ID: u64 = 7;

/// Publishes 5,000 events in one frame, and acks them in one frame of 5,000 ranges.
pub(crate) async fn check(server: &str) -> Result<()> {
    let client = Client::connect([server]).await?;
    client.topics().create(TOPIC, 1).await?;
    let mut events = EventsClient::connect(format!("http://{server}")).await?;

    let open = PublishOpen { topic: TOPIC.into(), ..PublishOpen::default() };
    let all = (0..EVENTS).map(|number| weft_sdk::event(number.to_string(), "")).collect();
    let frame = PublishEvents { first_request_id: 1, events: all };
    let frames = [publish_stream_request::Frame::Open(open), publish_stream_request::Frame::Events(frame)];
    let requests = futures::stream::iter(frames.map(|frame| PublishStreamRequest { frame: Some(frame) }));
    let mut responses = events.publish_stream(requests).await?.into_inner();
    let mut receipts = Vec::new();
    while let Some(response) = responses.message().await? {
        let stored =
            response.answers.iter().filter(|answer| matches!(answer.result, Some(publish_answer::Result::Receipt(_))));
        receipts.extend(stored.map(|answer| answer.request_id));
    }
    receipts.sort_unstable();
    ensure!(receipts.iter().copied().eq(1..=EVENTS), "{} of {EVENTS} events have a receipt", receipts.len());

    let (requests, requests_out) = mpsc::unbounded();
    let send = |frame| requests.unbounded_send(SubscribeRequest { frame: Some(frame) }).context("send a frame");
    let open = SubscribeOpen { topic: TOPIC.into(), group: GROUP.into(), credit: EVENTS, ..SubscribeOpen::default() };
    send(subscribe_request::Frame::Open(open))?;
    let mut responses = events.subscribe(requests_out).await?.into_inner();
    let mut ranges = Vec::new();
    let answer = loop {
        match responses.message().await?.context("the subscription ended")?.frame {
            Some(subscribe_response::Frame::Deliveries(frame)) => {
                ranges.extend(frame.deliveries.iter().map(|delivery| OffsetRange {
                    epoch: delivery.epoch,
                    first: delivery.offset,
                    last: delivery.offset,
                    ..OffsetRange::default()
                }));
                if ranges.len() as u64 == EVENTS {
                    let ack = AckFrame { request_id: ACK_REQUEST_ID, ranges: ranges.clone(), ..AckFrame::default() };
                    send(subscribe_request::Frame::Ack(ack))?;
                }
            }
            Some(subscribe_response::Frame::Ack(answer)) => break answer,
            _ => {}
        }
    };
    ensure!(answer.request_id == ACK_REQUEST_ID && answer.refused.is_empty(), "the ack was rejected: {answer:?}");
    let cursors = client.groups().describe(TOPIC, GROUP).await?.cursors;
    ensure!(
        cursors.first().is_some_and(|cursor| cursor.acked_below == EVENTS),
        "the ack was confirmed early: {cursors:?}"
    );
    Ok(())
}
