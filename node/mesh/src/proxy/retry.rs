//! The decisions around an attempt: where it goes, and whether another one follows.

use std::time::Duration;

use tokio::time::Instant;
use weft_cluster_registry::registry::names;
use weft_cluster_routing::route;
use weft_proto::v1::{Error, ErrorCode};

use super::attempt::{AttemptContext, AttemptEnd, AttemptStart};
use super::outcome::AttemptHistory;
use crate::balance::selection::Alternatives;
use crate::call::CallSpec;
use crate::call::failure::CallError;
use crate::call::protocol::Protocol;
use crate::call::verdict::Verdict;
use crate::checks::authorization::is_reflection;

/// The step after an attempt that the client has no response from.
pub(crate) enum NextStep {
    Finish,
    Retry {
        backoff: Duration,
    },
    /// The attempt reached no instance because this node's view is about to change. It does not count as an attempt.
    AwaitView,
}

/// Chooses the instance for the next attempt, and counts the attempt.
pub(crate) fn start_attempt<P: Protocol>(
    context: &AttemptContext<'_, P>,
    path: &str,
    history: &mut AttemptHistory,
    now: Instant,
) -> Result<AttemptStart, Error> {
    let AttemptContext { router, rotation, call, plan, .. } = *context;
    let mut choice = None;
    if !rotation.service.is_owned() || needs_no_owner(call, path) {
        let selection = context.selection(&history.tried, now);
        let chosen = selection.choose(router.random())?;
        if history.attempts == 0 {
            router.note_choice(call, rotation, chosen, selection.now_us);
        }
        choice = Some(chosen);
    }
    history.attempts += 1;
    let has_other = choice.is_some() && rotation.active() > history.tried.len() + 1;
    let may_retry = plan.idempotent && history.attempts < plan.attempts_max && (has_other || plan.repeats_instances());
    Ok(AttemptStart { choice, may_retry, number: history.attempts, at: now })
}

/// Returns whether any instance of an owned service can take a call: gRPC reflection and CORS preflights have no key.
fn needs_no_owner(call: &CallSpec<'_>, path: &str) -> bool {
    is_reflection(call, path)
        || (call.key.is_none() && call.method == "OPTIONS" && call.service.starts_with(names::HTTP))
}

/// Decides what follows an attempt that failed or whose response is held. A retry is taken from the budget.
pub(crate) fn next_step<P: Protocol>(
    context: &AttemptContext<'_, P>,
    start: AttemptStart,
    end: &AttemptEnd<P>,
    history: &AttemptHistory,
    replayable: bool,
    answered: bool,
) -> NextStep {
    let AttemptContext { router, rotation, call, plan, .. } = *context;
    let now = Instant::now();
    let is_owned = start.choice.is_none();
    let alternatives = match is_owned {
        true => Alternatives::None,
        false => context.selection(&history.tried, now).alternatives(),
    };
    let has_target = alternatives == Alternatives::Available || plan.repeats_instances();
    let response = &history.last.response;
    let (is_retryable, not_sent, homeless) = match &end.result {
        Err(CallError::Failed(failed)) if failed.is_redirect() => {
            return if replayable { NextStep::AwaitView } else { NextStep::Finish };
        }
        Err(CallError::Failed(failed)) => {
            let is_retryable = match failed.error.code() {
                // Calls to an owner have retried this already.
                _ if is_owned && failed.not_sent => false,
                // The attempt has waited for a connection, and would only wait at the same instance again.
                ErrorCode::Overloaded => alternatives != Alternatives::None,
                ErrorCode::Unreachable | ErrorCode::NotReady | ErrorCode::OutcomeUnknown => true,
                _ => response.timed_out,
            };
            (is_retryable, failed.not_sent, failed.home_unavailable)
        }
        Err(_) => (has_target && Verdict::of(Some(&end.result), response, false) == Verdict::Failure, false, false),
        Ok(()) => (has_target, false, false),
    };

    let left = call.deadline.map(|deadline| deadline - now);
    let is_wanted = !matches!(end.result, Err(CallError::Gone)) && (not_sent || left != Some(Duration::ZERO));
    let failed =
        route::Failed { attempts: history.attempts, not_sent, idempotent: plan.idempotent, replayable, answered };
    let Some(pushback) = history.pushback.wait(alternatives == Alternatives::Available, now, left) else {
        return NextStep::Finish;
    };
    let budget = || rotation.state.may_retry(call, router.micros(now));
    if !is_retryable || !is_wanted || !route::may_retry(failed, plan.attempts_max, budget) {
        return NextStep::Finish;
    }
    if homeless && alternatives == Alternatives::None {
        return NextStep::AwaitView;
    }
    let left_us = left.map(|left| left.as_micros() as u64);
    let backoff_us = if not_sent { 0 } else { plan.backoff_us(history.attempts, left_us, router.random()) };
    NextStep::Retry { backoff: Duration::from_micros(backoff_us).max(pushback) }
}
