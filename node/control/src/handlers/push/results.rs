//! Settles a session's events with the results of their calls, or with a later `FinishEvent` request.

use tokio::time::Instant;
use weft_proto::v1::{HandleResponse, HandlerState, NackFrame, OffsetRange, Verdict};

use super::{BACKOFF, FinishRequest, FinishedCall, HeldEvent, PushSession, acks, cost_of, not_assigned, range_of};
use crate::handlers::PushSpec;
use crate::handlers::call::InvokeError;
use crate::handlers::outputs::{OutputRejection, RoutedResponse};

impl PushSession<'_> {
    /// Handles the result of a call.
    pub(super) fn on_call_finished(&mut self, (events, outcome): FinishedCall) {
        let shared = self.push.shared.clone();
        let first = range_of(&events[0].delivery);
        let at = self.targets.iter().position(|call| call.first == first);
        let target = at.map(|at| self.targets.swap_remove(at));
        let is_cancelled = target.as_ref().is_some_and(|target| target.cancel.is_cancelled());
        let (Some(outcome), false) = (outcome, is_cancelled) else {
            if self.is_interrupted {
                return self.fail_interrupted(&events);
            }
            for held in &events {
                self.in_calls.remove(&(held.delivery.partition, held.delivery.offset));
                self.refund(held);
            }
            return;
        };
        let error = outcome.as_ref().err();
        let probe = target.and_then(|target| target.probe);
        let was_failed_probe = error.is_some() && probe.is_some_and(|probe| probe.has_timed_out(Instant::now()));
        if self.limits.events_max == 1 && error.is_none_or(|error| error.sent) {
            self.push
                .lost_calls
                .record(&events[0].delivery, was_failed_probe || error.is_some_and(|error| error.is_lost));
        }
        match outcome {
            Ok(responses) => {
                self.backoffs = 0;
                match responses.iter().find(|routed| routed.rejection == Some(OutputRejection::Invalid)) {
                    Some(routed) => {
                        self.push.health.set(&shared, HandlerState::Failing, routed.response.reason.clone())
                    }
                    None => self.push.health.set(&shared, HandlerState::Ready, String::new()),
                }
                events.into_iter().zip(responses).for_each(|(held, response)| self.settle(&held, response));
            }
            Err(InvokeError { sent: false, reason, .. }) => {
                self.push.health.set(&shared, HandlerState::Waiting, reason);
                // Calls that a service's limit rejects together are one step, or the pause would be at its maximum at once.
                if self.backoff_until.is_none() {
                    self.backoff_until = Some(Instant::now() + BACKOFF.pause(self.backoffs, shared.jitter()));
                    self.backoffs = self.backoffs.saturating_add(1);
                }
                events.into_iter().rev().for_each(|held| self.waiting.push_front(held));
            }
            Err(InvokeError { sent: true, reason, .. }) => {
                shared.metrics.failures.inc();
                self.push.health.set(&shared, HandlerState::Failing, reason.clone());
                let mut again = RoutedResponse::retry(reason);
                again.response.postpone = was_failed_probe;
                events.iter().for_each(|held| self.settle(held, again.clone()));
            }
        }
    }

    /// Nacks the events of a call that this node cannot wait for. Otherwise they would be listed as running until their deadline.
    fn fail_interrupted(&mut self, events: &[HeldEvent]) {
        let reason = "the node stopped before the handler responded, so the job may run twice; raise node.stop_timeout above \
                      the longest job, or drain the node first";
        let PushSpec { namespace, topic_name: topic, group_name: group, .. } = &*self.push.spec;
        tracing::warn!(namespace, topic, group, events = events.len(), "{reason}");
        let mut again = RoutedResponse::retry(reason.to_owned());
        // The handler may still be working, so it gets as much time as a lost consumer would.
        again.response.delay_ms = u32::try_from(self.ack_deadline().as_millis()).unwrap_or(u32::MAX);
        events.iter().for_each(|held| self.settle(held, again.clone()));
    }

    /// Settles an event according to the handler's response.
    fn settle(&mut self, held: &HeldEvent, RoutedResponse { response, outputs, rejection }: RoutedResponse) {
        let metrics = &self.push.shared.metrics;
        let range = range_of(&held.delivery);
        let position = (range.partition, range.first);
        self.pending.grant_bytes(cost_of(held));
        let early = self.in_calls.remove(&position).and_then(|(_, early)| early);
        match response.verdict() {
            // A `FinishEvent` request implies that the handler accepted the event, even if that response was lost.
            verdict if verdict == Verdict::Accepted || early.is_some() => {
                metrics.accepted.inc();
                let until = held.since + self.ack_deadline();
                self.accepted.insert(position, (range, until));
                return early.into_iter().for_each(|early| self.apply_finish(range, early));
            }
            _ if rejection == Some(OutputRejection::Transient) => self.postpone(range, response.reason),
            Verdict::Handled => {
                metrics.handled.inc();
                // Publishers that wait for the group receive the result, or an error if it is too large.
                self.ack(range, response.result.map(|event| event.data).unwrap_or_default(), outputs);
            }
            _ => {
                metrics.refused.inc();
                self.pending.nack(nack(range, response));
            }
        }
        self.pending.credit(1);
    }

    /// Handles a client's `FinishEvent` request for an accepted event.
    pub(super) fn finish(&mut self, FinishRequest { range, response, outputs, reply }: FinishRequest) {
        let position = (range.partition, range.first);
        let accepted = self.accepted.get(&position).is_some_and(|(known, _)| *known == range);
        let is_open =
            |early: &Option<HandleResponse>| early.as_ref().is_none_or(|it| it.verdict() == Verdict::Accepted);
        let called = self.in_calls.get_mut(&position).filter(|(known, early)| *known == range && is_open(early));
        if response.verdict() == Verdict::Handled {
            // Always pass the ack to the group, which knows whether it is valid, even if it repeats one sent to an
            // earlier session.
            let request_id = acks::confirmed_ack(&mut self.pending, range, outputs);
            self.confirms.insert(request_id, reply);
        } else {
            let _ = reply.send(if accepted || called.is_some() { Ok(()) } else { Err(not_assigned()) });
        }
        match called {
            // Apply the response when the call ends. Only then may the group redeliver or dead-letter the event.
            Some((_, early)) => *early = Some(response),
            None if accepted => self.apply_finish(range, response),
            None => {}
        }
    }

    /// Applies the response of a `FinishEvent` request to an accepted event.
    fn apply_finish(&mut self, range: OffsetRange, response: HandleResponse) {
        let position = (range.partition, range.first);
        let metrics = &self.push.shared.metrics;
        match response.verdict() {
            Verdict::Accepted => {
                let until = Instant::now() + self.ack_deadline();
                self.pending.extend([range].into_iter());
                self.accepted.insert(position, (range, until));
                return;
            }
            Verdict::Handled => _ = metrics.handled.inc(),
            _ => {
                metrics.refused.inc();
                self.pending.nack(nack(range, response));
            }
        }
        self.forget(position);
    }

    /// Stops tracking an accepted event, and returns its credit.
    pub(super) fn forget(&mut self, position: (u32, u64)) {
        if self.accepted.remove(&position).is_some() {
            self.push.shared.metrics.accepted.dec();
            self.pending.credit(1);
        }
    }
}

fn nack(range: OffsetRange, response: HandleResponse) -> NackFrame {
    let HandleResponse { verdict, delay_ms, reason, postpone, .. } = response;
    let park = verdict == Verdict::Park as i32;
    NackFrame { ranges: vec![range], delay_ms, park, postpone: postpone && !park, reason, ..NackFrame::default() }
}
