//! The gRPC API, as a client without an SDK uses it.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use anyhow::{Context, Result, bail};
use prost::Message;
use tokio::time::{Instant, timeout_at};
use tonic::async_trait;
use weft_batch::Batch;
use weft_proto::v1::subscribe_request::Frame as Request;
use weft_proto::v1::subscribe_response::Frame as Response;
use weft_proto::v1::{
    self, AckAnswer, AckFrame, Event, NackFrame, OffsetRange, PublishEvents, PublishOpen, PublishRequest,
    PublishResponse, PublishStreamRequest, PublishStreamResponse, Receipt, StartAt, SubscribeOpen, SubscribeRequest,
    SubscribeResponse, publish_answer, publish_result, publish_stream_request,
};

use super::grpc_call::GrpcCall;
use crate::behaviour::frontend::{
    Consumer, Cursor, Delivery, Frontend, Membership, Observer, Publish, Rejection, Start, Stored,
};

/// `Publish` and `Subscribe`.
pub(super) struct Grpc;

#[async_trait]
impl Frontend for Grpc {
    fn name(&self) -> &'static str {
        "grpc"
    }

    async fn publish(&self, address: &str, publish: Publish<'_>) -> Result<Vec<Result<Stored, Rejection>>> {
        let request = PublishRequest {
            topic: publish.topic.into(),
            ack: publish.ack.into(),
            events: publish.events.to_vec(),
            ..PublishRequest::default()
        };
        let mut call = GrpcCall::start(address, "Publish", &request, true).await?;
        let response: PublishResponse = call.receive().await?.context("a response")?;
        let result = |result: v1::PublishResult| match result.result.context("a result")? {
            publish_result::Result::Receipt(receipt) => Ok(Ok(stored(&receipt))),
            publish_result::Result::Error(error) => Ok(Err(rejection(error))),
        };
        response.results.into_iter().map(result).collect()
    }

    async fn join(&self, address: &str, membership: Membership<'_>) -> Result<Box<dyn Consumer>> {
        let open = SubscribeOpen {
            topic: membership.topic.into(),
            group: membership.group.into(),
            credit: membership.prefetch.into(),
            ..SubscribeOpen::default()
        };
        Ok(Box::new(Subscription::open(address, open).await?))
    }

    async fn observe(&self, address: &str, topic: &str, start: Start) -> Result<Box<dyn Observer>> {
        let (start, offsets) = match start {
            Start::Earliest => (StartAt::Earliest, Cursor::new()),
            Start::Cursor(cursor) => (StartAt::Offset, cursor),
        };
        let open = SubscribeOpen { topic: topic.into(), start: start.into(), offsets, ..SubscribeOpen::default() };
        Ok(Box::new(Subscription::open(address, open).await?))
    }
}

/// `PublishStream`, with events that the node packs.
pub(super) struct GrpcPublishStream;

#[async_trait]
impl Frontend for GrpcPublishStream {
    fn name(&self) -> &'static str {
        "grpc-publish-stream"
    }

    async fn publish(&self, address: &str, publish: Publish<'_>) -> Result<Vec<Result<Stored, Rejection>>> {
        use publish_stream_request::Frame;

        let request = |frame| PublishStreamRequest { frame: Some(frame) };
        let open = PublishOpen { topic: publish.topic.into(), ack: publish.ack.into(), ..PublishOpen::default() };
        let mut call = GrpcCall::start(address, "PublishStream", &request(Frame::Open(open)), false).await?;
        let events = PublishEvents { first_request_id: 0, events: publish.events.to_vec() };
        // If the node has already ended the call, its status has the reason.
        let _ = call.send(&request(Frame::Events(events))).and_then(|()| call.close_requests());

        let mut results = BTreeMap::new();
        while let Some(PublishStreamResponse { answers: responses, .. }) = call.receive().await? {
            for response in responses {
                let result = match response.result.context("a result")? {
                    publish_answer::Result::Receipt(receipt) => Ok(stored(&receipt)),
                    publish_answer::Result::Error(error) => Err(rejection(error)),
                };
                results.insert(response.request_id, result);
            }
        }
        Ok(results.into_values().collect())
    }
}

fn stored(receipt: &Receipt) -> Stored {
    let Receipt { partition, offset, ticket, duplicate, .. } = *receipt;
    Stored { partition, offset, ticket, duplicate }
}

fn rejection(error: v1::Error) -> Rejection {
    Rejection { code: error.code(), message: error.message }
}

struct Subscription {
    call: GrpcCall,
    deliveries: VecDeque<Delivery>,
    /// The position of each delivery. Its index is the token.
    ranges: Vec<OffsetRange>,
    observed: VecDeque<(Event, Cursor)>,
    cursor: Cursor,
}

impl Subscription {
    async fn open(address: &str, open: SubscribeOpen) -> Result<Subscription> {
        let open = SubscribeRequest { frame: Some(Request::Open(open)) };
        let mut call = GrpcCall::start(address, "Subscribe", &open, false).await?;
        let Some(SubscribeResponse { frame: Some(Response::Opened(opened)) }) = call.receive().await? else {
            bail!("the subscription did not start with `opened`");
        };
        let cursor = opened.offsets;
        Ok(Subscription { call, deliveries: VecDeque::new(), ranges: Vec::new(), observed: VecDeque::new(), cursor })
    }

    /// Reads one frame, queues its events, and returns it if it confirms an ack. Cancel-safe.
    async fn read(&mut self) -> Result<Option<AckAnswer>> {
        let response: SubscribeResponse = self.call.receive().await?.context("the subscription ended")?;
        match response.frame {
            Some(Response::Ack(answer)) => return Ok(Some(answer)),
            Some(Response::Deliveries(frame)) => {
                for v1::Delivery { partition, offset, epoch, attempt, event, dispatch, .. } in frame.deliveries {
                    let token = self.ranges.len().to_string();
                    self.ranges.push(OffsetRange { partition, epoch, first: offset, last: offset, dispatch });
                    self.deliveries.push_back(Delivery { event: Event::decode(event)?, attempt, token });
                }
            }
            Some(Response::Packed(frame)) => {
                let batch = Batch::parse(frame.packed)?;
                for (index, record) in batch.records()? {
                    let offset = batch.header().base_offset + u64::from(index);
                    if offset >= frame.from_offset {
                        self.cursor.insert(frame.partition, offset + 1);
                        self.observed.push_back((Event::decode(record)?, self.cursor.clone()));
                    }
                }
            }
            _ => {}
        }
        Ok(None)
    }

    async fn wait_for_event(&mut self, wait: Duration) -> Result<()> {
        let until = Instant::now() + wait;
        while self.deliveries.is_empty() && self.observed.is_empty() {
            let Ok(read) = timeout_at(until, self.read()).await else { break };
            read?;
        }
        Ok(())
    }

    /// Sends an ack or a nack for a token, and replaces the credit that its delivery used.
    fn settle(&mut self, token: &str, frame: impl FnOnce(Vec<OffsetRange>) -> Request) -> Result<()> {
        let range = *self.ranges.get(token.parse::<usize>()?).context("a token of this consumer")?;
        self.call.send(&SubscribeRequest { frame: Some(frame(vec![range])) })?;
        self.call.send(&SubscribeRequest { frame: Some(Request::Credit(1)) })
    }
}

#[async_trait]
impl Consumer for Subscription {
    async fn receive(&mut self, wait: Duration) -> Result<Option<Delivery>> {
        self.wait_for_event(wait).await?;
        Ok(self.deliveries.pop_front())
    }

    async fn ack(&mut self, token: &str) -> Result<()> {
        self.settle(token, |ranges| Request::Ack(AckFrame { request_id: 1, ranges, ..AckFrame::default() }))?;
        loop {
            if let Some(mut response) = self.read().await? {
                let refusal = response.refused.pop().map(|refusal| rejection(refusal.error.unwrap_or_default()));
                return refusal.map_or(Ok(()), |refusal| Err(refusal.into()));
            }
        }
    }

    async fn nack(&mut self, token: &str, reason: &str, park: bool) -> Result<()> {
        self.settle(token, |ranges| {
            Request::Nack(NackFrame { ranges, reason: reason.into(), park, ..NackFrame::default() })
        })
    }

    async fn leave(mut self: Box<Self>) -> Result<()> {
        self.call.close_requests()?;
        while self.call.receive::<SubscribeResponse>().await?.is_some() {}
        Ok(())
    }

    async fn abort(self: Box<Self>) -> Result<()> {
        self.call.cancel();
        Ok(())
    }
}

#[async_trait]
impl Observer for Subscription {
    async fn receive(&mut self, wait: Duration) -> Result<Option<(Event, Cursor)>> {
        self.wait_for_event(wait).await?;
        Ok(self.observed.pop_front())
    }
}
