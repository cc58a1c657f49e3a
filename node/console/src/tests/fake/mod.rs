//! A fake cluster that is either empty or has an example of everything.

pub(crate) mod incident;
mod kafka;
mod pending;
mod records;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use bytes::Bytes;
use futures::FutureExt;
use futures::future::BoxFuture;
use http::{Request, Response};
use http_body_util::{BodyExt, Full};
use parking_lot::Mutex;
use weft_proto::v1::{self, Error, ErrorCode, Event};

use crate::{
    Action, Backend, BackendFuture, BrowseRequest, BrowseStart, CallSummary, DelayedEvents, EventPredicate, GroupSeek,
    JsonBody, MethodInfo, Sample, ScanRequest, ScanResult, StoredEvent, TapStream, TopicTotals, Viewer,
};

use records::{described, event, flow, group, member, parked_event, schedule, service, topic};

/// The fake's fixed clock: Sunday, 20 December 2026.
const NOW_MS: i64 = 1_797_750_000_000;
/// Untrusted text, such as event data, that pages must escape.
pub(crate) const HOSTILE: &str = "<script>alert('x')</script>";
/// The only valid token. It belongs to alice.
pub(crate) const TOKEN: &str = "weft_1_2";

/// The fake [`Backend`].
#[derive(Default)]
pub(crate) struct FakeBackend {
    /// Whether the cluster is new and unused.
    pub(crate) is_empty: bool,
    /// Whether the owners of all partitions fail to respond.
    pub(crate) owners_are_silent: AtomicBool,
    /// The size that a scan counts for each event.
    pub(crate) event_bytes: usize,
    /// The current viewer.
    pub(crate) visitor: Viewer,
    /// The changes that were made, each as text.
    pub(crate) changes: Mutex<Vec<String>>,
    /// The event that was published last. Its position is partition 2, offset 1201.
    pub(crate) published: Mutex<Option<Event>>,
    /// Number of browse requests.
    pub(crate) browsed: Mutex<usize>,
    /// Whether the group billing is paused.
    pub(crate) paused: AtomicBool,
    /// Whether an event of the group billing keeps failing.
    pub(crate) has_failing_event: bool,
    /// Whether the viewer may take no action, and see no Kafka groups.
    pub(crate) is_restricted: AtomicBool,
    /// The last result of `random_id`.
    pub(crate) last_id: AtomicU64,
    /// Each open tap holds a clone.
    pub(crate) taps: Arc<()>,
}

fn ready<'a, T: Send + 'a>(value: T) -> BackendFuture<'a, T> {
    async { Ok(value) }.boxed()
}

fn missing<'a, T: Send + 'a>(code: ErrorCode, subject: &str) -> BackendFuture<'a, T> {
    let error = Error { code: code.into(), message: format!("there is no {subject}"), ..Error::default() };
    async { Err(error) }.boxed()
}

fn unauthenticated(why: &str) -> Error {
    Error { code: ErrorCode::Unauthenticated.into(), message: why.into(), ..Error::default() }
}

impl FakeBackend {
    /// Creates a cluster that is unused if `is_empty` is set.
    pub(crate) fn new(is_empty: bool) -> FakeBackend {
        FakeBackend { is_empty, ..FakeBackend::default() }
    }

    fn some<T>(&self, all: Vec<T>) -> Vec<T> {
        if self.is_empty { Vec::new() } else { all }
    }

    fn last(&self) -> Vec<StoredEvent> {
        let published = self.published.lock().clone();
        let position = StoredEvent { partition: 2, offset: 1_201, stored_ms: NOW_MS, ..StoredEvent::default() };
        published.map(|event| StoredEvent { event, ..position }).into_iter().collect()
    }

    fn changed<T: Send + 'static>(&self, change: String, response: T) -> BackendFuture<'_, T> {
        self.changes.lock().push(change);
        ready(response)
    }
}

#[allow(clippy::disallowed_methods, reason = "no node runs here")]
impl Backend for FakeBackend {
    fn viewer(&self) -> Viewer {
        self.visitor.clone()
    }

    fn authenticate(&self, token: &str, _: SocketAddr) -> Result<Arc<dyn Backend>, Error> {
        if token != TOKEN {
            return Err(unauthenticated("the token is not known"));
        }
        Ok(Arc::new(FakeBackend { visitor: Viewer::SignedIn("alice".into()), ..FakeBackend::new(self.is_empty) }))
    }

    fn authorize(&self) -> Result<(), Error> {
        if self.visitor == Viewer::Anonymous { Err(unauthenticated("the caller is not authenticated")) } else { Ok(()) }
    }

    fn spawn(&self, work: BoxFuture<'static, ()>) {
        tokio::spawn(work);
    }

    fn random_id(&self) -> u64 {
        self.last_id.fetch_add(1, Ordering::Relaxed)
    }

    fn has_majority(&self) -> bool {
        !self.owners_are_silent.load(Ordering::Relaxed)
    }

    fn namespaces(&self) -> Vec<String> {
        vec!["default".into(), "eu".into()]
    }

    fn may(&self, _: &str, _: Action<'_>) -> bool {
        !self.is_restricted.load(Ordering::Relaxed)
    }

    fn dead_letter_source(&self, _: &str, topic: &str, _: &str) -> Option<String> {
        topic.strip_suffix(".billing.parked").map(str::to_owned)
    }

    fn offsets_at<'a>(&'a self, topic: &'a v1::Topic, _: i64) -> BoxFuture<'a, BTreeMap<u32, u64>> {
        async { (0..topic.partitions).map(|partition| (partition, 1_199)).collect() }.boxed()
    }

    fn now_ms(&self) -> i64 {
        NOW_MS
    }

    fn status(&self) -> Result<v1::ClusterStatus, Error> {
        Ok(v1::ClusterStatus {
            node: "weft-1".into(),
            members_alive: 2,
            members_total: 3,
            registry_leader: "weft-2".into(),
            shards_total: 64,
            shards_owned: 64,
            topics: 2,
            healthy: self.is_empty,
            mirrors: self.some(vec![v1::MirrorStatus { name: "default".into(), lag_ms: 95_000, ..Default::default() }]),
            problems: self.some(vec!["the disk of weft-3 is full: it accepts no events until space is freed".into()]),
            ..v1::ClusterStatus::default()
        })
    }

    fn members(&self) -> Vec<v1::Member> {
        use v1::MemberState::{Alive, Down};
        vec![member(1, Alive), member(2, Alive), member(3, Down)]
    }

    fn free_bytes(&self) -> BoxFuture<'_, BTreeMap<u64, u64>> {
        async { BTreeMap::from([(1, 52_000_000_000), (2, 7 << 30)]) }.boxed()
    }

    fn decisions<'a>(&'a self, _: &'a str, about: &'a str) -> BackendFuture<'a, v1::ListDecisionsResponse> {
        if about == "nothing" {
            return missing(ErrorCode::NotFound, "such subject");
        }
        let decision = |ago_ms, text: &str, shards: &[u32], epoch| v1::Decision {
            at_ms: NOW_MS - ago_ms,
            node: "weft-2".into(),
            text: text.into(),
            shards: shards.to_vec(),
            epoch,
            ..v1::Decision::default()
        };
        ready(v1::ListDecisionsResponse {
            now: vec![format!("{about} is owned by weft-2 since epoch 8")],
            decisions: self.some(vec![
                decision(90_300, "declares weft-3 dead: it did not respond to pings", &[], 0),
                decision(
                    90_200,
                    "stands for election: it is next in line among the remaining replicas (2 of 3)",
                    &[3, 9, 12],
                    0,
                ),
                decision(90_000, "becomes the owner: the previous owner weft-3 did not respond", &[3], 8),
            ]),
            silent: self.some(vec!["weft-3".into()]),
        })
    }

    fn metrics(&self) -> String {
        let links = "weft_link_verdict{peer=\"weft-2\"} 0\nweft_link_rtt_seconds{peer=\"weft-2\"} 0.00042\n\
                     weft_link_verdict{peer=\"weft-3\"} 2\nweft_link_rtt_seconds{peer=\"weft-3\"} 0.0011\n\
                     weft_link_sent_bytes_total{peer=\"weft-2\"} 734003\n";
        let calls = "weft_calls_made_total{namespace=\"default\",service=\"shop.Cart\"} 1234\n\
                     weft_calls_head_seconds_bucket{le=\"0.001\"} 700\nweft_calls_head_seconds_bucket{le=\"0.01\"} 1200\n\
                     weft_calls_head_seconds_bucket{le=\"+Inf\"} 1234\nweft_calls_failures_total{code=\"NO_INSTANCE\"} 3\n";
        let times = "weft_calls_seconds_bucket{le=\"0.001\",namespace=\"default\",service=\"shop.Cart\",code=\"OK\"} 600\n\
                     weft_calls_seconds_bucket{le=\"0.01\",namespace=\"default\",service=\"shop.Cart\",code=\"OK\"} 1200\n\
                     weft_calls_seconds_count{namespace=\"default\",service=\"shop.Cart\",code=\"UNAVAILABLE\"} 34\n";
        let all = if self.is_empty { String::new() } else { links.to_owned() + calls + times };
        all + "weft_storage_free_bytes 52000000000\n# EOF\n"
    }

    fn sample(&self) -> BoxFuture<'_, Option<Sample>> {
        async { Some(incident::sample(0)) }.boxed()
    }

    fn topics<'a>(&'a self, namespace: &'a str) -> BackendFuture<'a, Vec<v1::Topic>> {
        if namespace.contains(' ') {
            return missing(ErrorCode::InvalidArgument, "namespace with a space");
        }
        ready(self.some(vec![topic(1, "orders"), topic(2, "payments")]))
    }

    fn totals<'a>(&'a self, topics: &'a [v1::Topic]) -> BoxFuture<'a, BTreeMap<u32, TopicTotals>> {
        let totals = TopicTotals { stored: 4_902, events: 4_902, bytes: 3 << 20 };
        async move { topics.iter().map(|topic| (topic.id, totals)).collect() }.boxed()
    }

    fn topic<'a>(&'a self, _: &'a str, name: &'a str) -> BackendFuture<'a, v1::TopicDescription> {
        if !["orders", "payments", "orders.billing.parked"].contains(&name) {
            return missing(ErrorCode::UnknownTopic, &format!("topic default/{name}"));
        }
        let responds = !self.owners_are_silent.load(Ordering::Relaxed);
        let partition = |partition: u32| v1::PartitionDescription {
            partition,
            shard: partition * 9,
            owner: if partition == 3 { String::new() } else { format!("weft-{}", partition + 1) },
            epoch: 6,
            replicas: vec!["weft-1".into(), "weft-2".into(), "weft-3".into()],
            start_offset: responds.then_some(0),
            end_offset: responds.then_some(if self.is_empty { 0 } else { 1_200 + u64::from(partition) * 17 }),
            bytes: responds.then_some(u64::from(partition) << 18),
            ..v1::PartitionDescription::default()
        };
        let observer = v1::Observer { name: "dashboard".into(), seen_ms: NOW_MS - 90_000, ..v1::Observer::default() };
        let mut groups = vec![
            described(name, "billing", ""),
            described(name, "audit", "shop.Audit/Handle"),
            described(name, "search", ""),
        ];
        let settings = groups[0].group.as_mut().and_then(|group| group.settings.as_mut());
        settings.expect("it has settings").paused = Some(self.paused.load(Ordering::Relaxed));
        groups[0].failing = self.has_failing_event.then_some(pending::FAILING);
        groups.iter_mut().for_each(|group| group.cursors.retain(|_| responds));
        ready(v1::TopicDescription {
            topic: Some(topic(1, name)),
            partitions: (0..4).map(partition).collect(),
            groups: self.some(if name == "orders" { groups } else { Vec::new() }),
            observers: self.some(vec![observer]),
        })
    }

    fn browse<'a>(&'a self, browse: BrowseRequest<'a>) -> BackendFuture<'a, Vec<StoredEvent>> {
        *self.browsed.lock() += 1;
        if browse.topic == "payments" {
            return missing(ErrorCode::PermissionDenied, "role that allows it");
        }
        let found = match browse.from {
            _ if self.owners_are_silent.load(Ordering::Relaxed) => Vec::new(),
            _ if browse.topic.ends_with(".parked") => vec![parked_event(1), parked_event(2)],
            BrowseStart::Offsets(offsets) if offsets.get(&2) == Some(&1_201) && self.published.lock().is_some() => {
                self.last()
            }
            BrowseStart::Offsets(offsets) => {
                offsets.into_iter().map(|(partition, offset)| event(partition, offset)).collect()
            }
            BrowseStart::Last(_) => (1_190..1_200).map(|offset| event(1, offset)).chain(self.last()).collect(),
        };
        ready(self.some(found))
    }

    fn scan<'a>(&'a self, scan: ScanRequest<'a>) -> BackendFuture<'a, ScanResult> {
        if scan.topic == "payments" {
            return missing(ErrorCode::PermissionDenied, "role that allows it");
        }
        let limit = 8 << 20;
        let mut matches: Vec<StoredEvent> = scan.offsets.map(|offset| event(scan.partition, offset)).collect();
        let bytes = matches.len() * self.event_bytes;
        let oldest_ms = matches.first().map(|stored| stored.stored_ms);
        matches.retain(|stored| (scan.predicate)(&stored.event));
        ready(ScanResult { matches, oldest_ms, bytes: bytes.min(limit), is_complete: bytes <= limit })
    }

    fn convert(&self, _: &str, _: &str, event: Event, accept: &str) -> Event {
        match accept {
            "application/xml" => Event { data: "<data>tea</data>".into(), datacontenttype: accept.into(), ..event },
            _ => event,
        }
    }

    fn publish<'a>(&'a self, _: &'a str, topic: &'a str, event: Event) -> BackendFuture<'a, v1::Receipt> {
        match topic {
            "orders" => {}
            "payments" => return missing(ErrorCode::PermissionDenied, "role that allows it"),
            _ => return missing(ErrorCode::UnknownTopic, &format!("topic default/{topic}")),
        }
        let receipt = v1::Receipt { partition: 2, offset: Some(1_201), ..v1::Receipt::default() };
        *self.published.lock() = Some(event.clone());
        self.changed(format!("publish {topic} {}", String::from_utf8_lossy(&event.data)), receipt)
    }

    fn groups<'a>(&'a self, _: &'a str) -> BackendFuture<'a, Vec<v1::Group>> {
        let groups = [("billing", ""), ("audit", "shop.Audit/Handle"), ("search", "")];
        ready(self.some(groups.map(|(name, handler)| group("orders", name, handler)).into()))
    }

    fn kafka_groups<'a>(&'a self, _: &'a str) -> BackendFuture<'a, Vec<v1::KafkaGroupSummary>> {
        ready(self.some(vec![kafka::summary()]))
    }

    fn kafka_transactions<'a>(&'a self, _: &'a str) -> BackendFuture<'a, Vec<v1::KafkaTransaction>> {
        ready(self.some(vec![kafka::transaction()]))
    }

    fn kafka_group<'a>(&'a self, _: &'a str, name: &'a str) -> BackendFuture<'a, v1::KafkaGroup> {
        if name == HOSTILE { ready(kafka::group()) } else { missing(ErrorCode::UnknownGroup, "such Kafka group") }
    }

    fn may_see_namespace(&self, _: &str) -> bool {
        true
    }

    fn may_see_kafka_group(&self, _: &str, _: &[String]) -> bool {
        !self.is_restricted.load(Ordering::Relaxed)
    }

    fn seek_kafka_group<'a>(&'a self, seek: GroupSeek<'a>) -> BackendFuture<'a, ()> {
        self.changed(format!("seek Kafka {} {:?}", seek.topic, seek.offsets), ())
    }

    fn delete_kafka_group<'a>(&'a self, _: &'a str, group: &'a str) -> BackendFuture<'a, ()> {
        self.changed(format!("delete Kafka {group}"), ())
    }

    fn group<'a>(&'a self, _: &'a str, topic: &'a str, name: &'a str) -> BackendFuture<'a, v1::GroupDescription> {
        match (topic, name) {
            ("orders", "billing") if self.is_empty => {
                let cursors = (0..4).map(|partition| v1::GroupCursor { partition, ..Default::default() }).collect();
                ready(v1::GroupDescription { name: name.into(), cursors, ..v1::GroupDescription::default() })
            }
            ("orders", "billing") => ready(described(topic, name, "")),
            ("_weft.queue.grpc.shop.Cart", "weft") => {
                let cursors = vec![v1::GroupCursor { lag: 731, in_flight: 12, ..Default::default() }];
                ready(v1::GroupDescription { name: name.into(), cursors, ..v1::GroupDescription::default() })
            }
            ("orders", "audit") => ready(described(topic, name, "shop.Audit/Handle")),
            _ => missing(ErrorCode::UnknownGroup, &format!("group {name}")),
        }
    }

    fn flow(&self, which: v1::DescribeFlowRequest) -> BackendFuture<'_, Vec<v1::GroupFlow>> {
        let mut flows = if which.topic == "orders" { vec![flow("billing"), flow("audit")] } else { Vec::new() };
        flows.retain(|flow| which.group.is_empty() || flow.group == which.group);
        if !which.group.is_empty() && flows.is_empty() {
            return missing(ErrorCode::UnknownGroup, &format!("group {}", which.group));
        }
        // A target of at least 100 ms needs four consumers, one more than the group has.
        flows.iter_mut().for_each(|flow| flow.consumers_needed = (which.response_ms >= 100).then_some(4));
        ready(if self.is_empty {
            vec![v1::GroupFlow { group: which.group, ..v1::GroupFlow::default() }]
        } else {
            flows
        })
    }

    fn configure_group(&self, change: v1::ConfigureGroupRequest) -> BackendFuture<'_, ()> {
        let paused = change.settings.unwrap_or_default().paused();
        self.paused.store(paused, Ordering::Relaxed);
        self.changed(format!("{} paused={paused}", change.group), ())
    }

    fn seek_group<'a>(&'a self, seek: GroupSeek<'a>) -> BackendFuture<'a, ()> {
        self.changed(format!("seek {} {:?}", seek.group, seek.offsets), ())
    }

    fn pending_events(
        &self,
        request: v1::ListPendingEventsRequest,
    ) -> BackendFuture<'_, v1::ListPendingEventsResponse> {
        let events = self.some(pending::events(request.failed_only));
        ready(v1::ListPendingEventsResponse { events, ..Default::default() })
    }

    fn delayed_events<'a>(
        &'a self,
        request: v1::ListDelayedEventsRequest,
        wanted: EventPredicate<'a>,
    ) -> BackendFuture<'a, DelayedEvents> {
        ready(pending::delayed(&request.page_token, wanted))
    }

    fn waiting_call<'a>(&'a self, _: &'a str, _: &'a str, _: Bytes) -> BackendFuture<'a, Option<CallSummary>> {
        ready(Some(pending::call()))
    }

    fn settle(&self, settle: v1::SettleEventsRequest) -> BackendFuture<'_, u64> {
        let ranges: Vec<String> = settle.ranges.iter().map(|it| format!("{}/{}", it.partition, it.first)).collect();
        let action = settle.settlement().as_str_name().trim_start_matches("SETTLEMENT_").to_lowercase();
        self.changed(format!("{action} {} {} {}", settle.topic, settle.group, ranges.join(" ")), ranges.len() as u64)
    }

    fn services<'a>(&'a self, _: &'a str) -> BackendFuture<'a, Vec<v1::Service>> {
        ready(self.some(vec![service("shop.Cart", 1), service("shop.Audit", 2), service("thrift:Stock", 0)]))
    }

    fn service<'a>(&'a self, _: &'a str, name: &'a str) -> BackendFuture<'a, v1::ServiceDescription> {
        if !["shop.Cart", "shop.Audit"].contains(&name) {
            return missing(ErrorCode::UnknownService, &format!("service default/{name}"));
        }
        let instance = |id: u64| v1::Instance {
            id,
            address: format!("10.0.1.{id}:50051"),
            weight: 100,
            zone: "eu-1".into(),
            home: "weft-1".into(),
            healthy: id == 1,
            reason: if id == 1 { String::new() } else { "connection refused".into() },
            registered_ms: NOW_MS - 5_000_000,
            ..v1::Instance::default()
        };
        let instances = self.some(vec![instance(1), instance(2)]);
        ready(v1::ServiceDescription { service: Some(service(name, 1)), instances, ..Default::default() })
    }

    fn traffic(&self, _: v1::GetTrafficRequest) -> BackendFuture<'_, v1::TrafficReport> {
        ready(if self.is_empty { v1::TrafficReport::default() } else { incident::traffic() })
    }

    fn slots(&self, _: &str, service: &str) -> Option<v1::DescribeSlotsResponse> {
        (service == "shop.Audit").then(incident::slots)
    }

    fn methods<'a>(&'a self, _: &'a str, grpc_service: &'a str) -> BackendFuture<'a, Vec<MethodInfo>> {
        if grpc_service != "shop.Cart" {
            return missing(ErrorCode::FailedPrecondition, "gRPC reflection");
        }
        let method = |name: &str, is_server_streaming: bool| MethodInfo {
            name: name.into(),
            input: "shop.CartRequest".into(),
            output: "shop.Cart".into(),
            is_server_streaming,
            example: r#"{"id":"","items":[{"name":"","count":0}]}"#.into(),
            ..MethodInfo::default()
        };
        ready(vec![method("Get", false), method("Watch", true)])
    }

    fn call<'a>(&'a self, _: &'a str, _: &'a str, request: Request<Full<Bytes>>) -> BoxFuture<'a, Response<JsonBody>> {
        async move {
            let uri = request.uri().to_string();
            let sent = request.into_body().collect().await.map(|body| body.to_bytes()).unwrap_or_default();
            let sent = String::from_utf8_lossy(&sent).into_owned();
            self.changes.lock().push(format!("{uri} {sent}"));
            let (status, kind, body) = if sent.contains("none") {
                let problem = format!(r#"{{"code":"NOT_FOUND","detail":"no cart {HOSTILE}"}}"#);
                (404, "application/problem+json", problem)
            } else if uri.contains("/Watch") {
                let events = ["data: {\"count\":1}", "data: {\"count\":2}", "event: end\ndata: {}", ""];
                (200, "text/event-stream", events.join("\n\n"))
            } else {
                (200, "application/json", format!(r#"{{"id":"c7","note":"{HOSTILE}"}}"#))
            };
            let body: JsonBody = Full::new(Bytes::from(body)).map_err(|never| match never {}).boxed_unsync();
            Response::builder().status(status).header("content-type", kind).body(body).expect("a response")
        }
        .boxed()
    }

    fn check_tap<'a>(&'a self, _: &'a str, _: &'a str) -> BackendFuture<'a, ()> {
        if self.is_restricted.load(Ordering::Relaxed) {
            missing(ErrorCode::PermissionDenied, "role that allows tap")
        } else {
            ready(())
        }
    }

    fn tap(&self, _: v1::TapServiceRequest) -> BackendFuture<'_, TapStream> {
        ready(incident::tap(self.taps.clone()))
    }

    fn schedules<'a>(&'a self, _: &'a str) -> BackendFuture<'a, Vec<v1::Schedule>> {
        ready(self.some(vec![schedule()]))
    }

    fn schedule(&self, which: v1::ScheduleRequest) -> BackendFuture<'_, v1::ScheduleDescription> {
        if which.name != "wake" {
            return missing(ErrorCode::NotFound, &format!("schedule named {:?}", which.name));
        }
        let next_ms = Some(NOW_MS + 7_300_000);
        let ticks = Some(41);
        let last_ms = NOW_MS - 79_000_000;
        ready(v1::ScheduleDescription { schedule: Some(schedule()), partition: 1, next_ms, ticks, last_ms })
    }

    fn pause_schedule(&self, pause: v1::PauseScheduleRequest) -> BackendFuture<'_, ()> {
        self.changed(format!("schedule {} paused={}", pause.name, pause.paused), ())
    }

    fn fire_schedule(&self, which: v1::ScheduleRequest) -> BackendFuture<'_, v1::Receipt> {
        let receipt = v1::Receipt { partition: 1, offset: Some(1_217), ..v1::Receipt::default() };
        self.changed(format!("fire {}", which.name), receipt)
    }

    fn handlers<'a>(&'a self, _: &'a str) -> BackendFuture<'a, Vec<v1::Handler>> {
        let handler = |group: &str, state: v1::HandlerState, problem: &str| v1::Handler {
            topic: "orders".into(),
            group: group.into(),
            service: "shop.Audit".into(),
            method: "Handle".into(),
            state: state.into(),
            problem: problem.into(),
            since_ms: NOW_MS - 42_000,
            ..v1::Handler::default()
        };
        let waiting = handler("copies", v1::HandlerState::Waiting, "no instance of shop.Audit can be called");
        ready(self.some(vec![handler("audit", v1::HandlerState::Ready, ""), waiting]))
    }
}
