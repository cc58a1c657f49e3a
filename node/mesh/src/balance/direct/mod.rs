//! Direct calls: the client's node dials an instance itself, under a loan from the home node's connection limit (ADR 040).

mod lending;
mod path;
mod reach;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use parking_lot::{Mutex, RwLock};
use tokio::sync::Notify;
use tokio::time::{Instant, sleep};
use weft_cluster_base::ids::{InstanceId, NodeId};
use weft_cluster_registry::view::ClusterView;
use weft_cluster_routing::home::Loans;
use weft_proto::internal::v1::control_request::Request;
use weft_proto::internal::v1::control_response::Response;
use weft_proto::internal::v1::{CallProtocol, LoanDemand, LoansRequest};
use weft_proto::v1::ErrorCode;

use self::path::DirectPath;
pub(crate) use self::reach::{Reach, is_host_scoped, shares_host};
use super::balancer::Member;
use crate::call::failure::CallError;
use crate::call::protocol::Protocol;
use crate::{CallProxy, PoolContext};

/// The shortest time between two rounds of renewals.
const RENEWAL_PAUSE: Duration = Duration::from_millis(20);
const RENEWAL_TIMEOUT: Duration = Duration::from_millis(500);

pub(crate) struct DirectState<P> {
    context: Arc<PoolContext>,
    paths: RwLock<BTreeMap<InstanceId, Arc<DirectPath<P>>>>,
    renewal_due: Notify,
    /// The loans for the instances whose home is this node.
    lent: Mutex<BTreeMap<InstanceId, Loans>>,
}

impl<P> DirectState<P> {
    pub(crate) fn new(shared: &PoolContext) -> Self {
        let context = Arc::new(PoolContext { is_borrower: true, failed: Arc::new(|_, _| ()), ..shared.clone() });
        DirectState { context, paths: RwLock::default(), renewal_due: Notify::new(), lent: Mutex::default() }
    }
}

impl PoolContext {
    /// Returns whether a pool may open another connection. Direct calls leave half of the node's connections to the calls that have
    /// no other path, because every node may call every instance.
    pub(crate) fn may_connect(&self) -> bool {
        !self.is_borrower || self.metrics.connections_open.get() < i64::from(self.config.connections_total_max / 2)
    }
}

impl<P: Protocol> CallProxy<P> {
    /// Returns the direct path to `member`, if a call can take it now.
    pub(crate) async fn direct_path(&self, member: &Member) -> Option<Arc<DirectPath<P>>> {
        let (Reach::Direct { shares_host }, Some(_)) = (member.reach, P::DIRECT) else { return None };
        let find = |paths: &BTreeMap<InstanceId, Arc<DirectPath<P>>>| {
            let is_current = |path: &&Arc<DirectPath<P>>| {
                path.shares_host == shares_host && path.pool.matches_record(&member.instance)
            };
            paths.get(&member.id()).filter(is_current).cloned()
        };
        let known = find(&self.direct.paths.read());
        if known.is_none() && !self.direct.context.may_connect() {
            return None;
        }
        let path = known.unwrap_or_else(|| {
            let mut paths = self.direct.paths.write();
            find(&paths).unwrap_or_else(|| {
                let path = Arc::new(DirectPath::new(&member.instance, shares_host, self.direct.context.clone()));
                paths.insert(member.id(), path.clone());
                self.start_probe(path.clone());
                path
            })
        });
        path.admits().await.then_some(path)
    }

    /// Records the result of a direct attempt, and returns whether the home node should take the call instead.
    pub(crate) fn falls_back(&self, path: &DirectPath<P>, result: &Result<(), CallError>) -> bool {
        let failed = match result {
            Ok(()) | Err(CallError::Reset(_)) => {
                path.record_success();
                self.metrics().direct.inc();
                return false;
            }
            Err(CallError::Gone) => return false,
            Err(CallError::Failed(failed)) => failed,
        };
        match failed.error.code() {
            ErrorCode::Overloaded if path.may_grow() && self.direct.context.may_connect() => {
                self.direct.renewal_due.notify_one()
            }
            ErrorCode::Overloaded => {}
            ErrorCode::Unreachable | ErrorCode::OutcomeUnknown => path.record_failure(),
            _ => return false,
        }
        failed.not_sent
    }

    fn start_probe(&self, path: Arc<DirectPath<P>>) {
        let direct = self.direct.clone();
        self.router.shared.tasks.spawn("call path probe", async move {
            path.probe(&direct.context).await;
            direct.renewal_due.notify_one();
        });
    }

    /// Reclaims expired loans, drops unused paths, and has the others renewed.
    pub(crate) fn sweep_direct(&self, view: &ClusterView) {
        self.reclaim_loans(view);
        self.direct.paths.write().retain(|id, path| {
            let Some(instance) = view.registry.instance(*id) else { return false };
            let has_calls = Arc::strong_count(path) > 1;
            if !has_calls && (path.is_unused() || instance.home == view.me.0) {
                return false;
            }
            if path.sweep(weft_cluster_routing::route::is_in_service(instance)) {
                self.start_probe(path.clone());
            }
            self.direct.renewal_due.notify_one();
            true
        });
    }

    /// Renews all loans, with one request per home node, until the node stops.
    pub(crate) async fn renew_loans(self, protocol: CallProtocol) {
        loop {
            self.direct.renewal_due.notified().await;
            let view = self.view().clone();
            let mut by_home = BTreeMap::<NodeId, Vec<_>>::new();
            for (id, path) in self.direct.paths.read().iter() {
                if let Some((instance, demand)) = view.registry.instance(*id).zip(path.demand()) {
                    by_home.entry(NodeId(instance.home)).or_default().push((path.clone(), demand));
                }
            }
            join_all(by_home.into_iter().map(|(home, paths)| self.renew_at(home, protocol, paths))).await;
            sleep(RENEWAL_PAUSE).await;
        }
    }

    async fn renew_at(&self, home: NodeId, protocol: CallProtocol, paths: Vec<(Arc<DirectPath<P>>, LoanDemand)>) {
        let requested = Instant::now();
        let request =
            LoansRequest { protocol: protocol.into(), demands: paths.iter().map(|(_, demand)| *demand).collect() };
        let granted = if home == self.router.me {
            // This node has become the home node, and its earlier calls still count.
            self.lend(home, &request).granted
        } else {
            match self.router.links.control_request(home, Request::Loans(request), RENEWAL_TIMEOUT).await {
                Ok(Some(Response::Loans(response))) => response.granted,
                _ => Vec::new(),
            }
        };
        for (index, (path, _)) in paths.iter().enumerate() {
            // The home node counts a recalled loan until the next request.
            if path.settle(requested, granted.get(index).copied()) {
                self.direct.renewal_due.notify_one();
            }
        }
    }
}
