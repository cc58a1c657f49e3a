//! Tests of the `Schedules` service against a complete node.

use std::sync::Arc;
use std::time::Duration;

use tokio_util::sync::CancellationToken;
use tonic::transport::Channel;
use weft_api::from_status;
use weft_broker::forward::testing::{TestNode, node};
use weft_broker::sessions::{EventsConfig, ReplyInboxes, SessionManager};
use weft_cluster_base::caller::Caller;
use weft_control::metadata::MetadataStore;
use weft_control::metadata::testing::connect;
use weft_host::testing::MemoryDisk;
use weft_proto::v1::schedules_client::SchedulesClient;
use weft_proto::v1::{Ack, Cron, ErrorCode, Event, Schedule, TicketState, publish_result};

use super::*;

const HOUR_MS: u64 = 3_600_000;

struct TestFrontend {
    node: TestNode,
    sessions: SessionManager,
    client: SchedulesClient<Channel>,
}

/// Starts a node with the single-partition topic `t`.
async fn open() -> TestFrontend {
    let node = node(&MemoryDisk::default()).await;
    node.topic(1).await;
    let forward = node.forward.clone();
    let registry = node.registry.clone();
    let host = node.host.clone();
    let config = EventsConfig::default();
    let stop = CancellationToken::new();
    let interval_min = config.schedule_interval_min;
    let sessions = SessionManager::new(
        forward.clone(),
        registry.clone(),
        config,
        host.clone(),
        ReplyInboxes::default(),
        stop,
        weft_auth::AuditLog::default(),
    );
    let store = MetadataStore::new(Arc::new(registry.clone()), registry.view());
    let admin =
        weft_control::metadata::schedules::ScheduleAdmin::new(store, forward, sessions.clone(), host, interval_min);
    TestFrontend { node, sessions, client: SchedulesClient::new(connect(SchedulesService::new(admin).service()).await) }
}

fn schedule(when: v1::schedule::When) -> Schedule {
    let event = Some(Event { data: "go".into(), ..Event::default() });
    Schedule { name: "nightly".into(), topic: "t".into(), when: Some(when), event, ..Schedule::default() }
}

fn cron(expression: &str, time_zone: &str) -> v1::schedule::When {
    v1::schedule::When::Cron(Cron { expression: expression.into(), time_zone: time_zone.into() })
}

fn named(name: &str) -> v1::ScheduleRequest {
    v1::ScheduleRequest { name: name.into(), namespace: String::new() }
}

fn rejection<T: std::fmt::Debug>(result: RpcResult<T>) -> (ErrorCode, String) {
    let error = from_status(&result.expect_err("the request is rejected"));
    (error.code(), error.message)
}

impl TestFrontend {
    async fn create(&mut self, schedule: Schedule) -> RpcResult<Schedule> {
        self.client.create_schedule(v1::CreateScheduleRequest { schedule: Some(schedule) }).await
    }

    async fn describe(&mut self) -> v1::ScheduleDescription {
        self.client.describe_schedule(named("nightly")).await.expect("it is there").into_inner()
    }

    /// Describes the schedule once it has reached the partition's leader.
    async fn described(&mut self) -> v1::ScheduleDescription {
        loop {
            let described = self.describe().await;
            if described.ticks.is_some() {
                return described;
            }
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    }

    async fn pause(&mut self, paused: bool) {
        let request = v1::PauseScheduleRequest { name: "nightly".into(), namespace: String::new(), paused };
        let schedule = self.client.pause_schedule(request).await.expect("it is there").into_inner();
        assert_eq!(schedule.paused, paused);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rejects_invalid_schedules() {
    let mut frontend = open().await;
    let every = v1::schedule::When::EveryMs;
    let cases = [
        (schedule(cron("0 25 * * *", "")), ErrorCode::InvalidArgument, "cron.expression"),
        (schedule(cron("0 2 * * *", "Mars/Olympus")), ErrorCode::InvalidArgument, "time_zone"),
        (schedule(cron("0 0 30 2 *", "")), ErrorCode::InvalidArgument, "never fires"),
        (schedule(cron("* * * * * *", "")), ErrorCode::InvalidArgument, "schedule_interval_min"),
        (schedule(every(1)), ErrorCode::InvalidArgument, "schedule_interval_min"),
        (Schedule { when: None, ..schedule(every(HOUR_MS)) }, ErrorCode::InvalidArgument, "no time"),
        (Schedule { name: "a b".into(), ..schedule(every(HOUR_MS)) }, ErrorCode::InvalidArgument, "contains ' '"),
        (Schedule { topic: "none".into(), ..schedule(every(HOUR_MS)) }, ErrorCode::UnknownTopic, "\"none\""),
    ];
    for (schedule, code, part) in cases {
        let (actual, message) = rejection(frontend.create(schedule).await);
        assert!(actual == code && message.contains(part), "{actual:?} {message:?} in place of {code:?} {part:?}");
    }
    let listed =
        frontend.client.list_schedules(v1::ListSchedulesRequest::default()).await.expect("listed").into_inner();
    assert_eq!(listed.schedules, vec![], "nothing is left of them");
    frontend.node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_schedule_is_described_fired_paused_and_deleted() {
    let mut frontend = open().await;
    let created = frontend.create(schedule(cron("0 2 * * *", "Europe/Zurich"))).await.expect("made").into_inner();
    assert!(created.created_ms > 0 && created.namespace == "default", "{created:?}");
    let twice = rejection(frontend.create(schedule(cron("0 3 * * *", ""))).await);
    assert!(twice.0 == ErrorCode::FailedPrecondition && twice.1.contains("already"), "{twice:?}");

    let described = frontend.described().await;
    let next = described.next_ms.expect("it fires");
    assert!((1..=25 * HOUR_MS as i64).contains(&(next - created.created_ms)), "within a day: {described:?}");
    assert_eq!((described.ticks, described.last_ms), (Some(0), 0));
    let receipt = frontend.client.fire_schedule(named("nightly")).await.expect("fired").into_inner();
    assert_eq!((receipt.partition, receipt.offset, receipt.count), (described.partition, Some(0), 1));
    assert_eq!(frontend.describe().await.ticks, Some(0), "a manual firing is not a tick");

    frontend.pause(true).await;
    frontend.pause(true).await;
    assert_eq!(frontend.describe().await.next_ms, None);
    let beside = frontend.client.fire_schedule(named("nightly")).await.expect("fired all the same").into_inner();
    assert_eq!(beside.offset, Some(1));
    frontend.pause(false).await;
    assert_eq!(frontend.describe().await.next_ms, Some(next), "the schedule resumes");

    frontend.client.delete_schedule(named("nightly")).await.expect("deleted");
    for gone in [
        rejection(frontend.client.delete_schedule(named("nightly")).await),
        rejection(frontend.client.describe_schedule(named("nightly")).await),
        rejection(frontend.client.fire_schedule(named("nightly")).await),
    ] {
        assert!(gone.0 == ErrorCode::NotFound && gone.1.contains("nightly"), "{gone:?}");
    }
    frontend.node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_ticket_is_looked_up_and_cancelled_once() {
    let mut frontend = open().await;
    let deliver_at_ms = frontend.node.host.wall().0 + HOUR_MS as i64;
    let events = vec![Event { deliver_at_ms, ..Event::default() }];
    let publish = v1::PublishRequest { topic: "t".into(), ack: Ack::Committed.into(), events, ..Default::default() };
    let published = frontend.sessions.publish(Caller::anonymous(), publish, None).await.expect("published");
    let Some(publish_result::Result::Receipt(receipt)) = published.results[0].result.clone() else {
        panic!("{published:?}")
    };
    let ticket = receipt.ticket.expect("a ticket in place of an offset");
    let request =
        |partition, ticket| v1::TicketRequest { topic: "t".into(), namespace: String::new(), partition, ticket };
    let waits = frontend.client.describe_ticket(request(0, ticket)).await.expect("it is there").into_inner();
    assert_eq!((waits.state(), waits.deliver_at_ms), (TicketState::Waiting, deliver_at_ms));
    for _ in 0..2 {
        let ended = frontend.client.cancel_ticket(request(0, ticket)).await.expect("it is there").into_inner();
        assert_eq!((ended.state(), ended.offset), (TicketState::Cancelled, None));
    }
    assert_eq!(rejection(frontend.client.describe_ticket(request(0, ticket + 1)).await).0, ErrorCode::NotFound);
    assert_eq!(rejection(frontend.client.cancel_ticket(request(7, ticket)).await).0, ErrorCode::UnknownPartition);
    frontend.node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn delayed_events_are_listed_in_pages_and_only_replacing_needs_deduplication() {
    let mut frontend = open().await;
    let deliver_at_ms = frontend.node.host.wall().0 + HOUR_MS as i64;
    let event = |id: &str| Event { id: id.into(), key: "k".into(), deliver_at_ms, ..Event::default() };
    let publish = async |events| {
        let request =
            v1::PublishRequest { topic: "t".into(), ack: Ack::Committed.into(), events, ..Default::default() };
        frontend.sessions.publish(Caller::anonymous(), request, None).await.expect("it is answered").results
    };
    publish(vec![event("a"), event("b"), event("c")]).await;
    let headers = [("weft-replace".to_owned(), String::new())].into();
    let rejected = publish(vec![Event { headers, ..event("a") }]).await.remove(0).result;
    assert!(matches!(&rejected, Some(publish_result::Result::Error(it)) if it.message.contains("--dedup-window")));

    let mut request = v1::ListDelayedEventsRequest { topic: "t".into(), page_size: 2, ..Default::default() };
    for (ids, is_last) in [(&["a", "b"][..], false), (&["c"], true)] {
        let page = frontend.client.list_delayed_events(request.clone()).await.expect("a page").into_inner();
        assert_eq!(Vec::from_iter(page.events.iter().map(|event| &event.id)), ids);
        assert_eq!((page.events[0].deliver_at_ms, page.next_page_token.is_empty()), (deliver_at_ms, is_last));
        request.page_token = page.next_page_token;
    }
    request.page_token = "7".into();
    assert_eq!(rejection(frontend.client.list_delayed_events(request).await).0, ErrorCode::InvalidArgument);

    let cancel = v1::CancelDelayedEventRequest { topic: "t".into(), id: "a".into(), ..Default::default() };
    for was_waiting in [true, false] {
        let response = frontend.client.cancel_delayed_event(cancel.clone()).await.expect("the topic exists");
        assert_eq!(response.into_inner().cancelled, was_waiting);
    }
    frontend.node.stop().await;
}
