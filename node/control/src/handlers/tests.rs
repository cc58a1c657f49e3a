//! Tests of handlers on a node without frontends. The test receives the calls.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use prost::Message;
use weft_batch::{Limits, Packer};
use weft_broker::forward::testing::{TestNode, node};
use weft_cluster_registry::registry::HANDLE;
use weft_cluster_routing::route;
use weft_host::testing::MemoryDisk;
use weft_proto::internal::v1::registry_command::Command;
use weft_proto::internal::v1::{BindHandler, ConfigureService, CreateGroup, InstanceRecord, PushEvent, PutInstance};
use weft_proto::v1::{Ack, Balance, Event, GroupSettings, HandleBatchResponse, HandlerState};

use super::call::{Invocation, InvokeError};
use super::*;

const TIMEOUT: Duration = Duration::from_secs(120);
const SERVICE: &str = "shop.Billing";
/// The `calls_max` setting of the tests.
const CALLS_MAX: u32 = 8;
/// The name of a group whose calls never return.
const STUCK: &str = "stuck";

type CallResult = Result<Vec<Verdict>, InvokeError>;

struct World {
    node: TestNode,
    handlers: HandlerDispatcher,
    topic: TopicId,
    group: GroupId,
    /// The events of each call.
    pushed: Arc<Mutex<Vec<Vec<PushEvent>>>>,
    /// Whether webhook validation succeeds.
    agreed: Arc<AtomicBool>,
    /// The number of calls of the `STUCK` group.
    stuck: Arc<AtomicUsize>,
    /// While set, responses are held back.
    slow: Arc<AtomicBool>,
    metrics: HandlerMetrics,
}

impl World {
    /// Starts a group whose handler responds with `answer`, which receives the call's number, counted from 0.
    async fn start(answer: impl Fn(usize, &[PushEvent]) -> CallResult + Send + Sync + 'static) -> World {
        let node = node(&MemoryDisk::default()).await;
        let topic = node.topic(1).await;
        let group = node.group(topic).await;
        let pushed = Arc::<Mutex<Vec<Vec<PushEvent>>>>::default();
        let recorded = pushed.clone();
        let stuck = Arc::<AtomicUsize>::default();
        let held = stuck.clone();
        let slow = Arc::<AtomicBool>::default();
        let waits = slow.clone();
        let invoke: HandlerInvoker =
            Arc::new(move |invocation: Invocation| -> BoxFuture<'static, Result<Bytes, InvokeError>> {
                if invocation.request.group == STUCK {
                    held.fetch_add(1, Ordering::SeqCst);
                    return Box::pin(std::future::pending());
                }
                let events = invocation.request.events;
                let one = invocation.handler.method == HANDLE;
                let mut recorded = recorded.lock();
                let verdicts = answer(recorded.len(), &events);
                recorded.push(events);
                let response =
                    |verdict: Verdict| HandleResponse { verdict: verdict.into(), ..HandleResponse::default() };
                let answer = verdicts.map(|verdicts| {
                    let responses: Vec<HandleResponse> = verdicts.into_iter().map(response).collect();
                    match &responses[..] {
                        [response] if one => Bytes::from(response.encode_to_vec()),
                        _ => HandleBatchResponse { responses }.encode_to_vec().into(),
                    }
                });
                let waits = waits.clone();
                Box::pin(async move {
                    while waits.load(Ordering::SeqCst) {
                        tokio::time::sleep(Duration::from_millis(1)).await;
                    }
                    answer
                })
            });
        let (_, links) = node.shards_and_links();
        let forward = node.forward.clone();
        let handlers = HandlerDispatcher::new(links, node.registry.view());
        let reply: ReplySender = Arc::new(|_, _| Box::pin(std::future::ready(Ok(()))));
        let route: OutputRouter = Arc::new(|_, _, _| Box::pin(std::future::ready(Ok(Vec::new()))));
        let agreed = Arc::<AtomicBool>::default();
        let is_valid = agreed.clone();
        let validator: WebhookValidator = Arc::new(move |_| {
            let agreed = is_valid.load(Ordering::SeqCst);
            Box::pin(std::future::ready(if agreed { Ok(()) } else { Err("validation failed".to_owned()) }))
        });
        let host = node.host.clone();
        let config = HandlersConfig { calls_max: CALLS_MAX, ..HandlersConfig::default() };
        let metrics =
            handlers.start(HandlerParts { host, forward, invoke, validator, reply, route, config }, &node.tasks);
        let world = World { node, handlers, topic, group, pushed, agreed, stuck, slow, metrics };
        world.bind("g", SERVICE, "HandleBatch").await;
        world
    }

    async fn bind(&self, group: &str, service: &str, method: &str) {
        let handler = HandlerRecord { service: service.into(), method: method.into(), ..HandlerRecord::default() };
        let bind =
            BindHandler { topic: self.topic.0, group: group.into(), handler: Some(handler), ..BindHandler::default() };
        self.node.propose(Command::BindHandler(bind)).await;
    }

    async fn register(&self) {
        self.register_at("h:1").await;
    }

    async fn register_at(&self, address: &str) {
        let home = self.node.registry.view().borrow().me.0;
        let instance = InstanceRecord { home, address: address.into(), healthy: true, ..InstanceRecord::default() };
        let put = PutInstance { service: SERVICE.into(), instance: Some(instance), ..PutInstance::default() };
        self.node.propose(Command::PutInstance(put)).await;
    }

    /// Stores `count` events with distinct keys.
    async fn store(&self, count: usize) {
        let mut packer = Packer::new(Limits::default());
        for number in 0..count {
            let event = Event { key: number.to_string().into(), data: "x".into(), ..Event::default() };
            packer.push(&event, 1).expect("it fits");
        }
        let packed = packer.finish(None, None).expect("some events");
        let mut publisher = self.node.forward.publisher(Caller::anonymous());
        let partition = PartitionId { topic: self.topic, index: 0 };
        publisher.push(partition, packed, Ack::Committed, self.node.forward.publish_deadline(), ());
        assert!(publisher.next_results().await.into_iter().all(|((), outcome)| outcome.is_ok()));
    }

    async fn acked(&self) -> u64 {
        let partition = PartitionId { topic: self.topic, index: 0 };
        let stats = self.node.forward.stats(&Caller::anonymous(), &[partition], None, TIMEOUT).await;
        let groups = stats.into_iter().flat_map(|stat| stat.groups);
        groups.filter(|group| group.group == self.group.0).map(|group| group.acked_below).sum()
    }

    async fn until(&self, description: &str, holds: impl AsyncFn() -> bool) {
        let began = Instant::now();
        while !holds().await {
            let state = self.handlers.local_stats();
            assert!(began.elapsed() < TIMEOUT, "{description}: {state:?}, {} acked", self.acked().await);
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    }

    fn state(&self) -> HandlerState {
        self.handlers.local_stats().first().map_or(HandlerState::Unspecified, HandlerStat::state)
    }

    /// Returns the attempt number of each push, by offset.
    fn attempts(&self) -> BTreeMap<u64, Vec<u32>> {
        let mut attempts = BTreeMap::<u64, Vec<u32>>::new();
        for event in self.pushed.lock().iter().flatten() {
            attempts.entry(event.offset).or_default().push(event.attempt);
        }
        attempts
    }
}

/// Captures log output.
#[derive(Clone, Default)]
struct Log(Arc<Mutex<Vec<u8>>>);

impl std::io::Write for Log {
    fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
        self.0.lock().extend_from_slice(bytes);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> std::io::Result<()> {
        Ok(())
    }
}

fn all(verdict: Verdict, events: &[PushEvent]) -> CallResult {
    Ok(vec![verdict; events.len()])
}

#[tokio::test]
async fn events_wait_for_an_instance_and_are_handled_once() {
    let world = World::start(|turn, events| match turn {
        // An unreachable instance does not count as a failure of the events.
        0..3 => Err(InvokeError { sent: false, is_lost: false, reason: "unreachable".into() }),
        _ => all(Verdict::Handled, events),
    })
    .await;
    world.store(1_200).await;
    world.until("it waits", async || world.state() == HandlerState::Waiting).await;
    assert!(world.pushed.lock().is_empty() && world.acked().await == 0);
    world.register().await;
    world.until("all is handled", async || world.acked().await == 1_200).await;
    assert_eq!(world.state(), HandlerState::Ready);
    let attempts = world.attempts();
    assert_eq!(attempts.len(), 1_200);
    assert!(attempts.values().flatten().all(|attempt| *attempt == 1), "no failure is counted");
    let calls = world.pushed.lock().len();
    assert!(calls < 50, "{calls} calls: they are batched, and none is wasted");
    world.node.stop().await;
}

#[tokio::test]
async fn events_wait_until_webhook_is_validated() {
    let world = World::start(|_, events| all(Verdict::Handled, events)).await;
    world.bind("g", "https://shop.example/events", HANDLE).await;
    world.store(3).await;
    let refused = || world.handlers.local_stats().iter().any(|stat| stat.problem == "validation failed");
    world.until("it is refused", async || refused()).await;
    assert_eq!((world.state(), world.attempts().len()), (HandlerState::Waiting, 0));
    world.agreed.store(true, Ordering::SeqCst);
    world.until("all is handled", async || world.acked().await == 3).await;
    assert!(world.attempts().values().all(|attempts| *attempts == [1]), "no failure is counted");
    world.node.stop().await;
}

#[tokio::test]
async fn a_webhook_that_skips_its_handshake_needs_no_validation() {
    let world = World::start(|_, events| all(Verdict::Handled, events)).await;
    let service = "https://shop.example/events".into();
    let handler = Some(HandlerRecord { service, method: HANDLE.into(), structured: false, skip_handshake: true });
    let bind = BindHandler { topic: world.topic.0, group: "g".into(), handler, ..BindHandler::default() };
    world.node.propose(Command::BindHandler(bind)).await;
    world.store(3).await;
    world.until("all is handled", async || world.acked().await == 3).await;
    assert!(!world.agreed.load(Ordering::SeqCst));
    world.node.stop().await;
}

#[tokio::test]
async fn a_group_whose_calls_are_stuck_leaves_others_half_of_an_instance() {
    let world = World::start(|_, events| all(Verdict::Handled, events)).await;
    let create = CreateGroup { topic: world.topic.0, name: STUCK.into(), ..CreateGroup::default() };
    world.node.propose(Command::CreateGroup(create)).await;
    world.bind(STUCK, SERVICE, HANDLE).await;
    world.register().await;
    world.store(100).await;
    // A single shard of a group may use a third of the limit.
    let share = CALLS_MAX.div_ceil(3) as usize;
    world.until("it has its share", async || world.stuck.load(Ordering::SeqCst) == share).await;
    world.until("the other's events are handled", async || world.acked().await == 100).await;
    assert_eq!(world.stuck.load(Ordering::SeqCst), share, "it gets no more");
    world.node.stop().await;
}

#[tokio::test]
async fn retries_failed_calls() {
    let world = World::start(|turn, events| match turn {
        0 => Err(InvokeError { sent: true, is_lost: false, reason: "Internal".into() }),
        1 => Ok(Vec::new()),
        _ => all(Verdict::Handled, events),
    })
    .await;
    world.register().await;
    world.store(3).await;
    world.until("all is handled", async || world.acked().await == 3).await;
    let attempts = world.attempts();
    assert!(attempts.values().any(|attempts| *attempts == [1, 2, 3]), "{attempts:?}");
    world.node.stop().await;
}

#[tokio::test]
async fn batches_events_by_keyed_instance() {
    let world = World::start(|_, events| all(Verdict::Handled, events)).await;
    for address in ["h:3", "h:2", "h:1"] {
        world.register_at(address).await;
    }
    let balance = Balance::Keyed.into();
    let keyed = ConfigureService { service: SERVICE.into(), balance, ..ConfigureService::default() };
    world.node.propose(Command::ConfigureService(keyed)).await;
    let mut views = world.node.registry.view();
    let service = |view: &ClusterView| route::service(view, "", SERVICE).cloned();
    let is_keyed = |view: &Arc<ClusterView>| service(view).is_ok_and(|it| it.record().balance() == Balance::Keyed);
    let view = views.wait_for(is_keyed).await.expect("the node runs").clone();
    world.store(300).await;
    world.until("all is handled", async || world.acked().await == 300).await;

    let service = service(&view).expect("it is registered");
    let instances: Vec<_> = route::callable(&view, &service).collect();
    let instance = |event: &PushEvent| route::of_key(&instances, call::key_of(&call::decoded(&event.event))?);
    let calls: Vec<BTreeSet<_>> = world.pushed.lock().iter().map(|call| call.iter().map(instance).collect()).collect();
    assert!(calls.iter().all(|of| of.len() == 1 && !of.contains(&None)), "{calls:?}");
    assert_eq!(calls.into_iter().flatten().collect::<BTreeSet<_>>().len(), 3, "each instance gets some keys");
    world.node.stop().await;
}

#[tokio::test]
async fn logs_topic_and_group_of_failing_handler() {
    let log = Log::default();
    let written = log.clone();
    let logged = tracing_subscriber::fmt().with_ansi(false).with_writer(move || written.clone()).finish();
    let _of_this_thread = tracing::subscriber::set_default(logged);
    let world = World::start(|_, _| Err(InvokeError { sent: true, is_lost: false, reason: "no".into() })).await;
    world.register().await;
    world.store(1).await;
    world.until("it fails", async || world.state() == HandlerState::Failing).await;
    let text = String::from_utf8_lossy(&log.0.lock()).into_owned();
    let line = text.lines().find(|line| line.contains("a handler is failing")).expect("it is logged");
    assert!(line.contains(r#"topic="t" group="g" problem="no""#), "{line}");
    world.node.stop().await;
}

#[tokio::test]
async fn accepted_events_can_be_finished_later() {
    let world = World::start(|_, events| all(Verdict::Accepted, events)).await;
    world.register().await;
    world.store(2).await;
    world.until("both are pushed", async || world.attempts().len() == 2).await;
    let tokens: Vec<String> = world.pushed.lock().iter().flatten().map(|event| event.token.clone()).collect();
    let finish = async |token: &str, verdict: Verdict| {
        let response = Some(HandleResponse { verdict: verdict.into(), ..HandleResponse::default() });
        let request = FinishEventRequest { token: token.to_owned(), response };
        world.handlers.finish(&Caller::anonymous(), request, &Default::default()).await.map_err(|error| error.code())
    };
    assert_eq!(world.acked().await, 0);
    assert_eq!(finish(&tokens[0], Verdict::Accepted).await, Ok(()), "accepting again restarts the deadline");
    assert_eq!(finish(&tokens[0], Verdict::Handled).await, Ok(()));
    assert_eq!(finish(&tokens[0], Verdict::Handled).await, Ok(()), "finishing is idempotent");
    assert_eq!(finish(&tokens[0], Verdict::Park).await, Err(ErrorCode::FailedPrecondition));
    assert_eq!(finish("x", Verdict::Handled).await, Err(ErrorCode::InvalidArgument));
    assert_eq!(finish(&tokens[1], Verdict::Unspecified).await, Err(ErrorCode::InvalidArgument));
    let stale = tokens[1].rsplit_once('.').map(|(token, _)| format!("{token}.0")).expect("it has parts");
    assert_eq!(finish(&stale, Verdict::Handled).await, Err(ErrorCode::StaleEpoch));
    assert_eq!(world.acked().await, 1);
    assert_eq!(finish(&tokens[1], Verdict::Retry).await, Ok(()));
    world
        .until("the event is redelivered", async || world.attempts().values().any(|attempts| *attempts == [1, 2]))
        .await;
    world.node.stop().await;
}

#[tokio::test]
async fn finish_before_call_returns_frees_capacity() {
    let world = World::start(|_, events| all(Verdict::Accepted, events)).await;
    world.slow.store(true, Ordering::SeqCst);
    world.register().await;
    world.store(1).await;
    world.until("it is pushed", async || !world.attempts().is_empty()).await;
    let token = world.pushed.lock()[0][0].token.clone();
    let response = Some(HandleResponse { verdict: Verdict::Handled.into(), ..HandleResponse::default() });
    assert_eq!(
        world.handlers.finish(&Caller::anonymous(), FinishEventRequest { token, response }, &Default::default()).await,
        Ok(())
    );
    world.slow.store(false, Ordering::SeqCst);
    let HandlerMetrics { calls_open, accepted, handled, .. } = &world.metrics;
    world.until("the event is released", async || (calls_open.get(), accepted.get(), handled.get()) == (0, 0, 1)).await;
    world.node.stop().await;
}

#[tokio::test]
async fn applies_verdict_that_arrives_before_call_returns() {
    for (verdict, attempts, acked) in [(Verdict::Retry, vec![1, 2], 0), (Verdict::Park, vec![1], 1)] {
        let world = World::start(|_, events| all(Verdict::Accepted, events)).await;
        world.slow.store(true, Ordering::SeqCst);
        world.register().await;
        world.store(1).await;
        world.until("it is pushed", async || !world.attempts().is_empty()).await;
        let token = world.pushed.lock()[0][0].token.clone();
        let finish = async |verdict: Verdict| {
            let response = Some(HandleResponse { verdict: verdict.into(), ..HandleResponse::default() });
            let request = FinishEventRequest { token: token.clone(), response };
            world
                .handlers
                .finish(&Caller::anonymous(), request, &Default::default())
                .await
                .map_err(|error| error.code())
        };
        assert_eq!(finish(Verdict::Accepted).await, Ok(()), "still in progress");
        assert_eq!(finish(verdict).await, Ok(()));
        assert_eq!(finish(Verdict::Park).await, Err(ErrorCode::FailedPrecondition), "it is finished");
        world.slow.store(false, Ordering::SeqCst);
        world
            .until("the verdict is applied", async || {
                (&world.attempts()[&0], world.acked().await) == (&attempts, acked)
            })
            .await;
        world.node.stop().await;
    }
}

#[tokio::test]
async fn poison_event_does_not_use_up_the_deliveries_of_its_batch() {
    const POISON: u64 = 2;
    let world = World::start(|_, events| match events.iter().any(|event| event.offset == POISON) {
        true => Err(InvokeError { sent: true, is_lost: false, reason: "Internal".into() }),
        false => all(Verdict::Handled, events),
    })
    .await;
    let settings = Some(GroupSettings { max_deliveries: Some(3), ..GroupSettings::default() });
    let create = CreateGroup { topic: world.topic.0, name: "limited".into(), settings, ..CreateGroup::default() };
    let unbind = BindHandler { topic: world.topic.0, group: "g".into(), handler: None, ..BindHandler::default() };
    world.node.propose(Command::BindHandler(unbind)).await;
    world.node.propose(Command::CreateGroup(create)).await;
    world.store(5).await;
    world.bind("limited", SERVICE, "HandleBatch").await;
    world.register().await;
    world
        .until("the poison event has used its deliveries", async || {
            world.attempts().get(&POISON).is_some_and(|it| it.len() == 3)
        })
        .await;
    let retried_together = |call: &Vec<PushEvent>| call.len() > 1 && call.iter().any(|event| event.attempt > 1);
    assert!(!world.pushed.lock().iter().any(retried_together), "{:?}", world.attempts());
    world.until("the other events are handled", async || world.metrics.handled.get() == 4).await;
    world.node.stop().await;
}
