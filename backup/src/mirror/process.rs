//! The process of a mirror: repeats rounds, reports its health, and performs a planned switch.

use std::collections::BTreeSet;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tokio_util::task::AbortOnDropHandle;
use weft_proto::v1::change_mirror_request::Change;
use weft_proto::v1::{AttachMirror, MirrorPhase, MirrorPromotion, MirrorReport, MirrorStatus, MirrorTopicState};
use weft_sdk::{Client, ErrorCode, Retry};

use super::redirect::{RedirectedClients, redirect_clients};
use super::reversal::reverse_if_due;
use super::round_result::{CompletedCut, RoundResult};
use super::session::MirrorSession;
use super::switch_checks::{check_can_begin, check_can_promote, check_is_repetition};
use super::target_checks::check_target;
use super::weft_source::SOURCE_RETIRED;
use super::{
    MirrorHandle, MirrorOptions, MirrorSource, PromoteOptions, PromoteReport, fence, producers, promote, rejoin,
};
use crate::error::Error;
use crate::ids::random;

const REPORT_INTERVAL: Duration = Duration::from_secs(5);
/// A round that writes nothing for this long is reported as failing.
const STALLED_AFTER: Duration = Duration::from_secs(30);
const RETRY_PAUSE: Duration = Duration::from_secs(1);
/// The number of cuts that a round tries to copy before it counts as failed.
const CUTS_MAX: usize = 4;
/// The number of consecutive failed rounds that cancels a switch.
const SWITCH_FAILURES_MAX: usize = 5;
/// A switch stops the source after a round that was this short, or hardly shorter than the previous one.
const CAUGHT_UP: Duration = Duration::from_secs(3);

/// Follows a source until the mirror is promoted and any fence is done, or `options.stop` is cancelled. Failures of either cluster are retried.
///
/// # Errors
/// `Stopped` if the mirror needs an operator or another process has taken over. At the start, also any permanent error.
pub async fn run(target: &Client, source: &mut impl MirrorSource, options: &MirrorOptions) -> Result<(), Error> {
    let mut process = MirrorProcess::new(target, options, false);
    let outcome = options.stop.run_until_cancelled(Box::pin(process.follow(source))).await.unwrap_or(Ok(()));

    if process.reports.take().is_some() {
        let cause = || outcome.as_ref().err().map(Error::to_string).unwrap_or_default();
        let problem = process.retirement().unwrap_or_else(cause);
        let report = MirrorReport { problem, is_stopped: true, ..MirrorReport::default() };
        // If this fails, the standby notices the missing reports.
        let _ = timeout(REPORT_INTERVAL, process.mirror.change(Change::Report(report))).await;
    }
    outcome
}

/// Catches up, stops the source's writes, copies the rest, promotes the standby and redirects the source's clients. An
/// interrupted switch can be repeated.
///
/// # Errors
/// Before the promotion, any failure cancels the switch. The error states whether the source accepts writes again.
pub async fn switch(
    target: &Client,
    source: &mut impl MirrorSource,
    options: &MirrorOptions,
) -> Result<PromoteReport, Error> {
    let mut process = MirrorProcess::new(target, options, true);
    Box::pin(reverse_if_due(&process.mirror, source, options, true)).await?;
    match process.mirror.status().await? {
        Some(status) if is_promoted(&status) => Box::pin(check_is_repetition(target, source, &status)).await?,
        status => {
            Box::pin(check_can_begin(target, source, status.as_ref())).await?;
            Box::pin(process.copy_all_or_cancel(source)).await?;
        }
    }
    Box::pin(hand_over(&MirrorHandle::new(target, &options.name), source, options)).await
}

/// Completes the promotion of a switch, and moves the source's clients. Nothing here fails because of the source.
async fn hand_over(
    mirror: &MirrorHandle,
    source: &mut impl MirrorSource,
    options: &MirrorOptions,
) -> Result<PromoteReport, Error> {
    let mut warnings = Vec::new();
    let mut awaited = BTreeSet::new();
    if let Some(source) = source.as_weft() {
        match rejoin::awaited(&source.client, &mirror.client).await {
            Ok(found) => awaited = found,
            Err(error) => warnings.push(format!("Kafka consumers without committed offsets may skip events: {error}")),
        }
    }

    let holds_writes = !awaited.is_empty();
    let mut report =
        Box::pin(promote::complete(mirror, MirrorPromotion::Planned, PromoteOptions::default(), holds_writes)).await?;
    match Box::pin(redirect_clients(mirror, source)).await {
        Ok(redirected) => report.redirected = redirected,
        Err(error) => {
            warnings.push(format!("the source does not redirect its clients yet: {error}; repeat the switch"))
        }
    }
    if report.redirected == RedirectedClients::All {
        rejoin::wait(&mirror.client, &mut awaited, options).await;
    }
    if report.redirected == RedirectedClients::AllButKafka {
        warnings.push(
            "Kafka clients cannot follow, because this cluster has no Kafka listener; add one, and repeat the switch"
                .into(),
        );
    }
    rejoin::release_writes(mirror).await.map_err(|error| {
        Error::Refused(format!("the standby is promoted, but may still reject writes: {error}; repeat the switch"))
    })?;
    report.warnings.extend(warnings.into_iter().chain(rejoin::warnings(&awaited)));
    Ok(report)
}

/// Cancels a switch, and makes the source writable again. Idempotent.
///
/// # Errors
/// The promotion has begun, or the source is not the mirror's.
pub async fn cancel(target: &Client, source: &mut impl MirrorSource, options: &MirrorOptions) -> Result<(), Error> {
    cancel_as(&MirrorHandle::new(target, &options.name), source).await
}

async fn cancel_as(mirror: &MirrorHandle, source: &mut impl MirrorSource) -> Result<(), Error> {
    // The standby decides between the cancellation and the promotion, so that at most one cluster is writable.
    let status = mirror.change(Change::CancelSwitch(true)).await?.mirror.unwrap_or_default();
    check_source(&status, source).await?;
    source.resume_writes(Some(&mirror.switch_id(status.epoch).await?)).await
}

async fn check_source(mirror: &MirrorStatus, source: &mut impl MirrorSource) -> Result<(), Error> {
    let identity = source.identity().await?;
    if identity != mirror.source {
        return Err(Error::Stopped(format!(
            "mirror {} follows {}, not {identity}; check --from",
            mirror.name, mirror.source
        )));
    }
    Ok(())
}

fn is_promoted(status: &MirrorStatus) -> bool {
    status.phase() >= MirrorPhase::Promoting
}

enum Turn {
    Ours,
    Promoted,
}

struct MirrorProcess<'a> {
    mirror: MirrorHandle,
    options: &'a MirrorOptions,
    is_switch: bool,
    /// Whether the next session may replace another process.
    takes_over: bool,
    session: Option<MirrorSession>,
    problem: watch::Sender<String>,
    /// Runs once the process has attached.
    reports: Option<AbortOnDropHandle<()>>,
}

impl<'a> MirrorProcess<'a> {
    fn new(target: &Client, options: &'a MirrorOptions, is_switch: bool) -> MirrorProcess<'a> {
        let mirror = MirrorHandle { holder: random().max(1), ..MirrorHandle::new(target, &options.name) };
        let problem = watch::Sender::default();
        MirrorProcess { mirror, options, is_switch, takes_over: true, session: None, problem, reports: None }
    }

    async fn follow(&mut self, source: &mut impl MirrorSource) -> Result<(), Error> {
        loop {
            let began = Instant::now();
            let outcome = match Box::pin(self.wait_for_turn(source)).await {
                Ok(Turn::Ours) => self.round(source).await,
                Ok(Turn::Promoted) => break,
                Err(error) => Err(error),
            };
            match outcome {
                Ok(result) if result.has_backlog() => {}
                Ok(_) => sleep_until(began + self.options.interval).await,
                Err(error) if error.code() == Some(ErrorCode::ProducerFenced) => sleep(RETRY_PAUSE).await,
                Err(error) => self.pause_after(error).await?,
            }
        }
        self.reports = None;
        fence::complete(&self.mirror, source, &self.options.on_notice).await;
        Ok(())
    }

    /// Before a new session, waits for the end of another process's switch, and cancels one that has lost its process.
    async fn wait_for_turn(&mut self, source: &mut impl MirrorSource) -> Result<Turn, Error> {
        if self.reports.is_none() {
            reverse_if_due(&self.mirror, source, self.options, self.is_switch).await?;
        }
        let name = &self.options.name;
        while self.session.is_none() {
            match self.mirror.status().await? {
                Some(status) if is_promoted(&status) => {
                    (self.options.on_notice)(&format!("mirror {name} has been promoted"));
                    return Ok(Turn::Promoted);
                }
                Some(status) if status.phase() == MirrorPhase::Switching && !status.running => {
                    self.cancel_abandoned_switch(&status, source).await?;
                }
                Some(status) if status.phase() == MirrorPhase::Switching => {
                    self.set_problem("waiting for a switch to end".into());
                    sleep(RETRY_PAUSE).await;
                }
                _ if self.takes_over => break,
                Some(status) if status.holder == self.mirror.holder => break,
                Some(status) if status.holder == 0 => self.takes_over = true,
                Some(_) => {
                    return Err(Error::Stopped(format!("another process has taken over mirror {name}; run only one")));
                }
                None => return Err(Error::Stopped(format!("mirror {name} was deleted"))),
            }
        }
        Ok(Turn::Ours)
    }

    /// Retries until the source accepts writes, or another switch or a promotion has decided otherwise.
    async fn cancel_abandoned_switch(
        &self,
        status: &MirrorStatus,
        source: &mut impl MirrorSource,
    ) -> Result<(), Error> {
        check_source(status, source).await?;
        let switch = MirrorHandle { holder: status.holder, ..self.mirror.clone() };
        while let Err(error) = cancel_as(&switch, source).await {
            if matches!(
                error.code(),
                Some(ErrorCode::ProducerFenced | ErrorCode::FailedPrecondition | ErrorCode::NotFound)
            ) {
                return Ok(());
            }
            self.pause_after(error).await?;
        }
        (self.options.on_notice)("cancelled a switch whose process no longer reports; the source accepts writes");
        Ok(())
    }

    async fn copy_all_or_cancel(&mut self, source: &mut impl MirrorSource) -> Result<(), Error> {
        let cause = match self.options.stop.run_until_cancelled(Box::pin(self.copy_all(source))).await {
            Some(Ok(())) => return Ok(()),
            Some(Err(cause)) => cause,
            None => Error::Refused("the switch was interrupted".into()),
        };
        if self.reports.take().is_none() {
            return Err(cause);
        }
        Err(Error::Refused(match cancel_as(&self.mirror, source).await {
            Ok(()) => format!("{cause}; the switch is cancelled, and the source accepts writes"),
            Err(error) => {
                format!("{cause}; the source may still be read-only, because `weft mirror cancel` failed: {error}")
            }
        }))
    }

    async fn copy_all(&mut self, source: &mut impl MirrorSource) -> Result<(), Error> {
        let mut previous = Duration::MAX;
        loop {
            let began = Instant::now();
            self.copy_until(CompletedCut::Earlier, source).await?;
            let took = began.elapsed();
            if took < CAUGHT_UP || took > previous / 4 * 3 {
                break;
            }
            previous = took;
        }

        check_can_promote(&self.mirror.client, &self.open_session().revealed).await?;
        let switch = self.mirror.switch_id(self.open_session().epoch()).await?;
        (self.options.on_notice)("stopping writes at the source");
        source.stop_writes(&switch, self.options.drain).await?;
        self.copy_until(CompletedCut::Own, source).await?;
        source.confirm_stopped(&switch).await?;
        if let Some(source) = source.as_weft() {
            producers::copy_names(&source.client, &self.mirror).await?;
        }
        check_can_promote(&self.mirror.client, &self.open_session().revealed).await?;
        self.mirror.change(Change::Promote(MirrorPromotion::Planned.into())).await.map(drop)
    }

    fn open_session(&self) -> &MirrorSession {
        self.session.as_ref().expect("a round has succeeded")
    }

    /// Repeats rounds until one completes a cut with all topics. Backlogs and open transactions do not count as failures.
    async fn copy_until(&mut self, needed: CompletedCut, source: &mut impl MirrorSource) -> Result<(), Error> {
        let mut failures = 0;
        let mut awaited = None;
        loop {
            let error = match self.round(source).await {
                Ok(result) if result.completed >= needed => return Ok(()),
                Ok(result) => match result.describe(MirrorTopicState::Retrying) {
                    Some(failure) => Error::Refused(failure),
                    None => {
                        failures = 0;
                        self.wait_for_topics(&result, &mut awaited).await;
                        continue;
                    }
                },
                Err(error) if error.code() == Some(ErrorCode::ProducerFenced) => return Err(error),
                Err(error) => error,
            };
            failures += 1;
            if failures == SWITCH_FAILURES_MAX {
                return Err(error);
            }
            self.pause_after(error).await?;
        }
    }

    /// `awaited` is the last notice.
    async fn wait_for_topics(&self, result: &RoundResult, awaited: &mut Option<String>) {
        let topics = result.describe(MirrorTopicState::Copying);
        if *awaited != topics {
            (self.options.on_notice)(&format!("the switch waits: {}", topics.as_deref().unwrap_or_default()));
            *awaited = topics;
        }
        if !result.has_backlog() {
            sleep(RETRY_PAUSE).await;
        }
    }

    async fn round(&mut self, source: &mut impl MirrorSource) -> Result<RoundResult, Error> {
        self.mirror.record_progress();
        let mut session = match self.session.take() {
            Some(session) => session,
            None => Box::pin(self.attach(source)).await?,
        };
        let mut cuts = 0;
        let result = loop {
            cuts += 1;
            match Box::pin(session.round(source)).await {
                Err(Error::Overtaken { .. }) if cuts < CUTS_MAX => {}
                result => break result?,
            }
        };

        // The promotion would fail for the same reason, when the switch can no longer be cancelled.
        if self.is_switch && !session.refused.is_empty() {
            return Err(Error::Refused(session.refused.join("; ")));
        }
        self.mirror.progressed_at.send_replace(None);
        self.set_problem(session.problem(&result));
        self.session = Some(session);
        Ok(result)
    }

    async fn attach(&mut self, source: &mut impl MirrorSource) -> Result<MirrorSession, Error> {
        let identity = source.identity().await?;
        Box::pin(check_target(&self.mirror, source, &identity, self.options)).await?;
        if self.reports.is_none() {
            (self.options.check_access)().await?;
        }
        let selection = Some(self.options.selection.clone());
        let attach =
            AttachMirror { source: identity, takes_over: self.takes_over, is_switch: self.is_switch, selection };
        let status = match self.mirror.change(Change::Attach(attach)).await {
            Err(error) if error.code() == Some(ErrorCode::FailedPrecondition) => {
                return Err(Error::Stopped(error.to_string()));
            }
            response => response?.mirror.unwrap_or_default(),
        };
        if std::mem::take(&mut self.takes_over) {
            (self.options.on_notice)(&format!("mirror {} follows {}", status.name, status.source));
            self.reports =
                Some(AbortOnDropHandle::new(tokio::spawn(report(self.mirror.clone(), self.problem.subscribe()))));
        }
        if status.holder != self.mirror.holder {
            return Err(Error::Refused("another process has attached at the same time".into()));
        }
        MirrorSession::open(self.mirror.clone(), status, self.options).await
    }

    /// Reports a failure and waits, or returns it if it is permanent.
    async fn pause_after(&self, error: Error) -> Result<(), Error> {
        match &error {
            Error::Stopped(_) => return Err(error),
            Error::Cluster(cause) if self.reports.is_none() && cause.retry() == Retry::Never => return Err(error),
            _ => self.set_problem(self.retirement().unwrap_or_else(|| error.to_string())),
        }
        sleep(RETRY_PAUSE).await;
        Ok(())
    }

    /// Returns the problem of a retired source. Only a successful round ends it, because a takeover checks it without the source.
    fn retirement(&self) -> Option<String> {
        Some(self.problem.borrow().clone()).filter(|problem| problem.starts_with(SOURCE_RETIRED))
    }

    fn set_problem(&self, problem: String) {
        if *self.problem.borrow() != problem {
            (self.options.on_notice)(if problem.is_empty() { "the mirror has resumed" } else { &problem });
            self.problem.send_replace(problem);
        }
    }
}

/// Reports that the process runs, also during a long round. The rounds notice any failure.
async fn report(mirror: MirrorHandle, mut problems: watch::Receiver<String>) {
    while !matches!(timeout(REPORT_INTERVAL, problems.changed()).await, Ok(Err(_))) {
        let mut problem = problems.borrow_and_update().clone();
        let waited = mirror.progressed_at.borrow().map(|at| at.elapsed()).unwrap_or_default();
        if problem.is_empty() && waited >= STALLED_AFTER {
            problem = format!("it has copied nothing for {} s; see the output of its process", waited.as_secs());
        }
        let _ = mirror.change(Change::Report(MirrorReport { problem, ..MirrorReport::default() })).await;
    }
}
