//! A consumer's task: one subscribe stream at a time, to whichever node the client is connected to.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::sync::{mpsc, watch};
use tokio::time::Instant;
use tonic::Streaming;
use weft_proto::v1::events_client::EventsClient;
use weft_proto::v1::subscribe_request::Frame as Request;
use weft_proto::v1::subscribe_response::Frame;
use weft_proto::v1::{GroupSettings, SubscribeOpen, SubscribeRequest, SubscribeResponse, SubscribeSettings};

use super::consumer::ConsumerShared;
use super::group::ConsumerState;
use super::{OPEN_TIMEOUT, keep_alive};
use crate::client::{Client, MESSAGE_BYTES_MAX};
use crate::error::{Error, Retry};
use crate::manager::Connection;
use crate::monitored_channel::MonitoredChannel;
use crate::transport::with_keep_alives;

/// The number of frames queued for the connection, ahead of its flow control.
const FRAMES_AHEAD: usize = 16;
/// How long acks are batched while an earlier ack frame is in flight.
const ACK_LINGER: Duration = Duration::from_millis(2);
/// The delay before acks are resent after a retryable rejection.
const ACK_PAUSE: Duration = Duration::from_millis(50);
/// How often a consumer without a connection checks whether it should stop.
const SEARCH_TICK: Duration = Duration::from_secs(5);
/// How long the initial join is retried.
const JOIN_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a closing consumer waits for its last acks to be confirmed and for the node to end the stream.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(10);
/// How long deliveries stay valid without a stream. No node waits longer for their claims.
const CLAIM_TIMEOUT: Duration = Duration::from_secs(10);

/// Runs until the consumer is closed and its acks are answered.
pub(super) async fn run(client: Client, shared: Arc<ConsumerShared>, open: SubscribeOpen) {
    let mut consumer = ConsumerStream { client, shared, open, started: Instant::now(), tries: 0 };
    let shared = consumer.shared.clone();
    let mut void_at = None;
    loop {
        let joined = tokio::select! {
            biased;
            never = void_deliveries(&shared, void_at) => match never {},
            joined = consumer.connect() => joined,
        };
        let ended = match joined {
            Ok((connection, stream)) => {
                let ended = consumer.serve(stream).await;
                void_at = Some(Instant::now() + CLAIM_TIMEOUT);
                ended.map_err(|error| (connection.channel.classify(error), Some(connection)))
            }
            Err(failure) => Err(failure),
        };
        match ended {
            Ok(()) => return consumer.end(Error::Closed),
            Err((error, connection)) => {
                if !consumer.handle_stream_error(error, connection).await {
                    return;
                }
            }
        }
    }
}

/// Makes the deliveries stale at `at`. Never completes.
async fn void_deliveries(shared: &ConsumerShared, at: Option<Instant>) -> std::convert::Infallible {
    // A sleep that is already due can still be pending once, and `connect` may fail at its first poll.
    if at.is_none_or(|at| Instant::now() < at) {
        until(at).await;
    }
    shared.lock().void_all();
    shared.changed.notify_waiters();
    std::future::pending().await
}

struct ConsumerStream {
    client: Client,
    shared: Arc<ConsumerShared>,
    open: SubscribeOpen,
    started: Instant,
    tries: u32,
}

struct Stream {
    /// `None` once the consumer has left, which makes the node end the stream.
    requests: Option<mpsc::Sender<SubscribeRequest>>,
    responses: Streaming<SubscribeResponse>,
}

impl ConsumerStream {
    #[expect(clippy::result_large_err, reason = "it is moved once per connection")]
    async fn connect(&mut self) -> Result<(Connection, Stream), (Error, Option<Connection>)> {
        let connection = self.client.connection(Instant::now() + SEARCH_TICK).await.map_err(|error| (error, None))?;
        match self.join(&connection).await {
            Ok(stream) => Ok((connection, stream)),
            Err(error) => Err((connection.channel.classify(error), Some(connection))),
        }
    }

    /// Joins the group through a node, and waits for its `opened` frame.
    async fn join(&mut self, connection: &Connection) -> Result<Stream, Error> {
        self.shared.lock().prepare(&mut self.open);
        let (requests, frames) = mpsc::channel(FRAMES_AHEAD);
        let first = requests.try_send(SubscribeRequest { frame: Some(Request::Open(self.open.clone())) });
        debug_assert!(first.is_ok(), "the channel is new and empty");
        let frames = with_keep_alives(frames, keep_alive());
        let channel = MonitoredChannel(connection.channel.clone());
        let mut events = EventsClient::new(channel).max_decoding_message_size(MESSAGE_BYTES_MAX);
        let opening = async {
            let mut responses = events.subscribe(frames).await?.into_inner();
            let first = responses.message().await?;
            Ok::<_, tonic::Status>((first, responses))
        };
        let opened = tokio::time::timeout(OPEN_TIMEOUT, opening).await;
        let (first, responses) =
            opened.map_err(|_| Error::Lost(format!("{}: no response", connection.address).into()))??;
        if let Some(SubscribeResponse { frame: Some(Frame::Opened(opened)) }) = &first {
            // A later stream must not continue on a topic that was deleted and created again.
            self.open.topic_id = opened.topic.as_ref().map_or(0, |topic| topic.id);
        }
        self.received(first)?;
        self.tries = 0;
        {
            self.shared.lock().opened = true;
        }
        self.shared.changed.notify_waiters();
        Ok(Stream { requests: Some(requests), responses })
    }

    /// Receives deliveries and sends acks until the stream fails. Returns `Ok` when the consumer is closed.
    async fn serve(&mut self, stream: Stream) -> Result<(), Error> {
        let Stream { mut requests, mut responses } = stream;
        let mut frames: VecDeque<SubscribeRequest> = VecDeque::new();
        // No new frames are built before this time.
        let mut gather_until: Option<Instant> = None;
        let mut closing_since: Option<Instant> = None;
        // One future serves many turns of the loop, because starting to wait takes a lock.
        let mut pause_changed = Box::pin(changed(self.shared.pause.subscribe()));
        loop {
            let now = Instant::now();
            let tick_at = {
                let mut state = self.shared.lock();
                if state.tick(now, self.shared.pause.is_paused()) {
                    self.shared.changed.notify_waiters();
                }
                if state.closing {
                    let since = *closing_since.get_or_insert(now);
                    if now - since >= CLOSE_TIMEOUT {
                        return Ok(());
                    }
                }
                if requests.is_some() && gather_until.is_none_or(|until| now >= until) && frames.len() < FRAMES_AHEAD {
                    gather_until = None;
                    let gathered = state.frames();
                    frames.extend(gathered.into_iter().map(|frame| SubscribeRequest { frame: Some(frame) }));
                }
                if state.closing && frames.is_empty() && state.is_settled() {
                    requests = None;
                }
                state.tick_at()
            };
            let close_check = closing_since.map(|since| since + CLOSE_TIMEOUT);
            // Ignore this deadline while no frame can be built. Once it has passed, it would cause a busy loop.
            let gather = gather_until.filter(|_| frames.len() < FRAMES_AHEAD && requests.is_some());
            let wake = gather.into_iter().chain(close_check).chain(tick_at).min();
            tokio::select! {
                biased;
                response = responses.message() => {
                    let response = response?;
                    if requests.is_none() && response.is_none() {
                        return Ok(());
                    }
                    if self.received(response)? {
                        gather_until = Some(now + ACK_PAUSE);
                    }
                    self.shared.changed.notify_waiters();
                }
                slot = reserve(requests.as_ref()), if !frames.is_empty() => {
                    let slot = slot.map_err(|_| Error::Lost("the subscription is closed".into()))?;
                    slot.send(frames.pop_front().expect("checked by the arm's condition"));
                }
                () = self.shared.work.notified() => {
                    if gather_until.is_none() && self.shared.lock().may_gather() {
                        gather_until = Some(now + ACK_LINGER);
                    }
                }
                receiver = &mut pause_changed => {
                    pause_changed.set(changed(receiver));
                    self.shared.changed.notify_waiters();
                }
                () = until(wake) => {}
            }
        }
    }

    /// Handles one response. Returns `true` if acks were rejected and must be retried.
    fn received(&self, response: Option<SubscribeResponse>) -> Result<bool, Error> {
        let Some(response) = response else { return Err(Error::Lost("the node ended the subscription".into())) };
        let mut state = self.shared.lock();
        match response.frame {
            Some(Frame::Deliveries(frame)) => state.deliver(frame.deliveries, Instant::now()),
            Some(Frame::Epoch(frame)) => state.epoch(&frame),
            Some(Frame::Cancelled(job)) => state.cancel((job.partition, job.offset)),
            Some(Frame::Ack(answer)) => return Ok(state.handle_ack_answer(answer)),
            Some(Frame::Opened(opened)) => {
                let settings = opened.group.and_then(|group| group.settings).unwrap_or_default();
                let settings = GroupSettings { ack_deadline_ms: Some(opened.ack_deadline_ms), ..settings };
                self.apply_settings(&mut state, &settings, opened.warnings);
            }
            Some(Frame::Settings(SubscribeSettings { group: Some(group), warnings, .. })) => {
                self.apply_settings(&mut state, &group.settings.unwrap_or_default(), warnings);
            }
            _ => {}
        }
        Ok(false)
    }

    fn apply_settings(&self, state: &mut ConsumerState, settings: &GroupSettings, warnings: Vec<String>) {
        state.leases.set_deadline(Duration::from_millis(settings.ack_deadline_ms().into()), Instant::now());
        state.is_group_paused = settings.paused();
        self.shared.max_deliveries.store(settings.max_deliveries(), Ordering::Relaxed);
        for warning in warnings {
            if !state.warnings.contains(&warning) {
                tracing::warn!("{warning}");
                state.warnings.push(warning);
            }
        }
    }

    /// Handles the end of a stream, and backs off. Returns `false` if the consumer terminates.
    async fn handle_stream_error(&mut self, error: Error, connection: Option<Connection>) -> bool {
        let (opened, closing) = {
            let state = self.shared.lock();
            (state.opened, state.closing)
        };
        let hopeless = !opened && self.started.elapsed() > JOIN_TIMEOUT;
        let is_final = error.retry() == Retry::Never && !(opened && self.client.awaits_credentials(&error));
        if is_final || hopeless || closing {
            self.end(error);
            return false;
        }
        tracing::debug!(%error, "consumer is reconnecting");
        if let Some(connection) = connection {
            self.client.fail_over_on(&connection, &error);
        }
        self.shared.lock().disconnect();
        self.shared.changed.notify_waiters();
        tokio::time::sleep(self.client.backoff(self.tries)).await;
        self.tries = self.tries.saturating_add(1);
        true
    }

    fn end(&self, error: Error) {
        self.shared.lock().end(error);
        self.shared.changed.notify_waiters();
    }
}

/// Reserves a slot for a frame. Never completes once the request stream is closed.
async fn reserve(
    requests: Option<&mpsc::Sender<SubscribeRequest>>,
) -> Result<mpsc::Permit<'_, SubscribeRequest>, mpsc::error::SendError<()>> {
    match requests {
        Some(requests) => requests.reserve().await,
        None => std::future::pending().await,
    }
}

async fn changed(mut paused: watch::Receiver<bool>) -> watch::Receiver<bool> {
    // The consumer holds a sender, so this cannot fail.
    let _ = paused.changed().await;
    paused
}

async fn until(deadline: Option<Instant>) {
    match deadline {
        Some(deadline) => tokio::time::sleep_until(deadline).await,
        None => std::future::pending().await,
    }
}
