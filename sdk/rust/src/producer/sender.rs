//! A session's task: one publish stream at a time, to whichever node the client is connected to.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::sync::mpsc;
use tokio::time::Instant;
use tonic::Streaming;
use weft_proto::v1::events_client::EventsClient;
use weft_proto::v1::publish_stream_request::Frame;
use weft_proto::v1::{
    PublishAnswer, PublishBatches, PublishOpen, PublishStreamRequest, PublishStreamResponse, publish_answer,
};

use super::open_identity;
use super::session::Session;
use super::single::publish_on_own_stream;
use crate::client::{Client, MESSAGE_BYTES_MAX};
use crate::error::{Error, ErrorCode, Retry};
use crate::manager::Connection;
use crate::monitored_channel::MonitoredChannel;
use crate::transport::{HEARTBEAT_MS, with_keep_alives};

/// The number of frames queued for the connection, ahead of its flow control.
const FRAMES_AHEAD: usize = 16;
/// If a batch has no response for this long, the producer fails over to another node.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(40);
/// How long the opening of a stream may take.
const OPEN_TIMEOUT: Duration = Duration::from_secs(5);
/// How often to check for expired batches while no node is reachable.
const SEARCH_TICK: Duration = Duration::from_millis(500);

/// Starts the task. It runs until the session terminates, or all its producers are closed and their events have completed.
pub(super) fn spawn(client: Client, session: Arc<Session>) {
    tokio::spawn(run(Sender { client, session, last_error: None, tries: 0 }));
}

async fn run(mut sender: Sender) {
    while let Some(connection) = sender.next_connection().await {
        let ended = match sender.open(&connection).await {
            Ok(stream) => sender.serve(&connection, stream).await,
            Err(error) => Err(error),
        };
        let Err(error) = ended else { return };
        if !sender.handle_stream_error(&connection, connection.channel.classify(error)).await {
            return;
        }
    }
}

struct Sender {
    client: Client,
    session: Arc<Session>,
    last_error: Option<Error>,
    tries: u32,
}

impl Drop for Sender {
    fn drop(&mut self) {
        self.client.producers().shared_sessions.remove(&self.session);
        // The task's runtime has shut down. Producers on other runtimes must not wait for it.
        if !self.is_finished() {
            self.end(Error::Closed);
        }
    }
}

struct Stream {
    requests: mpsc::Sender<PublishStreamRequest>,
    answers: Streaming<PublishStreamResponse>,
}

impl Sender {
    /// Waits for a connection, failing expired batches meanwhile. Returns `None` when the producer is finished.
    async fn next_connection(&mut self) -> Option<Connection> {
        loop {
            if self.is_finished() {
                return None;
            }
            match self.client.connection(Instant::now() + SEARCH_TICK).await {
                Ok(connection) => return Some(connection),
                Err(error) if error.code() == ErrorCode::Unauthenticated && self.client.awaits_credentials(&error) => {
                    self.last_error = Some(error);
                    self.expire();
                    tokio::time::sleep(SEARCH_TICK).await;
                }
                Err(error) if matches!(error, Error::Closed) || error.code() == ErrorCode::Unauthenticated => {
                    self.end(error);
                    return None;
                }
                Err(error) => {
                    self.last_error = Some(error);
                    self.expire();
                }
            }
        }
    }

    fn open_frame(&self) -> PublishOpen {
        let Session { topic, settings, .. } = &*self.session;
        PublishOpen {
            topic: topic.name.clone(),
            namespace: self.client.configured_namespace().to_owned(),
            ack: settings.ack.into(),
            groups: settings.groups.clone(),
            handled_timeout_ms: u32::try_from(settings.handled_timeout.as_millis()).unwrap_or(u32::MAX),
            topic_id: topic.id,
            heartbeat_ms: HEARTBEAT_MS,
            follows_partitions: true,
            known_partitions: self.session.lock().partitions(),
            ..PublishOpen::default()
        }
    }

    async fn open(&mut self, connection: &Connection) -> Result<Stream, Error> {
        let (requests, frames) = mpsc::channel(FRAMES_AHEAD);
        // Packed batches name their own producer. Only the keep-alive frames need this one.
        let producer_id = self.session.id;
        let open = PublishOpen { watch_settings: true, producer_id, ..self.open_frame() };
        let first = requests.try_send(PublishStreamRequest { frame: Some(Frame::Open(open)) });
        debug_assert!(first.is_ok(), "the channel is new and empty");
        let keep_alive = PublishStreamRequest { frame: Some(Frame::Batches(PublishBatches::default())) };
        let frames = with_keep_alives(frames, keep_alive);
        let channel = MonitoredChannel(connection.channel.clone());
        let mut events = EventsClient::new(channel).max_decoding_message_size(MESSAGE_BYTES_MAX);
        let opening = events.publish_stream(frames);
        match tokio::time::timeout(OPEN_TIMEOUT, opening).await {
            Ok(answers) => Ok(Stream { requests, answers: answers?.into_inner() }),
            Err(_) => Err(Error::Lost(format!("{}: no response to a publish stream", connection.address).into())),
        }
    }

    /// Sends batches and handles responses until the stream fails. Returns `Ok` when the producer is finished.
    async fn serve(&mut self, connection: &Connection, stream: Stream) -> Result<(), Error> {
        let Stream { requests, mut answers } = stream;
        let mut frames: VecDeque<PublishStreamRequest> = VecDeque::new();
        loop {
            self.expire();
            self.resend_unpacked(connection).await?;
            self.renew_identities().await?;
            let deadline = self.gather(&mut frames);
            if self.is_finished() {
                return Ok(());
            }
            tokio::select! {
                biased;
                answered = answers.message() => {
                    self.handle_response(connection, answered?)?;
                    // Let the callers that just got receipts publish again, so that their events join the next batch.
                    tokio::task::yield_now().await;
                }
                slot = requests.reserve(), if !frames.is_empty() => {
                    let slot = slot.map_err(|_| Error::Lost("the publish stream is closed".into()))?;
                    slot.send(frames.pop_front().expect("checked by the arm's condition"));
                    // The batches of all partitions then share a write.
                    while !frames.is_empty()
                        && let Ok(slot) = requests.try_reserve()
                    {
                        slot.send(frames.pop_front().expect("it is not empty"));
                    }
                }
                () = self.session.work.notified() => {}
                () = until(deadline) => self.check_timeout()?,
            }
        }
    }

    /// Moves the due batches into `frames`, and returns the next deadline.
    fn gather(&self, frames: &mut VecDeque<PublishStreamRequest>) -> Option<Instant> {
        let mut state = self.session.lock();
        let batches = state.due(Instant::now());
        frames.extend(batches.into_iter().map(|batch| PublishStreamRequest { frame: Some(Frame::Batch(batch)) }));
        let answer = state.waiting_since().map(|since| since + self.response_timeout());
        answer.into_iter().chain(state.deadline()).min()
    }

    fn handle_response(
        &mut self,
        connection: &Connection,
        response: Option<PublishStreamResponse>,
    ) -> Result<(), Error> {
        let Some(response) = response else { return Err(Error::Lost("the node ended the publish stream".into())) };
        if let Some(topic) = response.opened.and_then(|opened| opened.topic) {
            self.session.is_outdated.store(!self.session.packs_for(&topic), Ordering::Relaxed);
            self.session.lock().grow(topic.partitions);
        }
        if response.answers.is_empty() {
            return Ok(());
        }
        if response.answers.iter().any(rejects_token) && connection.channel.is_token_replaced() {
            return Err(Error::Lost("the stream's token has been replaced".into()));
        }
        self.tries = 0;
        let mut finished = Vec::new();
        let elsewhere = {
            let mut state = self.session.lock();
            for answer in response.answers {
                state.handle_answer(answer, &mut finished);
            }
            state.take_failover_reason()
        };
        self.session.complete(finished);
        match elsewhere {
            Some(error) => Err(Error::Lost(format!("the node could not reach a shard owner: {error}").into())),
            None => Ok(()),
        }
    }

    fn response_timeout(&self) -> Duration {
        RESPONSE_TIMEOUT + self.session.settings.handled_timeout
    }

    fn check_timeout(&self) -> Result<(), Error> {
        let waiting = self.session.lock().waiting_since();
        match waiting {
            Some(since) if since.elapsed() >= self.response_timeout() => {
                Err(Error::Lost(format!("no response to a batch in {:?}", self.response_timeout()).into()))
            }
            _ => Ok(()),
        }
    }

    /// Resends each batch that must be unpacked. That takes a stream of its own, because a stream has one identity.
    async fn resend_unpacked(&self, connection: &Connection) -> Result<(), Error> {
        loop {
            let Some((identity, batch)) = self.session.lock().needing_unpacking() else { return Ok(()) };
            let partition = batch.partition;
            let open = PublishOpen { producer_id: identity.id, producer_epoch: identity.epoch, ..self.open_frame() };
            let frames = [Frame::Open(open), Frame::Batches(PublishBatches { batches: vec![batch] })];
            let publishing = Box::pin(publish_on_own_stream(connection.channel.clone(), frames));
            let stored = match tokio::time::timeout(RESPONSE_TIMEOUT, publishing).await {
                Ok(Ok(stored)) => Some(stored),
                Ok(Err(error)) if error.retry() == Retry::Never => None,
                Ok(Err(error)) => return Err(error),
                Err(_) => return Err(Error::Lost(format!("no response to a batch in {RESPONSE_TIMEOUT:?}").into())),
            };
            let mut finished = Vec::new();
            self.session.lock().end_unpacking(partition, stored, &mut finished);
            self.session.complete(finished);
        }
    }

    /// Obtains a new identity for each partition whose sequence cannot continue. Batches that may be stored under the
    /// old one fail with an unknown outcome. A named producer terminates instead, because a new session would fence
    /// itself.
    async fn renew_identities(&mut self) -> Result<(), Error> {
        loop {
            let Some(index) = self.session.lock().needing_identity() else { return Ok(()) };
            if !self.session.settings.name.is_empty() {
                let message = "earlier events are missing: this named producer's sequence cannot continue";
                self.end(Error::unknown(message));
                return Ok(());
            }
            // This request is not on the stream, so its error says nothing about the batches in flight there.
            let opened = open_identity(&self.client, "").await;
            let identity =
                opened.inspect_err(|error| self.session.lock().lost(&Error::Lost(error.to_string().into())))?;
            let mut finished = Vec::new();
            self.session.lock().renumber(index, identity, &mut finished);
            let unknown = finished.len();
            tracing::warn!(partition = index, unknown, "a new producer id: the outcome of earlier batches is unknown");
            self.session.complete(finished);
        }
    }

    /// Handles the end of a stream: fails the unacknowledged batches, or prepares to resend them. Returns `false` if the producer
    /// is finished.
    async fn handle_stream_error(&mut self, connection: &Connection, error: Error) -> bool {
        tracing::debug!(%error, address = %connection.address, "the publish stream ended");
        self.session.lock().lost(&error);
        if error.code() == ErrorCode::PermissionDenied && !self.client.is_interactive() {
            return self.fail_pending(&error).await;
        }
        if error.retry() == Retry::Never && !self.client.awaits_credentials(&error) {
            self.end(error);
            return false;
        }
        self.client.fail_over_on(connection, &error);
        self.expire();
        let lost = matches!(error, Error::Lost(_));
        self.last_error = Some(error);
        // Retry a first lost connection immediately, because another node is probably healthy.
        if self.tries > 0 || !lost {
            tokio::time::sleep(self.client.backoff(self.tries)).await;
        }
        self.tries = self.tries.saturating_add(1);
        true
    }

    /// Fails the pending events, and waits for further ones, which a new permission may allow. Returns `false` if none can follow.
    async fn fail_pending(&self, error: &Error) -> bool {
        let mut finished = Vec::new();
        let is_open = {
            let mut state = self.session.lock();
            state.fail_pending(error, &mut finished);
            !state.is_closing() && state.ended.is_none()
        };
        self.session.complete(finished);
        if is_open {
            self.session.work.notified().await;
        }
        is_open
    }

    fn expire(&self) {
        let mut finished = Vec::new();
        self.session.lock().expire(Instant::now(), self.last_error.as_ref(), &mut finished);
        if !finished.is_empty() {
            self.session.complete(finished);
        }
    }

    fn end(&self, error: Error) {
        let mut finished = Vec::new();
        self.session.lock().end(error, &mut finished);
        self.session.complete(finished);
    }

    fn is_finished(&self) -> bool {
        let state = self.session.lock();
        state.ended.is_some() || state.is_closing() && state.is_idle()
    }
}

fn rejects_token(answer: &PublishAnswer) -> bool {
    matches!(&answer.result, Some(publish_answer::Result::Error(error)) if error.code() == ErrorCode::Unauthenticated)
}

async fn until(deadline: Option<Instant>) {
    match deadline {
        Some(deadline) => tokio::time::sleep_until(deadline).await,
        None => std::future::pending().await,
    }
}
