//! Makes a call under a claim on its key: renews the claim while the call runs, and then replaces it with the outcome.

use std::convert::Infallible;
use std::time::Duration;

use tokio::time::{Instant, sleep};
use weft_cluster_base::errors::error;
use weft_cluster_routing::durable::{self, AttemptOutcome, CLAIM_LEASE};
use weft_proto::internal::v1::KeyedCallRecord;
use weft_proto::v1::{Error, ErrorCode, Retry};
use weft_telemetry::GaugeGuard;

use crate::DurableCalls;
use crate::attempt::{AttemptReport, AttemptRules, ResponseMemory};
use crate::pacing::CallTurn;
use crate::request::BufferedCall;
use crate::store::{POLL_BACKOFF, RecordChange, RecordKey, StoredRecord};

/// The interval between renewals. Two can fail before the claim counts as abandoned.
const RENEW_EVERY: Duration = Duration::from_millis(CLAIM_LEASE.as_millis() as u64 * 3 / 10);
/// How long a node keeps trying to store an outcome.
const RECORD_TIMEOUT: Duration = Duration::from_secs(60);
/// The number of large responses that a node commits at a time. Each is copied several times on its way to the log.
pub(crate) const LARGE_WRITES_MAX: usize = 8;

/// A committed `RUNNING` record of this task.
pub(crate) struct KeyClaim<'a> {
    pub(crate) key: &'a RecordKey,
    pub(crate) stored: StoredRecord,
    /// When the task began to write the claim.
    pub(crate) since: Instant,
}

/// Returns the record that follows a claim, or `None` to delete it.
pub(crate) type Settle<'a> = &'a (dyn Fn(&KeyedCallRecord, &AttemptReport) -> Option<KeyedCallRecord> + Sync);

impl DurableCalls {
    /// Makes the call and stores its outcome, unless the claim has been replaced. Returns the outcome, and the key's record
    /// afterwards or the reason why that is unknown.
    pub(crate) async fn call_under(
        &self,
        mut claim: KeyClaim<'_>,
        call: &BufferedCall,
        rules: AttemptRules<'_>,
        turn: Option<CallTurn<'_>>,
        settle: Settle<'_>,
    ) -> (AttemptOutcome, Result<Option<StoredRecord>, Error>) {
        let _open = GaugeGuard::new(&self.0.metrics.open);
        let mut memory = ResponseMemory::new(self.0.responses.grant(), &self.0.large_responses);
        let mut _write = None;
        // After a slow commit or a pause, other nodes may have given up on this call. It must then not start late.
        let report = if claim.since.elapsed() >= RENEW_EVERY && !self.renew(&mut claim).await {
            AttemptReport::not_sent(error(ErrorCode::NoOwner, "this node could not renew its claim on the call's key"))
        } else {
            let calling = async {
                let began = Instant::now();
                let report = self.attempt(call, rules, &mut memory).await;
                if let Some(turn) = turn {
                    turn.finish(matches!(report.outcome, AttemptOutcome::Response(_)).then(|| began.elapsed()));
                }
                if memory.is_large() {
                    _write = self.0.large_writes.acquire().await.ok();
                }
                report
            };
            tokio::select! {
                biased;
                report = calling => report,
                never = self.keep_renewing(&mut claim) => match never {},
            }
        };

        let id = claim.stored.record.claim;
        let mut decide = |record: Option<&KeyedCallRecord>| match record.filter(|it| durable::is_claimed_by(it, id)) {
            Some(record) => settle(record, &report).map_or(RecordChange::Delete, |it| RecordChange::Put(it.into())),
            None => RecordChange::Keep,
        };
        let until = Instant::now() + RECORD_TIMEOUT;
        let mut tries = 0;
        let recorded = loop {
            match self.update(claim.key, Some(claim.stored.clone()), until, &mut decide).await {
                Err(failure) if failure.retry() == Retry::Same && Instant::now() < until => {
                    self.pause(POLL_BACKOFF, &mut tries).await;
                }
                recorded => break recorded,
            }
        };
        if let Err(failure) = &recorded {
            self.0.metrics.unrecorded.inc();
            let RecordKey { namespace, service, .. } = claim.key;
            tracing::warn!(namespace, service, reason = failure.message, "cannot store the outcome of a durable call");
        }
        (report.outcome, recorded)
    }

    async fn keep_renewing(&self, claim: &mut KeyClaim<'_>) -> Infallible {
        loop {
            sleep(RENEW_EVERY).await;
            self.renew(claim).await;
        }
    }

    /// Returns whether the claim still holds.
    async fn renew(&self, claim: &mut KeyClaim<'_>) -> bool {
        let id = claim.stored.record.claim;
        let now = self.0.parts.host.wall();
        let mut decide = |record: Option<&KeyedCallRecord>| {
            let stale = record.filter(|record| durable::is_claimed_by(record, id) && record.written_ms != now.0);
            RecordChange::put(stale.map(|record| durable::claimed(record, id, now)))
        };
        match self.update(claim.key, Some(claim.stored.clone()), Instant::now() + CLAIM_LEASE, &mut decide).await {
            Ok(Some(stored)) if durable::is_claimed_by(&stored.record, id) => {
                claim.stored = stored;
                true
            }
            _ => false,
        }
    }
}
