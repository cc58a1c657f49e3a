//! Lends parts of the connection limits of the instances whose home is this node.

use tokio::time::Instant;
use weft_cluster_base::ids::{InstanceId, NodeId};
use weft_cluster_registry::view::ClusterView;
use weft_cluster_routing::home::Loans;
use weft_proto::internal::v1::{LoanDemand, LoansRequest, LoansResponse};

use crate::CallProxy;
use crate::call::protocol::{DivisibleLimit, Protocol};

impl<P: Protocol> CallProxy<P> {
    /// Grants or renews the loans of the node `to`.
    pub fn lend(&self, to: NodeId, request: &LoansRequest) -> LoansResponse {
        let view = self.view().clone();
        let grant = |demand| self.lend_one(&view, to, demand).unwrap_or(0) as u32;
        LoansResponse { granted: request.demands.iter().map(grant).collect() }
    }

    fn lend_one(&self, view: &ClusterView, to: NodeId, demand: &LoanDemand) -> Option<usize> {
        let id = InstanceId(demand.instance);
        let instance = view.registry.instance(id).filter(|instance| instance.home == view.me.0)?;
        let pool = self.pool(instance);
        let limit = pool.limit()?;
        if demand.seems_serial {
            limit.suspect_serial();
        }
        let is_owned = view.registry.service(&instance.namespace, &instance.service)?.is_owned();
        let is_lendable = to != view.me && instance.healthy && !is_owned && !limit.seems_serial();
        let wanted = if is_lendable { demand.wanted as usize } else { 0 };

        let now = Instant::now().into_std();
        let mut lent = self.direct.lent.lock();
        let loans = lent.entry(id).or_default();
        let offer = wanted.min(loans.available_to(to, limit.total(), limit.demand()));
        loans.record(now, to, offer.max(demand.held as usize));
        Some(offer.saturating_sub(keep_the_rest(limit, loans)))
    }

    pub(super) fn reclaim_loans(&self, view: &ClusterView) {
        let now = Instant::now().into_std();
        self.direct.lent.lock().retain(|id, loans| {
            let is_lent = loans.expire(now);
            if let Some(instance) = view.registry.instance(*id)
                && let Some(limit) = self.pool(instance).limit()
            {
                keep_the_rest(limit, loans);
            }
            is_lent
        });
    }
}

/// Leaves this node what is not lent, and returns how many more connections it still uses.
fn keep_the_rest(limit: &dyn DivisibleLimit, loans: &Loans) -> usize {
    // A previous home node can have lent more, under a higher limit.
    let rest = limit.total().saturating_sub(loans.total()).max(1);
    limit.resize(rest) - rest
}
