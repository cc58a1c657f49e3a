//! A fake node: real gRPC on loopback, a log shared between fakes, and injectable faults.

mod cluster;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures::Stream;
use prost::Message;
use tokio::sync::mpsc;
use tokio_stream::wrappers::{ReceiverStream, TcpListenerStream};
use tonic::{Code, Request, Response, Status, Streaming};
use tonic_types::{ErrorDetails, StatusExt};
use weft_batch::{Batch, Stamp};
use weft_proto::v1::cluster_server::ClusterServer;
use weft_proto::v1::events_server::{Events, EventsServer};
use weft_proto::v1::topics_server::{Topics, TopicsServer};
use weft_proto::v1::*;

pub(crate) const TOPIC: &str = "flights";
const PARTITIONS: u32 = 4;

/// How a fake misbehaves.
#[derive(Clone)]
pub(crate) enum Fault {
    None,
    /// Breaks every stream after this many batches or deliveries. A batch is stored, but gets no response.
    BreakAfter(usize),
    /// Rejects about every nth batch with NO_OWNER.
    RefuseEvery(usize),
    /// Permanently rejects a batch whose first event has this data.
    RefuseData(String),
    /// Rejects every batch, as if the topic was deleted.
    Deleted,
    /// Delays responses by varying times, which reorders them.
    AnswerLate(Duration),
    /// Rejects subscriptions, as if no shard owner was reachable.
    CutOff,
    /// Omits the cursors from this many group descriptions. The group has acked the first event of each partition.
    CursorsLate(Arc<AtomicU32>),
    /// Reports this release and feature level.
    Release(&'static str, u32),
}

/// The partitions' logs, shared by all fakes of a test.
#[derive(Clone, Default)]
pub(crate) struct Log(Arc<Mutex<Partitions>>);

#[derive(Default)]
struct Partitions {
    batches: BTreeMap<u32, Vec<Batch>>,
    /// Per partition, producer and epoch: the next sequence, and the receipts given.
    producers: BTreeMap<(u32, u64, u32), (u64, BTreeMap<u64, Receipt>)>,
    next_producer: u64,
    /// The ID and latest epoch of each named producer.
    named: BTreeMap<String, (u64, u32)>,
    acked: BTreeSet<(u32, u64)>,
}

impl Log {
    pub(crate) fn events(&self) -> Vec<Event> {
        let log = self.0.lock().unwrap();
        let batches = log.batches.values().flatten();
        batches.flat_map(|batch| (0..batch.count()).map(|index| batch.decode(index).unwrap())).collect()
    }

    pub(crate) fn acked(&self) -> usize {
        self.0.lock().unwrap().acked.len()
    }

    fn end(&self, partition: u32) -> u64 {
        let log = self.0.lock().unwrap();
        log.batches.get(&partition).and_then(|batches| batches.last()).map_or(0, |batch| batch.header().end_offset())
    }

    /// Returns the offset at which an observer starts.
    fn start(&self, open: &SubscribeOpen, partition: u32) -> u64 {
        match open.start() {
            StartAt::Last => self.end(partition).saturating_sub(open.offset),
            _ => open.offsets.get(&partition).copied().unwrap_or(open.offset),
        }
    }

    /// Stores a batch if it has the next sequence, and deduplicates retries.
    fn append(&self, partition: u32, packed: bytes::Bytes) -> Result<Receipt, Error> {
        let batch = Batch::parse(packed).unwrap();
        batch.check_body().unwrap();
        let producer = batch.header().producer.unwrap();
        let base_offset = self.end(partition);
        let mut log = self.0.lock().unwrap();
        let (next, receipts) = log.producers.entry((partition, producer.id, producer.epoch)).or_default();
        if let Some(receipt) = receipts.get(&producer.first_sequence) {
            return Ok(Receipt { duplicate: true, ..receipt.clone() });
        }
        if producer.first_sequence != *next {
            return Err(refusal(ErrorCode::SequenceGap, Retry::Never));
        }
        *next += u64::from(batch.count());
        let count = batch.count();
        let offset = Some(base_offset);
        let receipt = Receipt { partition, offset, count, epoch: 1, ack: Ack::Committed.into(), ..Receipt::default() };
        receipts.insert(producer.first_sequence, receipt.clone());
        let stamp = Stamp { topic: 1, partition, base_offset, term: 1, raft_index: 1, log_time_ms: 1 };
        let stored = [batch.stamp(stamp), batch.body()].concat();
        log.batches.entry(partition).or_default().push(Batch::parse(stored.into()).unwrap());
        Ok(receipt)
    }
}

fn refusal(code: ErrorCode, retry: Retry) -> Error {
    Error { code: code.into(), message: code.as_str_name().into(), retry: retry.into(), ..Error::default() }
}

/// A node.
pub(crate) struct Fake {
    pub address: SocketAddr,
}

impl Fake {
    pub(crate) async fn start(log: Log, fault: Fault) -> Fake {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let service = FakeService { log, fault };
        let server = tonic::transport::Server::builder()
            .add_service(ClusterServer::new(service.clone()))
            .add_service(TopicsServer::new(service.clone()))
            .add_service(EventsServer::new(service).max_decoding_message_size(16 << 20));
        tokio::spawn(server.serve_with_incoming(TcpListenerStream::new(listener)));
        Fake { address }
    }
}

#[derive(Clone)]
struct FakeService {
    log: Log,
    fault: Fault,
}

fn topic() -> Topic {
    Topic { id: 1, name: TOPIC.into(), partitions: PARTITIONS, event_bytes_max: 1 << 20, ..Topic::default() }
}

#[tonic::async_trait]
impl Topics for FakeService {
    async fn create_topic(&self, _: Request<CreateTopicRequest>) -> Result<Response<Topic>, Status> {
        Ok(Response::new(topic()))
    }
    async fn describe_topic(&self, _: Request<DescribeTopicRequest>) -> Result<Response<TopicDescription>, Status> {
        let place = |partition| PartitionDescription {
            partition,
            start_offset: Some(0),
            end_offset: Some(self.log.end(partition)),
            ..PartitionDescription::default()
        };
        let partitions = (0..PARTITIONS).map(place).collect();
        Ok(Response::new(TopicDescription {
            topic: Some(topic()),
            partitions,
            groups: Vec::new(),
            observers: Vec::new(),
        }))
    }
    async fn configure_topic(&self, _: Request<ConfigureTopicRequest>) -> Result<Response<Topic>, Status> {
        Err(Status::unimplemented("the topic stays as it is"))
    }
    async fn create_group(&self, _: Request<CreateGroupRequest>) -> Result<Response<Group>, Status> {
        Err(Status::unimplemented("not here"))
    }
    async fn list_topics(&self, _: Request<ListTopicsRequest>) -> Result<Response<ListTopicsResponse>, Status> {
        Ok(Response::new(ListTopicsResponse { topics: vec![topic()], ..Default::default() }))
    }
    async fn delete_topic(&self, _: Request<DeleteTopicRequest>) -> Result<Response<DeleteTopicResponse>, Status> {
        Ok(Response::new(DeleteTopicResponse {}))
    }
    async fn list_groups(&self, _: Request<ListGroupsRequest>) -> Result<Response<ListGroupsResponse>, Status> {
        Err(Status::unimplemented("not here"))
    }
    async fn describe_group(&self, _: Request<DescribeGroupRequest>) -> Result<Response<GroupDescription>, Status> {
        let Fault::CursorsLate(left) = &self.fault else { return Err(Status::unimplemented("not here")) };
        let is_late = left.try_update(Ordering::Relaxed, Ordering::Relaxed, |left| left.checked_sub(1)).is_ok();
        let cursor = |partition| GroupCursor { partition, acked_below: 1, ..GroupCursor::default() };
        let cursors = (0..PARTITIONS).filter(|_| !is_late).map(cursor).collect();
        let settings = GroupSettings { dead_letter_topic: Some(TOPIC.into()), ..GroupSettings::default() };
        let group = Group { settings: Some(settings), ..Group::default() };
        Ok(Response::new(GroupDescription { group: Some(group), cursors, ..GroupDescription::default() }))
    }
    async fn delete_group(&self, _: Request<DeleteGroupRequest>) -> Result<Response<DeleteGroupResponse>, Status> {
        Err(Status::unimplemented("not here"))
    }

    async fn configure_group(&self, _: Request<ConfigureGroupRequest>) -> Result<Response<Group>, Status> {
        Err(Status::unimplemented("groups stay as they are"))
    }

    async fn describe_flow(&self, _: Request<DescribeFlowRequest>) -> Result<Response<DescribeFlowResponse>, Status> {
        Err(Status::unimplemented("nothing is measured"))
    }

    async fn accept_loss(&self, _: Request<AcceptLossRequest>) -> Result<Response<AcceptLossResponse>, Status> {
        Err(Status::unimplemented("the log loses nothing"))
    }

    async fn truncate_topic(
        &self,
        _: Request<TruncateTopicRequest>,
    ) -> Result<Response<TruncateTopicResponse>, Status> {
        Err(Status::unimplemented("the log only grows"))
    }

    async fn seek_group(&self, _: Request<SeekGroupRequest>) -> Result<Response<SeekGroupResponse>, Status> {
        Err(Status::unimplemented("groups stay where they are"))
    }

    async fn describe_job(
        &self,
        _: Request<weft_proto::v1::JobRequest>,
    ) -> Result<Response<weft_proto::v1::Job>, Status> {
        Err(Status::unimplemented("jobs are not recorded"))
    }

    async fn cancel_job(
        &self,
        _: Request<weft_proto::v1::JobRequest>,
    ) -> Result<Response<weft_proto::v1::Job>, Status> {
        Err(Status::unimplemented("jobs are not recorded"))
    }

    async fn list_pending_events(
        &self,
        _: Request<ListPendingEventsRequest>,
    ) -> Result<Response<ListPendingEventsResponse>, Status> {
        Err(Status::unimplemented("failures are not recorded"))
    }

    async fn settle_events(&self, _: Request<SettleEventsRequest>) -> Result<Response<SettleEventsResponse>, Status> {
        Err(Status::unimplemented("consumers settle events"))
    }
}

type Answers<T> = Pin<Box<dyn Stream<Item = Result<T, Status>> + Send>>;

#[tonic::async_trait]
impl Events for FakeService {
    type PublishStreamStream = Answers<PublishStreamResponse>;
    type SubscribeStream = Answers<SubscribeResponse>;

    async fn publish(&self, _: Request<PublishRequest>) -> Result<Response<PublishResponse>, Status> {
        Err(Status::unimplemented("not here"))
    }

    async fn open_producer(
        &self,
        request: Request<OpenProducerRequest>,
    ) -> Result<Response<OpenProducerResponse>, Status> {
        let name = request.into_inner().name;
        let mut log = self.log.0.lock().unwrap();
        let (producer_id, producer_epoch) = match log.named.get(&name) {
            Some((id, epoch)) => (*id, epoch + 1),
            None => {
                log.next_producer += 1;
                (log.next_producer, 1)
            }
        };
        if !name.is_empty() {
            log.named.insert(name, (producer_id, producer_epoch));
        }
        let compressions = vec![Compression::Lz4.into()];
        Ok(Response::new(OpenProducerResponse { producer_id, producer_epoch, compressions, batches_ids: true }))
    }

    async fn publish_stream(
        &self,
        request: Request<Streaming<PublishStreamRequest>>,
    ) -> Result<Response<Self::PublishStreamStream>, Status> {
        let (answers, stream) = mpsc::channel(64);
        tokio::spawn(publish(self.clone(), request.into_inner(), answers));
        Ok(Response::new(Box::pin(ReceiverStream::new(stream))))
    }

    async fn subscribe(
        &self,
        request: Request<Streaming<SubscribeRequest>>,
    ) -> Result<Response<Self::SubscribeStream>, Status> {
        if matches!(self.fault, Fault::CutOff) {
            let details = ErrorDetails::with_error_info("NO_OWNER", "weft", HashMap::<String, String>::new());
            return Err(Status::with_error_details(Code::Unavailable, "the owner did not answer", details));
        }
        let (frames, stream) = mpsc::channel(64);
        let mut requests = request.into_inner();
        let Some(subscribe_request::Frame::Open(open)) = requests.message().await?.and_then(|first| first.frame) else {
            return Err(Status::invalid_argument("the first frame is not open"));
        };
        let mut opened =
            SubscribeOpened { topic: Some(topic()), ack_deadline_ms: 30_000, ..SubscribeOpened::default() };
        opened.offsets = (0..PARTITIONS).map(|partition| (partition, self.log.start(&open, partition))).collect();
        send(&frames, subscribe_response::Frame::Opened(opened)).await;
        if open.group.is_empty() {
            tokio::spawn(observe(self.clone(), open, requests, frames));
        } else {
            tokio::spawn(consume(self.clone(), open, requests, frames));
        }
        Ok(Response::new(Box::pin(ReceiverStream::new(stream))))
    }

    async fn get_key(&self, _: Request<GetKeyRequest>) -> Result<Response<GetKeyResponse>, Status> {
        Err(Status::unimplemented("no topic is compacted"))
    }

    async fn request(&self, _: Request<RequestEvent>) -> Result<Response<RequestReplies>, Status> {
        Err(Status::unimplemented("not here"))
    }

    async fn reply(&self, _: Request<ReplyEvent>) -> Result<Response<ReplyAnswer>, Status> {
        Err(Status::unimplemented("not here"))
    }
}

async fn publish(
    service: FakeService,
    mut requests: Streaming<PublishStreamRequest>,
    answers: mpsc::Sender<Result<PublishStreamResponse, Status>>,
) {
    let mut batches = 0;
    while let Ok(Some(request)) = requests.message().await {
        let Some(publish_stream_request::Frame::Batch(batch)) = request.frame else { continue };
        batches += 1;
        let refused = match &service.fault {
            // The pattern is irregular, or a window of 5 batches would have its first one rejected forever.
            Fault::RefuseEvery(count) if (batches + batches / 7) % count == 0 => {
                Some(refusal(ErrorCode::NoOwner, Retry::Same))
            }
            Fault::RefuseData(data) => {
                let event = Batch::parse(batch.packed.clone()).unwrap().decode(0).unwrap();
                (event.data == data.as_bytes()).then(|| refusal(ErrorCode::TooLarge, Retry::Never))
            }
            Fault::Deleted => Some(refusal(ErrorCode::UnknownTopic, Retry::Never)),
            _ => None,
        };
        let result = refused.map_or_else(|| service.log.append(batch.partition, batch.packed), Err);
        if matches!(service.fault, Fault::BreakAfter(count) if batches == count) {
            let _ = answers.send(Err(Status::unavailable("the node is gone"))).await;
            return;
        }
        let result = Some(match result {
            Ok(receipt) => publish_answer::Result::Receipt(receipt),
            Err(error) => publish_answer::Result::Error(error),
        });
        let answer = PublishAnswer { request_id: batch.request_id, result, ..PublishAnswer::default() };
        let answer = PublishStreamResponse { answers: vec![answer], opened: None };
        let answers = answers.clone();
        match service.fault {
            Fault::AnswerLate(most) => {
                let late = most / (1 + batches as u32 % 4);
                tokio::spawn(async move {
                    tokio::time::sleep(late).await;
                    let _ = answers.send(Ok(answer)).await;
                });
            }
            _ => drop(answers.send(Ok(answer)).await),
        }
    }
}

async fn send(frames: &mpsc::Sender<Result<SubscribeResponse, Status>>, frame: subscribe_response::Frame) {
    let _ = frames.send(Ok(SubscribeResponse { frame: Some(frame) })).await;
}

async fn observe(
    service: FakeService,
    open: SubscribeOpen,
    _requests: Streaming<SubscribeRequest>,
    frames: mpsc::Sender<Result<SubscribeResponse, Status>>,
) {
    let mut sent = 0;
    for partition in 0..PARTITIONS {
        if open.partition.is_some_and(|wanted| wanted != partition) {
            continue;
        }
        let from_offset = service.log.start(&open, partition);
        let batches = service.log.0.lock().unwrap().batches.get(&partition).cloned().unwrap_or_default();
        for batch in batches.into_iter().filter(|batch| batch.header().end_offset() > from_offset) {
            if matches!(service.fault, Fault::BreakAfter(count) if sent == count) {
                let _ = frames.send(Err(Status::unavailable("the node is gone"))).await;
                return;
            }
            let packed = PackedFrame { partition, from_offset, packed: batch.bytes().clone(), places: Vec::new() };
            send(&frames, subscribe_response::Frame::Packed(packed)).await;
            sent += 1;
        }
    }
    send(&frames, subscribe_response::Frame::End(true)).await;
}

async fn consume(
    service: FakeService,
    open: SubscribeOpen,
    mut requests: Streaming<SubscribeRequest>,
    frames: mpsc::Sender<Result<SubscribeResponse, Status>>,
) {
    let mut window = open.window() as usize;
    let mut unsettled = 0_usize;
    let mut waiting = Vec::new();
    for (partition, batches) in &service.log.0.lock().unwrap().batches {
        for batch in batches {
            for index in 0..batch.count() {
                let offset = batch.header().base_offset + u64::from(index);
                let event = batch.decode(index).unwrap().encode_to_vec().into();
                waiting.push(Delivery {
                    partition: *partition,
                    offset,
                    epoch: 1,
                    attempt: 1,
                    event,
                    dispatch: 1,
                    suspect: false,
                });
            }
        }
    }
    waiting.retain(|delivery| !service.log.0.lock().unwrap().acked.contains(&(delivery.partition, delivery.offset)));
    waiting.reverse();
    let mut sent = 0;
    loop {
        while unsettled < window
            && let Some(delivery) = waiting.pop()
        {
            unsettled += 1;
            sent += 1;
            let deliveries = vec![delivery];
            send(&frames, subscribe_response::Frame::Deliveries(DeliveryFrame { deliveries })).await;
        }
        if matches!(service.fault, Fault::BreakAfter(count) if sent >= count) {
            let _ = frames.send(Err(Status::unavailable("the node is gone"))).await;
            return;
        }
        match requests.message().await {
            Ok(Some(SubscribeRequest { frame: Some(subscribe_request::Frame::Window(size)) })) => {
                window = size as usize
            }
            Ok(Some(SubscribeRequest { frame: Some(subscribe_request::Frame::Nack(nack)) })) => {
                unsettled = unsettled.saturating_sub(positions(&nack.ranges).len());
            }
            Ok(Some(SubscribeRequest { frame: Some(subscribe_request::Frame::Ack(ack)) })) => {
                let acked = positions(&ack.ranges);
                unsettled = unsettled.saturating_sub(acked.len());
                service.log.0.lock().unwrap().acked.extend(acked);
                let answer = AckAnswer { request_id: ack.request_id, refused: Vec::new() };
                send(&frames, subscribe_response::Frame::Ack(answer)).await;
            }
            Ok(Some(_)) => {}
            Ok(None) | Err(_) => return,
        }
    }
}

fn positions(ranges: &[OffsetRange]) -> Vec<(u32, u64)> {
    ranges.iter().flat_map(|range| (range.first..=range.last).map(|offset| (range.partition, offset))).collect()
}
