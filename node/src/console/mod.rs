//! The backend of the web console. The pages are in `weft-console`.

mod access;
mod browse;
mod delayed;
mod methods;
mod sample;
mod scan;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::body::Body;
use bytes::Bytes;
use futures::future::try_join_all;
use http::{Request, Response, StatusCode};
use http_body_util::{BodyExt, Full};
use tower::ServiceExt;
use weft_api::error;
use weft_api::reflection::{DescriptorCache, GrpcChannel};
use weft_auth::{AuditLog, Authenticator};
use weft_broker::forward::Forwarder;
use weft_broker::sessions::SessionManager;
use weft_broker::sessions::polled::QualifiedName;
use weft_cluster_base::caller::{Caller, Credential};
use weft_cluster_base::history;
use weft_cluster_base::ids::{Millis, PartitionId, TopicId};
use weft_cluster_registry::access::{MetadataScope, Resource, may_see_namespace};
use weft_cluster_registry::registry::names::{ALL_NAMESPACES, namespace_or_default};
use weft_cluster_routing::ownership;
use weft_console::{
    Action, Backend, BackendFuture, BrowseRequest, CallSummary, DelayedEvents, EventPredicate, GroupSeek, JsonBody,
    MethodInfo, SAMPLE_INTERVAL, Sample, ScanRequest, ScanResult, StoredEvent, TapStream, TopicTotals, Viewer,
};
use weft_control::metadata::cluster::ClusterAdmin;
use weft_control::metadata::handlers::HandlerAdmin;
use weft_control::metadata::kafka_groups::{KafkaGroupAdmin, KafkaGroupId};
use weft_control::metadata::schedules::ScheduleAdmin;
use weft_control::metadata::services::ServiceAdmin;
use weft_control::metadata::topics::TopicAdmin;
use weft_control::metadata::traffic::TrafficAdmin;
use weft_durable::DurableCalls;
use weft_formats::convert::Accept;
use weft_host::{BoxFuture, Host, Tasks};
use weft_proto::v1::{self, Error, ErrorCode, Event, Settlement, publish_result};
use weft_replicas::ReplicaManager;
use weft_telemetry::MetricsRegistry;

use access::{group_object, object};

/// How long a page waits for the list of Kafka groups. Pages about other things must load while a coordinator is down.
const KAFKA_GROUPS_TIMEOUT: Duration = Duration::from_secs(2);
/// How long partition leaders may take to find the offset of a time.
const OFFSETS_TIMEOUT: Duration = Duration::from_secs(5);

/// The components that the console reads and changes. Cheap to clone.
#[derive(Clone)]
pub(crate) struct ConsoleBackend {
    /// The viewer, who is anonymous until they sign in.
    pub(crate) caller: Caller,
    pub(crate) access: Authenticator,
    pub(crate) audit: AuditLog,
    pub(crate) host: Arc<dyn Host>,
    /// The client workers, so that many viewers cannot delay Raft or links.
    pub(crate) tasks: Tasks,
    pub(crate) metrics: MetricsRegistry,
    /// Reports the free disk space of all nodes.
    pub(crate) replicas: ReplicaManager,
    pub(crate) sessions: SessionManager,
    pub(crate) forward: Forwarder,
    pub(crate) durable: DurableCalls,
    pub(crate) cluster: ClusterAdmin,
    pub(crate) traffic: TrafficAdmin,
    pub(crate) topics: TopicAdmin,
    pub(crate) kafka_groups: KafkaGroupAdmin,
    pub(crate) services: ServiceAdmin,
    pub(crate) schedules: ScheduleAdmin,
    pub(crate) handlers: HandlerAdmin,
    /// Cached service descriptors, and the channel for reflection.
    pub(crate) descriptors: DescriptorCache,
    pub(crate) grpc: GrpcChannel,
    /// Calls services with JSON, as other clients do: `POST /v1/call/{service}/{method}`.
    pub(crate) json: Router,
}

impl Backend for ConsoleBackend {
    fn viewer(&self) -> Viewer {
        match (self.access.is_enforced(), &self.caller.credential) {
            (false, _) => Viewer::Unrestricted,
            (true, Credential::None) => Viewer::Anonymous,
            (true, _) => Viewer::SignedIn(self.caller.principal.clone()),
        }
    }

    fn authenticate(&self, token: &str, from: SocketAddr) -> Result<Arc<dyn Backend>, Error> {
        let caller = self.access.caller(Some(token), None, from)?;
        Ok(Arc::new(ConsoleBackend { caller, ..self.clone() }))
    }

    fn authorize(&self) -> Result<(), Error> {
        self.access.check_scope(&self.caller, MetadataScope::OwnNamespaces)
    }

    fn may_see_namespace(&self, namespace: &str) -> bool {
        may_see_namespace(&self.cluster.current_view(), &self.caller, namespace)
    }

    fn namespaces(&self) -> Vec<String> {
        self.visible_namespaces()
    }

    fn may(&self, namespace: &str, action: Action<'_>) -> bool {
        self.permits(namespace, action)
    }

    fn spawn(&self, work: BoxFuture<'static, ()>) {
        self.tasks.spawn("console page", AuditLog::muted(work));
    }

    fn random_id(&self) -> u64 {
        self.host.random_id()
    }

    fn has_majority(&self) -> bool {
        self.cluster.current_view().settled()
    }

    fn now_ms(&self) -> i64 {
        self.host.wall().0
    }

    fn status(&self) -> Result<v1::ClusterStatus, Error> {
        self.cluster.status(&self.caller)
    }

    fn members(&self) -> Vec<v1::Member> {
        self.cluster.current_members()
    }

    fn free_bytes(&self) -> BoxFuture<'_, BTreeMap<u64, u64>> {
        Box::pin(async {
            self.replicas.free_bytes_of_all().await.into_iter().map(|(node, free)| (node.0, free)).collect()
        })
    }

    fn decisions<'a>(&'a self, namespace: &'a str, about: &'a str) -> BackendFuture<'a, v1::ListDecisionsResponse> {
        let about = about.to_owned();
        let namespace = namespace.to_owned();
        let request = v1::ListDecisionsRequest { about, namespace, since_ms: 0 };
        Box::pin(async move { self.cluster.explain(&self.caller, &request).await })
    }

    fn metrics(&self) -> String {
        self.metrics.encode()
    }

    fn sample(&self) -> BoxFuture<'_, Option<Sample>> {
        Box::pin(async {
            let view = self.cluster.view().ok()?;
            let request = v1::GetTrafficRequest {
                namespace: ALL_NAMESPACES.to_owned(),
                window_ms: SAMPLE_INTERVAL.as_millis() as u32,
                ..v1::GetTrafficRequest::default()
            };
            let calls = async {
                // A cluster without services need not send any requests.
                match view.registry.services_all().next() {
                    Some(_) => self.traffic.report(&Caller::node(&view.name_of(view.me)), &request).await.ok(),
                    None => Some(v1::TrafficReport::default()),
                }
            };
            let (traffic, sample) = tokio::join!(calls, sample::events(&self.forward, &view));
            Some(Sample { traffic, ..sample })
        })
    }

    fn topics<'a>(&'a self, namespace: &'a str) -> BackendFuture<'a, Vec<v1::Topic>> {
        Box::pin(self.topics.list(&self.caller, namespace))
    }

    fn totals<'a>(&'a self, topics: &'a [v1::Topic]) -> BoxFuture<'a, BTreeMap<u32, TopicTotals>> {
        Box::pin(async {
            let mut totals = BTreeMap::<u32, TopicTotals>::new();
            let mut responses = BTreeMap::<u32, u32>::new();
            for stat in self.topics.totals(&self.caller, topics).await {
                let of_topic = totals.entry(stat.topic).or_default();
                of_topic.stored += stat.end_offset;
                of_topic.events += history::count(stat.start_offset..stat.end_offset, &stat.gaps);
                of_topic.bytes += stat.bytes;
                *responses.entry(stat.topic).or_default() += 1;
            }
            // A sum over some of a topic's partitions would understate its size.
            for topic in topics.iter().filter(|topic| responses.get(&topic.id) != Some(&topic.partitions)) {
                totals.remove(&topic.id);
            }
            totals
        })
    }

    fn topic<'a>(&'a self, namespace: &'a str, topic: &'a str) -> BackendFuture<'a, v1::TopicDescription> {
        let request = v1::DescribeTopicRequest { name: topic.to_owned(), namespace: namespace.to_owned() };
        Box::pin(async {
            let mut described = self.topics.describe(&self.caller, request).await?;
            let view = self.cluster.current_view();
            let lists = sample::dead_letter_lists(&view.registry);
            let id = described.topic.as_ref().map_or(0, |topic| topic.id);
            described.groups.retain(|group| !lists.contains_key(&(id, &*group.name)));
            // The console's own observers have no address.
            described.observers.retain(|it| it.subscriber.as_ref().is_none_or(|it| !it.address.is_empty()));
            Ok(described)
        })
    }

    fn offsets_at<'a>(&'a self, topic: &'a v1::Topic, time_ms: i64) -> BoxFuture<'a, BTreeMap<u32, u64>> {
        let partitions: Vec<_> =
            (0..topic.partitions).map(|index| PartitionId { topic: TopicId(topic.id), index }).collect();
        Box::pin(async move {
            let stats = self.forward.stats(&self.caller, &partitions, Some(Millis(time_ms)), OFFSETS_TIMEOUT).await;
            stats.iter().map(|stat| (stat.partition, stat.since_offset)).collect()
        })
    }

    fn browse<'a>(&'a self, browse: BrowseRequest<'a>) -> BackendFuture<'a, Vec<StoredEvent>> {
        Box::pin(async {
            let (opener, caller) = self.reader(browse.namespace, browse.topic)?;
            browse::browse(opener, caller, browse).await
        })
    }

    fn scan<'a>(&'a self, scan: ScanRequest<'a>) -> BackendFuture<'a, ScanResult> {
        Box::pin(async {
            let (opener, caller) = self.reader(scan.namespace, scan.topic)?;
            scan::scan(opener, caller, scan).await
        })
    }

    fn convert(&self, namespace: &str, topic: &str, event: Event, accept: &str) -> Event {
        let topic = QualifiedName { namespace: namespace_or_default(namespace).to_owned(), name: topic.to_owned() };
        self.sessions.converted(&topic, event, Accept::parse(accept).ok().as_ref())
    }

    fn publish<'a>(&'a self, namespace: &'a str, topic: &'a str, event: Event) -> BackendFuture<'a, v1::Receipt> {
        let request = v1::PublishRequest {
            topic: topic.to_owned(),
            namespace: namespace.to_owned(),
            events: vec![event],
            ..v1::PublishRequest::default()
        };
        self.audited("publish", Resource::Topic(namespace, topic).to_string(), async {
            let published = self.sessions.publish(self.caller.clone(), request, None).await?;
            match published.results.into_iter().next().and_then(|result| result.result) {
                Some(publish_result::Result::Receipt(receipt)) => Ok(receipt),
                Some(publish_result::Result::Error(error)) => Err(error),
                None => Err(error(ErrorCode::Internal, "the publish has no outcome")),
            }
        })
    }

    fn groups<'a>(&'a self, namespace: &'a str) -> BackendFuture<'a, Vec<v1::Group>> {
        let request =
            v1::ListGroupsRequest { namespace: namespace.to_owned(), topic: String::new(), ..Default::default() };
        Box::pin(async move {
            let mut groups = self.topics.groups(&self.caller, request).await?;
            let view = self.cluster.current_view();
            let lists = sample::dead_letter_lists(&view.registry);
            let topic_id = |group: &v1::Group| view.registry.topic(namespace, &group.topic).map_or(0, |topic| topic.id);
            groups.retain(|group| !lists.contains_key(&(topic_id(group), &*group.name)));
            Ok(groups)
        })
    }

    fn dead_letter_source(&self, namespace: &str, topic: &str, group: &str) -> Option<String> {
        let view = self.cluster.current_view();
        let id = view.registry.topic(namespace, topic)?.id;
        sample::dead_letter_lists(&view.registry).get(&(id, group)).map(|source| (*source).to_owned())
    }

    fn group<'a>(
        &'a self,
        namespace: &'a str,
        topic: &'a str,
        group: &'a str,
    ) -> BackendFuture<'a, v1::GroupDescription> {
        let topic = topic.to_owned();
        let namespace = namespace.to_owned();
        let group = group.to_owned();
        let request = v1::DescribeGroupRequest { topic, namespace, group };
        Box::pin(async { self.topics.describe_group(&self.caller, request).await })
    }

    fn kafka_groups<'a>(&'a self, namespace: &'a str) -> BackendFuture<'a, Vec<v1::KafkaGroupSummary>> {
        Box::pin(async {
            let listed = tokio::time::timeout(KAFKA_GROUPS_TIMEOUT, self.kafka_groups.list(&self.caller, namespace));
            listed.await.map_err(|_| error(ErrorCode::NoOwner, "the leader of a shard is not responding"))?
        })
    }

    fn kafka_transactions<'a>(&'a self, namespace: &'a str) -> BackendFuture<'a, Vec<v1::KafkaTransaction>> {
        Box::pin(async move {
            let transactions = self.kafka_groups.transactions();
            let listed =
                tokio::time::timeout(KAFKA_GROUPS_TIMEOUT, transactions.list(&self.caller, namespace, false)).await;
            listed.map_err(|_| error(ErrorCode::NoOwner, "the leader of a shard is not responding"))?
        })
    }

    fn kafka_group<'a>(&'a self, namespace: &'a str, group: &'a str) -> BackendFuture<'a, v1::KafkaGroup> {
        Box::pin(async { self.kafka_groups.describe(&self.caller, KafkaGroupId::new(namespace, group)?).await })
    }

    fn may_see_kafka_group(&self, namespace: &str, topics: &[String]) -> bool {
        self.kafka_groups.may_list(&self.caller, namespace, topics)
    }

    fn seek_kafka_group<'a>(&'a self, seek: GroupSeek<'a>) -> BackendFuture<'a, ()> {
        let offsets = seek.offsets.iter().map(|(partition, offset)| v1::KafkaGroupOffset {
            topic: seek.topic.to_owned(),
            partition: *partition,
            offset: i64::try_from(*offset).unwrap_or(i64::MAX),
            ..v1::KafkaGroupOffset::default()
        });
        let offsets = offsets.collect();
        self.audited("reset Kafka group", group_object(seek.namespace, seek.topic, seek.group), async move {
            self.kafka_groups.set_offsets(&self.caller, KafkaGroupId::new(seek.namespace, seek.group)?, offsets).await
        })
    }

    fn delete_kafka_group<'a>(&'a self, namespace: &'a str, group: &'a str) -> BackendFuture<'a, ()> {
        self.audited("delete Kafka group", object("Kafka group", namespace, group), async {
            self.kafka_groups.delete(&self.caller, KafkaGroupId::new(namespace, group)?).await
        })
    }

    fn flow(&self, which: v1::DescribeFlowRequest) -> BackendFuture<'_, Vec<v1::GroupFlow>> {
        Box::pin(async { self.topics.flow(&self.caller, which).await })
    }

    fn configure_group(&self, change: v1::ConfigureGroupRequest) -> BackendFuture<'_, ()> {
        let is_pause = change.settings.as_ref().is_some_and(v1::GroupSettings::paused);
        let action = if is_pause { "pause group" } else { "resume group" };
        let on = group_object(&change.namespace, &change.topic, &change.group);
        self.audited(action, on, async { self.topics.configure_group(&self.caller, change).await.map(drop) })
    }

    fn seek_group<'a>(&'a self, seek: GroupSeek<'a>) -> BackendFuture<'a, ()> {
        let requests = seek.offsets.iter().map(move |(partition, offset)| v1::SeekGroupRequest {
            topic: seek.topic.to_owned(),
            namespace: seek.namespace.to_owned(),
            group: seek.group.to_owned(),
            partition: Some(*partition),
            to: v1::StartAt::Offset.into(),
            offset: *offset,
            time_ms: 0,
        });
        let seeks: Vec<_> = requests.map(|request| self.topics.seek_group(&self.caller, request)).collect();
        let on = group_object(seek.namespace, seek.topic, seek.group);
        self.audited("seek group", on, async { try_join_all(seeks).await.map(drop) })
    }

    fn pending_events(
        &self,
        request: v1::ListPendingEventsRequest,
    ) -> BackendFuture<'_, v1::ListPendingEventsResponse> {
        self.topics.pending_events(&self.caller, request)
    }

    fn delayed_events<'a>(
        &'a self,
        request: v1::ListDelayedEventsRequest,
        predicate: EventPredicate<'a>,
    ) -> BackendFuture<'a, DelayedEvents> {
        Box::pin(self.find_delayed(request, predicate))
    }

    fn waiting_call<'a>(
        &'a self,
        namespace: &'a str,
        service: &'a str,
        data: Bytes,
    ) -> BackendFuture<'a, Option<CallSummary>> {
        self.durable.describe_waiting(&self.caller, namespace, service, data)
    }

    fn settle(&self, settle: v1::SettleEventsRequest) -> BackendFuture<'_, u64> {
        let action = match settle.settlement() {
            Settlement::Skip => "skip events",
            Settlement::Park => "dead-letter events",
            _ => "retry events",
        };
        let on = group_object(&settle.namespace, &settle.topic, &settle.group);
        self.audited(action, on, self.topics.settle(&self.caller, settle))
    }

    fn services<'a>(&'a self, namespace: &'a str) -> BackendFuture<'a, Vec<v1::Service>> {
        Box::pin(self.services.list(&self.caller, namespace))
    }

    fn service<'a>(&'a self, namespace: &'a str, service: &'a str) -> BackendFuture<'a, v1::ServiceDescription> {
        Box::pin(self.services.describe(&self.caller, namespace, service))
    }

    fn traffic(&self, request: v1::GetTrafficRequest) -> BackendFuture<'_, v1::TrafficReport> {
        Box::pin(async move { self.traffic.report(&self.caller, &request).await })
    }

    fn check_tap<'a>(&'a self, namespace: &'a str, service: &'a str) -> BackendFuture<'a, ()> {
        Box::pin(AuditLog::unmuted(async { self.traffic.check_tap(&self.caller, namespace, service) }))
    }

    fn tap(&self, filter: v1::TapServiceRequest) -> BackendFuture<'_, TapStream> {
        Box::pin(AuditLog::unmuted(self.traffic.tap(self.caller.clone(), filter)))
    }

    fn slots(&self, namespace: &str, service: &str) -> Option<v1::DescribeSlotsResponse> {
        let view = self.cluster.current_view();
        ownership::describe(&view.registry, view.registry.service(namespace, service)?)
    }

    fn methods<'a>(&'a self, namespace: &'a str, grpc_service: &'a str) -> BackendFuture<'a, Vec<MethodInfo>> {
        // Reflection runs with the viewer's permissions.
        let caller = self.caller.clone();
        let grpc = GrpcChannel::new(self.grpc.clone().map_request(move |mut request: Request<tonic::body::Body>| {
            request.extensions_mut().insert(caller.clone());
            request
        }));
        Box::pin(methods::methods(self.descriptors.clone(), &self.caller, grpc, namespace, grpc_service))
    }

    fn call<'a>(
        &'a self,
        namespace: &'a str,
        service: &'a str,
        mut request: Request<Full<Bytes>>,
    ) -> BoxFuture<'a, Response<JsonBody>> {
        request.extensions_mut().insert(self.caller.clone());
        let responding = self.json.clone().oneshot(request.map(Body::new));
        Box::pin(AuditLog::unmuted(async move {
            let Ok(response) = responding.await;
            // The mesh audits a denial.
            if !matches!(response.status(), StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN) {
                self.audit.record(&self.caller, "call", || Resource::Service(namespace, service).to_string(), None);
            }
            response.map(|body| -> JsonBody { body.map_err(Into::into).boxed_unsync() })
        }))
    }

    fn schedules<'a>(&'a self, namespace: &'a str) -> BackendFuture<'a, Vec<v1::Schedule>> {
        Box::pin(self.schedules.list(&self.caller, namespace))
    }

    fn schedule(&self, which: v1::ScheduleRequest) -> BackendFuture<'_, v1::ScheduleDescription> {
        Box::pin(async { self.schedules.describe(&self.caller, which).await })
    }

    fn pause_schedule(&self, pause: v1::PauseScheduleRequest) -> BackendFuture<'_, ()> {
        let action = if pause.paused { "pause schedule" } else { "resume schedule" };
        let on = object("schedule", &pause.namespace, &pause.name);
        self.audited(action, on, async { self.schedules.pause(&self.caller, pause).await.map(drop) })
    }

    fn fire_schedule(&self, which: v1::ScheduleRequest) -> BackendFuture<'_, v1::Receipt> {
        let on = object("schedule", &which.namespace, &which.name);
        self.audited("fire schedule", on, self.schedules.fire(self.caller.clone(), which))
    }

    fn handlers<'a>(&'a self, namespace: &'a str) -> BackendFuture<'a, Vec<v1::Handler>> {
        let request =
            v1::ListHandlersRequest { namespace: namespace.to_owned(), topic: String::new(), ..Default::default() };
        Box::pin(self.handlers.list(&self.caller, request))
    }
}
