//! Hedging: races a second attempt against a first one that is slow to respond.

use std::future::{pending, poll_fn};
use std::pin::{Pin, pin};
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep};
use weft_host::BoxFuture;

use super::attempt::{AttemptContext, AttemptEnd, AttemptStart, AttemptState};
use super::buffered::Body;
use super::outcome::AttemptHistory;
use crate::CallProxy;
use crate::balance::selection::Alternatives;
use crate::call::body::{BodyPart, BodySink, BodySource, CallClient, ReplayableRequest, TransferError, transfer};
use crate::call::failure::CallError;
use crate::call::protocol::Protocol;
use crate::call::relay::while_connected;

impl<P: Protocol> CallProxy<P> {
    /// Makes an attempt, and another one if there is no response after `delay`. The first response that is not held for a
    /// retry goes to the client, and the other attempt is cancelled.
    pub(crate) async fn hedged_attempt(
        &self,
        context: &AttemptContext<'_, P>,
        start: AttemptStart,
        delay: Duration,
        body: Bytes,
        client: &mut impl CallClient<P>,
        history: &mut AttemptHistory,
    ) -> AttemptEnd<P> {
        history.last = AttemptState::default();
        let mut racers = vec![self.racer(context, start, body.clone(), history)];
        let mut timer = pin!(sleep(delay));
        let mut may_hedge = true;
        let mut first_failure: Option<(AttemptEnd<P>, AttemptState)> = None;
        loop {
            let event = poll_fn(|task| {
                for (index, racer) in racers.iter_mut().enumerate() {
                    if let Poll::Ready(piece) = racer.poll_piece(task) {
                        return Poll::Ready(Some((index, piece)));
                    }
                }
                if may_hedge { timer.as_mut().poll(task).map(|()| None) } else { Poll::Pending }
            });
            let event = while_connected(client, pin!(event)).await;
            match event {
                Err(gone) => return gone.into(),
                Ok(None) => {
                    may_hedge = false;
                    if let Some(start) = self.start_hedge(context, history) {
                        racers.push(self.racer(context, start, body.clone(), history));
                    }
                }
                Ok(Some((index, Some(ResponsePiece::Head(head, end))))) => {
                    let winner = racers.swap_remove(index);
                    racers.clear();
                    return winner.deliver(head, end, client, &mut history.last).await;
                }
                Ok(Some((index, _))) => {
                    let ended = racers.swap_remove(index).finish().await;
                    history.may_have_run |= !matches!(&ended.0.result, Err(CallError::Failed(it)) if it.not_sent);
                    if !racers.is_empty() {
                        if let Some(response) = &ended.0.held {
                            history.pushback.record(response, ended.1.response.status, &*self.router.host);
                        }
                        first_failure = Some(ended);
                        continue;
                    }
                    // An instance's error response is more useful to the client than a broken connection.
                    let (end, state) = first_failure.filter(|_| ended.0.result.is_err()).unwrap_or(ended);
                    history.last = state;
                    return end;
                }
            }
        }
    }

    /// Chooses the instance for the second attempt, if there is one and the retry budget allows it.
    fn start_hedge(&self, context: &AttemptContext<'_, P>, history: &mut AttemptHistory) -> Option<AttemptStart> {
        let now = Instant::now();
        let selection = context.selection(&history.tried, now);
        if selection.alternatives() != Alternatives::Available
            || !context.rotation.state.may_retry(context.call, selection.now_us)
        {
            return None;
        }
        let choice = selection.choose(self.router.random()).ok()?;
        history.attempts += 1;
        self.router.shared.metrics.hedges.inc();
        Some(AttemptStart { choice: Some(choice), may_retry: true, number: history.attempts, at: now })
    }

    fn racer<'a>(
        &'a self,
        context: &'a AttemptContext<'a, P>,
        start: AttemptStart,
        body: Bytes,
        history: &mut AttemptHistory,
    ) -> Racer<'a, P> {
        let instance = start.choice.map(|choice| context.rotation.members[choice.index].id());
        history.mark_tried(instance);
        let (sender, pieces) = mpsc::channel(1);
        let attempt = Box::pin(async move {
            let mut request = ReplayableRequest::new(context.head, context.call.deadline, Body(Some(body)));
            let mut client = RacerClient { sender, is_answered: false };
            let mut state = AttemptState::default();
            let end = match request.gather() {
                Ok(()) => {
                    let start = AttemptStart { may_retry: true, ..start };
                    self.attempt(context, start, &mut request, &mut client, &mut state).await
                }
                Err(error) => error.into(),
            };
            (end, state)
        });
        Racer { attempt, state: AttemptState { instance, ..AttemptState::default() }, end: None, pieces }
    }
}

enum ResponsePiece<P: Protocol> {
    /// The headers, and whether there is no body.
    Head(P::Response, bool),
    Part(BodyPart<P>),
}

/// One of the racing attempts. It runs while its response is polled.
struct Racer<'a, P: Protocol> {
    attempt: BoxFuture<'a, (AttemptEnd<P>, AttemptState)>,
    state: AttemptState,
    end: Option<AttemptEnd<P>>,
    pieces: mpsc::Receiver<ResponsePiece<P>>,
}

impl<P: Protocol> Racer<'_, P> {
    fn drive(&mut self, task: &mut Context<'_>) {
        if self.end.is_none()
            && let Poll::Ready((end, state)) = Pin::new(&mut self.attempt).poll(task)
        {
            self.end = Some(end);
            self.state = state;
        }
    }

    /// Returns the next piece of the response, or `None` once the attempt has ended.
    fn poll_piece(&mut self, task: &mut Context<'_>) -> Poll<Option<ResponsePiece<P>>> {
        self.drive(task);
        self.pieces.poll_recv(task)
    }

    /// Waits for the end of an attempt that has no more to send.
    async fn finish(mut self) -> (AttemptEnd<P>, AttemptState) {
        let end = poll_fn(|task| {
            self.drive(task);
            self.end.take().map_or(Poll::Pending, Poll::Ready)
        });
        (end.await, self.state)
    }

    async fn deliver(
        mut self,
        head: P::Response,
        end: bool,
        client: &mut impl CallClient<P>,
        state: &mut AttemptState,
    ) -> AttemptEnd<P> {
        *state = self.state;
        state.response.began = Some(Instant::now());
        if let Err(gone) = client.head(head, end).await {
            return gone.into();
        }
        if !end && let Err(TransferError::Target) = transfer(&mut self, client).await {
            return CallError::Gone.into();
        }
        let (end, final_state) = self.finish().await;
        *state = final_state;
        end
    }
}

impl<P: Protocol> BodySource<P> for Racer<'_, P> {
    async fn next(&mut self) -> Result<BodyPart<P>, CallError> {
        match poll_fn(|task| self.poll_piece(task)).await {
            Some(ResponsePiece::Part(part)) => Ok(part),
            // `finish` returns the cause.
            Some(ResponsePiece::Head(..)) | None => Err(CallError::Gone),
        }
    }

    fn release(&mut self, _bytes: usize) {}

    async fn read_ahead(&mut self) -> CallError {
        poll_fn(|task| {
            self.drive(task);
            Poll::Pending
        })
        .await
    }
}

/// The client of a racing attempt.
struct RacerClient<P: Protocol> {
    sender: mpsc::Sender<ResponsePiece<P>>,
    is_answered: bool,
}

impl<P: Protocol> BodySink<P> for RacerClient<P> {
    async fn put(&mut self, part: BodyPart<P>) -> Result<(), CallError> {
        self.sender.send(ResponsePiece::Part(part)).await.map_err(|_| CallError::Gone)
    }

    async fn due(&mut self) -> Result<(), CallError> {
        pending().await
    }
}

impl<P: Protocol> CallClient<P> for RacerClient<P> {
    async fn head(&mut self, head: P::Response, end: bool) -> Result<(), CallError> {
        self.is_answered = true;
        self.sender.send(ResponsePiece::Head(head, end)).await.map_err(|_| CallError::Gone)
    }

    fn is_answered(&self) -> bool {
        self.is_answered
    }
}
