//! Opens a subscription (validation and group lookup) and runs the loop between the client and the shards.

use std::collections::BTreeMap;
use std::pin::pin;
use std::time::Duration;

use futures::future::{BoxFuture, OptionFuture};
use futures::{FutureExt, Stream, StreamExt};
use tokio::sync::mpsc::{Permit, Receiver, Sender};
use tokio::time::Instant;
use weft_api::{HeartbeatTimer, ProtocolError, checks, records};
use weft_cluster_base::caller::Caller;
use weft_cluster_base::ids::{GroupId, PartitionId, TopicId};
use weft_cluster_events::delivery::{ClientEpochs, Config};
use weft_cluster_events::session::{ConsumerSession, FlowControl, WINDOW_MAX, initial_credit};
use weft_cluster_registry::access::{GroupRequest, GroupUse, Resource, new_group_owner};
use weft_cluster_registry::registry::State;
use weft_cluster_registry::registry::continues_topic;
use weft_proto::internal::v1::{
    CreateGroup, DeliveryHolder, GroupRecord, TopicRecord, registry_command, registry_outcome,
};
use weft_proto::v1::{
    Error, ErrorCode, GroupSettings, OffsetRange, Permission, StartAt, SubscribeOpen, SubscribeOpened,
    SubscribeRequest, SubscribeResponse, subscribe_request, subscribe_response,
};

use super::declared::DeclaredSettings;
use super::observe::observe;
use super::subscription::{Continuity, LeaveReason, Subscription, WholeTopic, check_claims};
use super::subscription_watch::SubscriptionWatch;
use super::{PreparedAcks, SessionManager, first_frame};
use crate::forward::{ConsumerOptions, DeliverySpec};

/// Maximum number of frames moved in one direction before the stream's other work runs.
const FRAMES_PER_TURN: usize = 64;
/// A consumer's default credit, in events.
const GROUP_CREDIT_DEFAULT: u64 = 256;
/// A consumer's maximum initial credit, in events.
const GROUP_CREDIT_MAX: u64 = WINDOW_MAX as u64;
/// The default of `SubscribeOpen.prefetch_bytes`.
const PREFETCH_BYTES_DEFAULT: u64 = 32 << 20;
/// The byte allowance that a consumer's shards share, regardless of its credit.
const GROUP_BYTES: u64 = 4 << 20;
/// Bounds for each shard's share of `GROUP_BYTES`. Unread deliveries are buffered on this node and on the links, whose
/// flow control window all streams share.
const SHARE_BYTES_MIN: u64 = 256 << 10;
const SHARE_BYTES_MAX: u64 = 1 << 20;
/// How long opening waits for all shards to have a new group that starts at "now".
const GROUP_TIMEOUT: Duration = Duration::from_secs(3);
/// How long a leaving consumer waits for its pending acks to be confirmed.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(5);
/// How long the acks and nacks that a consumer sent before it crashed are waited for.
const ABANDON_TIMEOUT: Duration = Duration::from_secs(1);

type Responses<E> = Sender<Result<SubscribeResponse, E>>;
type PreparedChannel = Option<LocalChannel>;

/// The requests of a consumer on this node that the client protocol does not have.
pub(super) struct LocalChannel {
    pub(super) requests: Receiver<LocalRequest>,
    pub(super) client: ClientKind,
}

/// How a consumer's client receives and settles deliveries.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ClientKind {
    /// It speaks the client protocol.
    Native,
    /// It has a connection on which deliveries are pushed, and settles them by token.
    Streaming,
    /// It has a connection on which it polls, and settles by token.
    Polling,
    /// Many clients without connections of their own poll, and settle by token through any node.
    Shared,
}

impl ClientKind {
    /// Whether the frontend buffers deliveries. Only it then knows which ones clients have, so it leaves by itself when the node stops.
    fn polls(self) -> bool {
        matches!(self, ClientKind::Polling | ClientKind::Shared)
    }
}

pub(super) enum LocalRequest {
    /// Acks whose outputs were authorized for other callers, with their request ID.
    AckPublish(u64, PreparedAcks),
    /// Claims deliveries by token. The response is an ack's, with this request ID.
    Claim(u64, Vec<OffsetRange>),
    /// Makes a round trip to every shard. The response is an ack's, with this request ID.
    Ping(u64),
    /// The deliveries that clients have when the consumer leaves.
    Lend(Vec<OffsetRange>),
}

/// Serves one subscription until either side ends it.
///
/// A consumer leaves cleanly by ending `requests`. An error in `requests`, or a closed `responses`, is a crash.
pub(super) async fn serve<E: ProtocolError>(
    sessions: &SessionManager,
    caller: Caller,
    (mut requests, prepared): (impl Stream<Item = Result<SubscribeRequest, E>> + Send + Unpin, PreparedChannel),
    responses: &Responses<E>,
) -> Result<(), E> {
    let Some(first) = first_frame(&mut requests).await? else { return Ok(()) };
    let Some(subscribe_request::Frame::Open(open)) = first.frame else {
        let message = "the first frame of a subscription must be `open`";
        return Err(E::from_api_error(weft_api::error(ErrorCode::InvalidArgument, message)));
    };
    let heartbeat = HeartbeatTimer::new(open.heartbeat_ms).map_err(E::from_api_error)?;
    let watch_settings = open.watch_settings;
    let declared = DeclaredSettings::of(&open);
    let ignores_redirect = open.group.is_empty() && (open.ignores_redirect || open.until_end);
    let client = prepared.as_ref().map_or(ClientKind::Native, |channel| channel.client);
    let _tracked = client.polls().then(|| sessions.inner.shared_consumers.token());
    let (mut subscription, mut opened) =
        open_boxed(sessions, caller.clone(), open, client).await.map_err(E::from_api_error)?;
    subscription.announces_settings = watch_settings;
    let watch =
        SubscriptionWatch::new(sessions.inner.registry.view(), caller.clone(), &opened, declared, ignores_redirect);
    // The Python and Java SDKs take another ID for a deleted group.
    if let Some(group) = &mut opened.group
        && group.original_id != 0
    {
        group.id = group.original_id;
    }
    let outcome =
        relay(sessions, caller, &mut subscription, (opened, watch), heartbeat, (requests, prepared), responses).await;
    let _ = tokio::time::timeout(ABANDON_TIMEOUT, subscription.abandon(sessions.inner.stop.is_cancelled())).await;
    outcome
}

/// Relays frames between the client and the shards.
async fn relay<E: ProtocolError>(
    sessions: &SessionManager,
    caller: Caller,
    subscription: &mut Subscription,
    (opened, mut watch): (SubscribeOpened, SubscriptionWatch),
    mut heartbeat: HeartbeatTimer,
    (mut requests, mut prepared): (impl Stream<Item = Result<SubscribeRequest, E>> + Send + Unpin, PreparedChannel),
    responses: &Responses<E>,
) -> Result<(), E> {
    let leaves_at_stop = !prepared.as_ref().is_some_and(|channel| channel.client.polls());
    let namespace = opened.topic.as_ref().map(|topic| topic.namespace.clone()).unwrap_or_default();
    // The client's later frames wait for this, so that they keep their order.
    let mut preparing: Option<BoxFuture<'static, (u64, PreparedAcks)>> = None;
    let mut opened = Some(opened);
    let opened_by = Instant::now() + GROUP_TIMEOUT;
    let mut reading = true;
    let mut leaving: Option<Leaving> = None;
    // Both futures are created outside the loop, because registering a waiter takes a lock, and all streams share the
    // lock of `stop`.
    let mut gone = pin!(responses.closed());
    let mut stopped = pin!(sessions.inner.stop.cancelled());
    loop {
        // Settings are checked outside the `select!`, because a busy stream starves its last branches.
        if let Some(settings) = watch.check().map_err(E::from_api_error)? {
            let partitions = settings.topic.as_ref().map_or(0, |topic| topic.partitions);
            subscription.follow_partitions(&sessions.inner.forward, partitions);
            subscription.settings_changed(settings);
        }
        if let Some(error) = subscription.missed.take() {
            // Events from before the gap may have arrived together with it.
            if let (None, Ok(permit)) = (&opened, responses.try_reserve()) {
                subscription
                    .fill()
                    .and_then(|()| send_ready(subscription, permit, responses))
                    .map_err(E::from_api_error)?;
            }
            return Err(E::from_api_error(error));
        }
        if opened.is_some() && (subscription.has_all_epochs() || leaving.is_some() || Instant::now() >= opened_by) {
            let frame = opened.take().map(subscribe_response::Frame::Opened);
            subscription.outbox.push_front(SubscribeResponse { frame });
        }
        if opened.is_none() {
            subscription.fill().map_err(E::from_api_error)?;
            if subscription.is_finished() && subscription.outbox.is_empty() {
                return leaving.map_or(Ok(()), |leaving| leaving.outcome.map_err(E::from_api_error));
            }
        }
        let leave_by = leaving.as_ref().map_or(opened_by, |leaving| leaving.by);
        let release_at = subscription.release_at();
        let may_send = opened.is_none() && !subscription.outbox.is_empty();
        let has_capacity = subscription.deliveries.has_request_capacity();
        let may_read = reading && has_capacity && subscription.accepts_client_frames() && preparing.is_none();
        tokio::select! {
            biased;
            permit = responses.reserve(), if may_send => {
                let Ok(permit) = permit else { return Ok(()) };
                send_ready(subscription, permit, responses).map_err(E::from_api_error)?;
                heartbeat.restart();
            }
            () = heartbeat.due(), if opened.is_none() && !may_send => subscription.heartbeat(),
            () = subscription.deliveries.request_capacity(), if !has_capacity => {}
            Some((request_id, acks)) = OptionFuture::from(preparing.as_mut()) => {
                preparing = None;
                subscription.ack_publish(request_id, acks);
            }
            Some(Some(request)) = OptionFuture::from(prepared.as_mut().map(|it| it.requests.recv())), if has_capacity => {
                match request {
                    LocalRequest::AckPublish(request_id, acks) => subscription.ack_publish(request_id, acks),
                    LocalRequest::Claim(request_id, ranges) => subscription.claim(request_id, ranges),
                    LocalRequest::Ping(request_id) => subscription.ping(request_id),
                    LocalRequest::Lend(ranges) => subscription.lend(ranges),
                }
            }
            request = requests.next(), if may_read => match request.transpose()? {
                Some(SubscribeRequest { frame: Some(subscribe_request::Frame::AckPublish(frame)) })
                    if frame.request_id != 0 && subscription.group.is_some() =>
                {
                    let request_id = frame.request_id;
                    preparing = Some(sessions.prepare_acks(&caller, &namespace, frame.acks).map(move |acks| (request_id, acks)).boxed());
                }
                Some(request) => subscription.on_client_frame(request).map_err(E::from_api_error)?,
                None => {
                    reading = false;
                    if subscription.leave(LeaveReason::Closed) {
                        leaving = Some(Leaving::new(Ok(())));
                    }
                }
            },
            frame = subscription.deliveries.next(), if subscription.accepts_shard_frames() => match frame {
                Some((shard, frame)) => {
                    subscription.on_shard_frame(shard, frame);
                    take_ready(subscription);
                }
                None => subscription.end(),
            },
            reads = drained(responses), if subscription.may_resume() => {
                if !reads {
                    return Ok(());
                }
                subscription.resume().await;
            }
            () = &mut gone => return Ok(()),
            () = &mut stopped, if leaving.is_none() && leaves_at_stop => {
                if !subscription.leave(LeaveReason::NodeStopping) {
                    return Err(E::from_api_error(sessions.shutdown_error()));
                }
                (reading, leaving) = (false, Some(Leaving::new(Err(sessions.shutdown_error()))));
            }
            () = tokio::time::sleep_until(leave_by), if leaving.is_some() => {
                return leaving.map_or(Ok(()), |leaving| leaving.outcome.map_err(E::from_api_error));
            }
            () = tokio::time::sleep_until(opened_by), if opened.is_some() => {}
            () = tokio::time::sleep_until(release_at.unwrap_or(opened_by)), if release_at.is_some() => subscription.release(),
            () = watch.changed() => {}
        }
    }
}

/// Sends the next response, and as many more as the frontend takes without waiting.
fn send_ready<'a, E>(
    subscription: &mut Subscription,
    mut permit: Permit<'a, Result<SubscribeResponse, E>>,
    responses: &'a Responses<E>,
) -> Result<(), Error> {
    for _ in 0..FRAMES_PER_TURN {
        let Some(response) = subscription.next_response() else { break };
        permit.send(Ok(response));
        subscription.fill()?;
        let Ok(next) = responses.try_reserve() else { break };
        permit = next;
    }
    Ok(())
}

/// Takes the frames that have already arrived from the shards, so that their deliveries share a response.
fn take_ready(subscription: &mut Subscription) {
    for _ in 0..FRAMES_PER_TURN {
        if !subscription.accepts_shard_frames() || subscription.missed.is_some() {
            break;
        }
        let Some((shard, frame)) = subscription.deliveries.ready() else { break };
        subscription.on_shard_frame(shard, frame);
    }
}

/// Resolves when the frontend has consumed all responses. Returns false if it has closed the channel.
async fn drained<E>(responses: &Responses<E>) -> bool {
    responses.reserve_many(responses.max_capacity()).await.is_ok()
}

/// The state of a consumer that is leaving its group.
struct Leaving {
    /// When the stream ends even if acks are still unconfirmed.
    by: Instant,
    /// The result with which the client's stream ends.
    outcome: Result<(), Error>,
}

impl Leaving {
    fn new(outcome: Result<(), Error>) -> Leaving {
        Leaving { by: Instant::now() + LEAVE_TIMEOUT, outcome }
    }
}

/// Keeps [`open_subscription`] out of the generic [`serve`], which each frontend compiles again.
fn open_boxed(
    sessions: &SessionManager,
    caller: Caller,
    open: SubscribeOpen,
    client: ClientKind,
) -> BoxFuture<'_, Result<(Subscription, SubscribeOpened), Error>> {
    Box::pin(async move {
        let declared = DeclaredSettings::of(&open);
        let (subscription, mut opened) = open_subscription(sessions, caller.clone(), open, client).await?;
        opened.warnings = declared.warnings(opened.group.as_ref());
        // Older clients, and Thrift's, do not show them.
        opened.warnings.iter().for_each(|warning| tracing::warn!(%caller, "{warning}"));
        Ok((subscription, opened))
    })
}

/// Decides how long a consumer keeps its deliveries. `consumer` is a random ID.
fn continuity(
    open: &mut SubscribeOpen,
    topic: &TopicRecord,
    (consumer, client): (u64, ClientKind),
) -> (Continuity, ConsumerOptions) {
    let Some(mut claims) = open.claims.take() else {
        return (Continuity::Epoch, ConsumerOptions::default());
    };
    let uses_tokens = client != ClientKind::Native;
    let (continuity, id) = match claims.consumer_id {
        _ if uses_tokens => (Continuity::Tokens(None), consumer),
        0 => (Continuity::Stream, consumer),
        id => (Continuity::Consumer, id),
    };
    let epochs = ClientEpochs::of(topic);
    claims.ranges.retain(|range| range.partition < topic.partitions);
    claims.ranges.iter_mut().for_each(|range| epochs.decode_range(range));
    let holder = Some(DeliveryHolder { id, stream: claims.stream, uses_tokens });
    (
        continuity,
        ConsumerOptions { holder, claims: claims.ranges, handler: None, shares_tokens: client == ClientKind::Shared },
    )
}

async fn open_subscription(
    sessions: &SessionManager,
    caller: Caller,
    mut open: SubscribeOpen,
    client: ClientKind,
) -> Result<(Subscription, SubscribeOpened), Error> {
    check_flow_control(&open)?;
    open.claims.as_ref().map_or(Ok(()), check_claims)?;
    checks::filter(&open.filter)?;
    if !open.name.is_empty() {
        checks::name("observer", &open.name)?;
    }
    if !open.group.is_empty() {
        sessions.inner.forward.view().registry.check_not_redirected()?;
    }
    let topic = find_topic(sessions, &caller, &open).await?;
    let consumer = sessions.inner.host.random_id();
    let metrics = sessions.inner.metrics.clone();
    if open.group.is_empty() {
        return observe(sessions, caller, open, topic, consumer, metrics).await;
    }
    let group = join(sessions, &caller, &open, &topic).await?;
    sessions.check_group_filter(&open, &group).await?;
    let flow = flow_control(&open);
    let credit = match flow {
        FlowControl::Credit(credit) => credit,
        FlowControl::Window { events, .. } => events.into(),
    };
    let partitions: BTreeMap<u32, u64> = (0..topic.partitions).map(|index| (index, 0)).collect();
    let spec = spec(sessions, caller, &topic, partitions, Some(GroupId(group.id)), consumer, |shards| {
        initial_credit(shards, credit)
    });
    let spec = DeliverySpec { name: open.consumer_name.clone(), ..spec };
    let (continuity, options) = continuity(&mut open, &topic, (consumer, client));
    let deliveries = sessions.inner.forward.consume(&spec, options.clone());
    let config = Config::of(group.settings.as_ref().unwrap_or(&GroupSettings::default()));
    let session = ConsumerSession::new(config, flow, client == ClientKind::Shared);
    let mut subscription = Subscription::new(deliveries, &spec, 0, session, metrics);
    subscription.client_epochs = ClientEpochs::of(&topic);
    subscription.whole_topic = Some(WholeTopic::new(&spec, subscription.deliveries.shards()));
    subscription.is_resizable = open.window.is_some();
    subscription.continuity = continuity;
    subscription.adopt(&options.claims);
    if group.start == StartAt::Now as u32 && is_new(&group, &sessions.inner.forward.view().registry) {
        // A group that starts at "now" starts once every shard has it. An event published before then could be missed.
        subscription.await_epochs();
    }
    let opened = SubscribeOpened {
        topic: Some(records::topic(&topic)),
        group: Some(records::group(&group, &topic)),
        ack_deadline_ms: u32::try_from(config.ack_deadline.as_millis()).unwrap_or(u32::MAX),
        accepts_outputs: true,
        accepts_window: open.window.is_some(),
        ..SubscribeOpened::default()
    };
    Ok((subscription, opened))
}

fn flow_control(open: &SubscribeOpen) -> FlowControl {
    let bytes = match (open.prefetch, open.prefetch_bytes) {
        // Credit has no limit in bytes, so a window that replaces it has none.
        (0, _) => u64::MAX,
        (_, 0) => PREFETCH_BYTES_DEFAULT,
        (_, bytes) => bytes,
    };
    match (open.window.or((open.prefetch > 0).then_some(open.prefetch)), open.credit) {
        (Some(events), _) => FlowControl::Window { events, bytes },
        (None, 0) => FlowControl::Credit(GROUP_CREDIT_DEFAULT),
        (None, credit) => FlowControl::Credit(credit.min(GROUP_CREDIT_MAX)),
    }
}

/// Rejects invalid combinations of `credit`, `prefetch` and `plain`.
fn check_flow_control(open: &SubscribeOpen) -> Result<(), Error> {
    let is_observer = open.group.is_empty();
    let message = if is_observer && (open.prefetch > 0 || open.prefetch_bytes > 0) {
        "prefetch and prefetch_bytes apply only to groups; set group, or use plain for an observer without credit"
            .into()
    } else if is_observer && open.claims.is_some() {
        "claims applies only to groups; set group, or remove claims".into()
    } else if !is_observer && open.plain {
        "plain applies only to observers; remove it, because a group's deliveries are never packed".into()
    } else if !is_observer && open.watch.is_some() {
        "watch applies only to observers; remove it, or the group".into()
    } else if u64::from(open.prefetch) > GROUP_CREDIT_MAX {
        format!("prefetch is {}; use 1 to {GROUP_CREDIT_MAX}", open.prefetch)
    } else if open.window.is_some_and(|size| is_observer || u64::from(size) > GROUP_CREDIT_MAX) {
        format!("window applies only to groups, and is at most {GROUP_CREDIT_MAX}")
    } else if open.prefetch_bytes > 0 && open.prefetch == 0 {
        "prefetch_bytes requires prefetch; set both".into()
    } else if open.credit > 0 && (open.prefetch > 0 || open.plain) {
        "credit cannot be combined with prefetch or plain, which replace it; remove credit".into()
    } else {
        return Ok(());
    };
    Err(weft_api::error(ErrorCode::InvalidArgument, message))
}

/// Looks up the topic, authorizes the caller, and checks `topic_id`.
async fn find_topic(sessions: &SessionManager, caller: &Caller, open: &SubscribeOpen) -> Result<TopicRecord, Error> {
    let mut topic = sessions.topic(&open.namespace, &open.topic).await?;
    let wants = if open.group.is_empty() { Permission::Read } else { Permission::Subscribe };
    sessions.check(caller, wants, Resource::Topic(&topic.namespace, &topic.name))?;
    let is_unknown = |index: &u32| *index >= topic.partitions;
    let claimed = open.claims.iter().flat_map(|claims| &claims.ranges).map(|range| &range.partition);
    if open.topic_id > topic.id || open.partition.iter().chain(open.offsets.keys()).chain(claimed).any(is_unknown) {
        // IDs and partition counts only grow, so another node may have seen a change before this one.
        let registry = sessions.inner.registry.read(sessions.inner.config.open_timeout).await?;
        topic = registry.topic(&open.namespace, &open.topic).cloned().unwrap_or(topic);
    }
    if open.topic_id != 0 && !continues_topic(&topic, open.topic_id) {
        let message = format!(
            "topic {} has the ID {}, not {}, so it was deleted and created again; subscribe without topic_id to read the new topic",
            topic.name, topic.id, open.topic_id
        );
        return Err(weft_api::error(ErrorCode::UnknownTopic, message));
    }
    Ok(topic)
}

/// Whether the group is so new that some shards may not have it yet. This applies to any join, because the one that
/// created the group may have lost its response.
fn is_new(group: &GroupRecord, registry: &State) -> bool {
    let age_ms = registry.log_time().0.saturating_sub(group.created_ms);
    Duration::from_millis(u64::try_from(age_ms).unwrap_or(0)) < GROUP_TIMEOUT
}

/// Returns the group if the caller may join it, and creates it if it does not exist.
pub(super) async fn join(
    sessions: &SessionManager,
    caller: &Caller,
    open: &SubscribeOpen,
    topic: &TopicRecord,
) -> Result<GroupRecord, Error> {
    checks::name("group", &open.group)?;
    if !open.consumer_name.is_empty() {
        checks::name("consumer", &open.consumer_name)?;
    }
    let start = checks::group_start(open.start)? as u32;
    let ack_deadline_ms = checks::ack_deadline_ms(open.ack_deadline_ms)?;
    if open.partition.is_some() || open.until_end || !open.name.is_empty() || !open.offsets.is_empty() {
        let message = "partition, offsets, until_end and name apply only to observers; a group consumes all partitions";
        return Err(weft_api::error(ErrorCode::InvalidArgument, message));
    }

    let view = sessions.inner.forward.view();
    let audit = &sessions.inner.audit;
    if let Some(group) = view.registry.group(TopicId(topic.id), &open.group) {
        audit.check_group(&view, caller, GroupRequest::of(topic, group, GroupUse::Join))?;
        return Ok(group.clone());
    }
    let on = Resource::Topic(&topic.namespace, &topic.name);
    audit.check_group(&view, caller, GroupRequest::to_create(on, &open.group))?;

    let owner = new_group_owner(&view, caller);
    let name = open.group.clone();
    let filter = (!open.filter.is_empty()).then(|| open.filter.clone());
    let settings = Some(GroupSettings { ack_deadline_ms, filter, ..GroupSettings::default() });
    let command = CreateGroup { topic: topic.id, name, start, settings, ack_deadline_ms: 0, owner };
    match sessions.propose(caller, registry_command::Command::CreateGroup(command)).await? {
        // Another caller may have created it first.
        registry_outcome::Outcome::Group(group) => {
            audit.check_group(&view, caller, GroupRequest::of(topic, &group, GroupUse::Join)).map(|()| group)
        }
        _ => Err(weft_api::error(ErrorCode::Internal, "the registry returned a result that is not a group")),
    }
}

pub(super) fn spec(
    sessions: &SessionManager,
    caller: Caller,
    topic: &TopicRecord,
    partitions: BTreeMap<u32, u64>,
    group: Option<GroupId>,
    consumer: u64,
    credit: impl FnOnce(usize) -> u64,
) -> DeliverySpec {
    let view = sessions.inner.forward.view();
    let topic = TopicId(topic.id);
    let shards: std::collections::BTreeSet<_> =
        partitions.keys().filter_map(|index| view.shard_of(PartitionId { topic, index: *index })).collect();
    let credit = credit(shards.len());
    let allowance_bytes = share_bytes(shards.len(), GROUP_BYTES);
    DeliverySpec {
        caller,
        topic,
        partitions,
        group,
        consumer,
        credit,
        allowance_bytes,
        filter: String::new(),
        live_from: None,
        shared: false,
        deletions_from: Default::default(),
        key_hash: None,
        name: String::new(),
    }
}

/// Returns each shard's share of a byte allowance.
fn share_bytes(shards: usize, bytes: u64) -> u64 {
    initial_credit(shards, bytes).clamp(SHARE_BYTES_MIN, SHARE_BYTES_MAX)
}

#[cfg(test)]
mod tests {
    use tokio::time::timeout;
    use weft_host::testing::MemoryDisk;

    use super::super::tests::sessions;
    use super::*;
    use crate::forward::testing::node;

    const TIMEOUT: Duration = Duration::from_secs(60);

    #[tokio::test]
    async fn every_join_of_new_group_starting_now_waits_for_all_shards() {
        let node = node(&MemoryDisk::default()).await;
        // More partitions than the outbox holds responses.
        node.topic(100).await;
        let sessions = sessions(&node);
        let topic = "t".to_owned();
        let group = "g".to_owned();
        let start = StartAt::Now.into();
        let open = SubscribeOpen { topic, group, start, ..SubscribeOpen::default() };
        let caller = Caller::anonymous;
        let join = async || {
            open_subscription(&sessions, caller(), open.clone(), ClientKind::Native).await.expect("it may join").0
        };
        let mut first = join().await;
        assert!(!first.has_all_epochs(), "no shard has reported its epoch yet");
        while !first.has_all_epochs() {
            assert!(first.accepts_shard_frames(), "shard frames are accepted until all epochs are known");
            let frame = timeout(TIMEOUT, first.deliveries.next()).await.expect("every shard gets the group");
            let (shard, frame) = frame.expect("the node runs");
            first.on_shard_frame(shard, frame);
        }
        let second = join().await;
        assert!(!second.has_all_epochs(), "a later join waits too");
        drop((first, second));
        node.stop().await;
    }
}
