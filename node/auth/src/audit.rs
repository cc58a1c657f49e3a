//! Audit records of denied requests and administrative changes, which `weft_control::audit` publishes.

use std::sync::Arc;

use parking_lot::Mutex;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::registry::Registry;
use serde::Serialize;
use tokio::sync::mpsc;
use weft_batch::codes::reason;
use weft_cluster_base::caller::{Caller, Credential};
use weft_cluster_base::ids::Millis;
use weft_cluster_registry::access::{self, GroupRequest, Resource};
use weft_cluster_registry::view::ClusterView;
use weft_cluster_routing::observed_access::AccessLedger;
use weft_host::Host;
use weft_proto::v1::{Error, ErrorCode, Permission};

/// The maximum number of records waiting to be published. Further ones are dropped and counted.
const WAITING_MAX: usize = 1_000;
/// The maximum number of denials recorded per second, so that a client that retries forever cannot fill the topic.
const DENIALS_PER_SECOND: u32 = 20;

tokio::task_local! {
    /// Set by [`AuditLog::muted`] and [`AuditLog::unmuted`].
    static IS_MUTED: bool;
}

/// An action that a caller performed or attempted. It contains no token secrets.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct AuditRecord {
    /// Time in milliseconds since the Unix epoch.
    #[serde(skip)]
    pub at: Millis,
    /// Whether the request was denied by authentication or authorization.
    #[serde(skip)]
    pub is_refusal: bool,
    /// The authenticated principal, or `anonymous`.
    pub who: String,
    /// The caller's address and port. Empty if unknown.
    pub from: String,
    /// The action, such as `publish` or `create topic`.
    pub what: String,
    /// The resource, such as `topic "default/orders"`.
    pub on: String,
    /// `done`, or the error code.
    pub outcome: &'static str,
    /// The error message. Empty on success.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub why: String,
}

/// Queues audit records without blocking. The default discards them. Cheap to clone.
#[derive(Clone, Default)]
pub struct AuditLog {
    queue: Option<Arc<Inner>>,
    ledger: AccessLedger,
}

struct Inner {
    host: Arc<dyn Host>,
    records: mpsc::Sender<AuditRecord>,
    /// The current second, and the number of denials in it.
    denials: Mutex<(i64, u32)>,
    dropped: Counter,
}

impl AuditLog {
    /// Creates a log and the receiver of its records. Records beyond 1,000 queued ones are dropped and counted.
    pub fn new(host: Arc<dyn Host>) -> (AuditLog, mpsc::Receiver<AuditRecord>) {
        let (records, receiver) = mpsc::channel(WAITING_MAX);
        let inner = Inner { host, records, denials: Mutex::default(), dropped: Counter::default() };
        (AuditLog { queue: Some(Arc::new(inner)), ledger: AccessLedger::default() }, receiver)
    }

    /// Also records permitted requests, in `ledger`.
    pub fn with_ledger(self, ledger: AccessLedger) -> AuditLog {
        AuditLog { ledger, ..self }
    }

    /// Runs `work` without audit records, for requests that a user has not made, such as those that render a console page.
    /// Tasks that `work` spawns are audited.
    pub fn muted<F: Future>(work: F) -> impl Future<Output = F::Output> {
        IS_MUTED.scope(true, work)
    }

    /// Runs `work` with audit records, even within [`AuditLog::muted`].
    pub fn unmuted<F: Future>(work: F) -> impl Future<Output = F::Output> {
        IS_MUTED.scope(false, work)
    }

    /// Returns the record of permitted requests, from which `weft role suggest` derives roles.
    pub fn ledger(&self) -> &AccessLedger {
        &self.ledger
    }

    /// Registers the metric of dropped records.
    pub fn register(&self, registry: &mut Registry) {
        let Some(inner) = &self.queue else { return };
        registry.register(
            "weft_audit_left_out",
            "Number of audit records dropped because the queue was full or the rate limit for denials was exceeded",
            inner.dropped.clone(),
        );
    }

    /// Authorizes a request, and records it in the ledger or as a denial.
    ///
    /// # Errors
    /// Returns the errors of `weft_cluster_registry::access::check`.
    pub fn check(&self, view: &ClusterView, caller: &Caller, wants: Permission, on: Resource<'_>) -> Result<(), Error> {
        access::check(view, caller, wants, on).inspect_err(|denial| {
            // Observers and Kafka clients subscribe too.
            let named = if wants == Permission::Read { Permission::Subscribe } else { wants };
            let action = named.as_str_name().trim_start_matches("PERMISSION_").to_lowercase();
            self.record(caller, &action, || on.to_string(), Some(denial));
        })?;
        self.ledger.record(view, caller, wants, on);
        Ok(())
    }

    /// Authorizes the use of a consumer group by a caller that may subscribe to its topic. Records a denial.
    ///
    /// # Errors
    /// Returns the errors of `weft_cluster_registry::access::check_group`.
    pub fn check_group(&self, view: &ClusterView, caller: &Caller, request: GroupRequest<'_>) -> Result<(), Error> {
        let used = access::check_group(view, caller, request).inspect_err(|denial| {
            self.record(caller, "use group", || format!("group {} of {}", request.name, request.topic), Some(denial));
        })?;
        if used == Permission::Admin {
            self.ledger.record(view, caller, used, request.topic);
        }
        Ok(())
    }

    /// Records that a caller has used the API, which needs some role.
    pub(crate) fn record_visit(&self, view: &ClusterView, caller: &Caller) {
        self.ledger.record(view, caller, Permission::Unspecified, Resource::Anything);
    }

    /// Returns whether a caller's actions are audited. Those of nodes are not, because they are in the nodes' logs.
    pub fn is_audited(&self, caller: &Caller) -> bool {
        self.queue.is_some()
            && caller.credential != Credential::Node
            && !IS_MUTED.try_with(|is_muted| *is_muted).unwrap_or(false)
    }

    /// Records an action and its result. At most 20 denials per second are recorded.
    pub fn record(&self, caller: &Caller, action: &str, on: impl FnOnce() -> String, failure: Option<&Error>) {
        let Some(inner) = self.queue.as_ref().filter(|_| self.is_audited(caller)) else { return };
        let at = inner.host.wall();
        let is_refusal = failure.is_some_and(is_refusal);
        if is_refusal && !inner.admit_denial(at) {
            inner.dropped.inc();
            return;
        }
        let record = AuditRecord {
            at,
            is_refusal,
            who: caller.principal.to_string(),
            from: caller.remote.map_or_else(String::new, |remote| remote.to_string()),
            what: action.to_owned(),
            on: access::without_secrets(&on()),
            outcome: failure.map_or("done", |failure| reason(failure.code())),
            why: failure.map_or_else(String::new, |failure| access::without_secrets(&failure.message)),
        };
        if inner.records.try_send(record).is_err() {
            inner.dropped.inc();
        }
    }
}

impl Inner {
    /// Counts a denial, and returns whether it is within this second's limit.
    fn admit_denial(&self, Millis(now): Millis) -> bool {
        let mut denials = self.denials.lock();
        if denials.0 != now / 1_000 {
            *denials = (now / 1_000, 0);
        }
        denials.1 += 1;
        denials.1 <= DENIALS_PER_SECOND
    }
}

/// Returns whether an error is `UNAUTHENTICATED` or `PERMISSION_DENIED`.
pub fn is_refusal(error: &Error) -> bool {
    matches!(error.code(), ErrorCode::Unauthenticated | ErrorCode::PermissionDenied)
}

#[cfg(test)]
mod tests {
    use weft_host::testing::{MemoryDisk, TestHost};

    use super::*;
    use weft_api::error;

    #[test]
    fn denials_are_rate_limited_per_second() {
        let host = TestHost::new(MemoryDisk::default(), 1);
        let (audit, mut notes) = AuditLog::new(host.clone());
        let caller = Caller::anonymous().at(([10, 0, 0, 7], 5_000).into());
        let refusal = error(ErrorCode::PermissionDenied, "no");
        let mut noted = |failure: Option<&Error>, times: u32| {
            (0..times).for_each(|_| audit.record(&caller, "publish", || "topic t".into(), failure));
            std::iter::from_fn(|| notes.try_recv().ok()).collect::<Vec<_>>()
        };
        let all = noted(Some(&refusal), DENIALS_PER_SECOND + 5);
        assert_eq!(all.len() as u32, DENIALS_PER_SECOND);
        let text = serde_json::to_string(&all[0]).expect("it is plain");
        let wanted = r#"{"who":"anonymous","from":"10.0.0.7:5000","what":"publish","on":"topic t","outcome":"PERMISSION_DENIED","why":"no"}"#;
        assert_eq!(text, wanted);
        assert_eq!(noted(None, 2).len(), 2, "successful actions are not rate limited");
        host.set_wall(host.wall().0 + 1_000);
        assert_eq!(noted(Some(&refusal), 1).len(), 1);
        audit.record(&Caller::node("n1"), "publish", String::new, None);
        assert!(notes.try_recv().is_err(), "nodes are not audited");
    }

    #[test]
    fn tokens_in_records_are_replaced_by_their_id() {
        let (audit, mut notes) = AuditLog::new(TestHost::new(MemoryDisk::default(), 1));
        let token = access::Token::write(0xab, &[0xcd; 32]);
        let refusal = error(ErrorCode::NotFound, format!("there is no role \"{}\" nor weft_up", &token[..64]));
        audit.record(&Caller::anonymous(), "grant role", || format!("role r of {token}"), Some(&refusal));
        let AuditRecord { on, why, .. } = notes.try_recv().expect("it is noted");
        assert_eq!([on, why], ["role r of 00000000000000ab", "there is no role \"00000000000000ab\" nor weft_up"]);
    }
}
