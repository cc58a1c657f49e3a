//! The caller's decision: which agents a connection can go to without a node, and in which order.

use std::net::{IpAddr, SocketAddr};

use weft_cluster_routing::route::{self, Candidate, key_hash};
use weft_proto::internal::v1::table_endpoint::State;
use weft_proto::internal::v1::{AgentInstance, TableEndpoint, TableService};

use crate::{Table, keys};

/// What an agent can expect of the nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NodeLink {
    /// A node with a majority keeps the table up to date, and decides whatever the table does not.
    Current,
    /// There is no such node, so the table's health and credentials may be out of date.
    Absent,
}

/// An instance that a connection can go to.
#[derive(Clone, Debug, PartialEq)]
pub struct Target {
    /// Its service and its registered address.
    pub instance: AgentInstance,
    /// Its agent's fingerprint, and its state.
    pub endpoint: TableEndpoint,
    /// The IP address that the workload has dialled, if it is another of the instance's addresses than the registered one.
    pub dialled_ip: Option<IpAddr>,
}

/// What the caller has observed of a target.
#[derive(Clone, Copy, Debug, Default)]
pub struct Load {
    /// Its open connections there.
    pub open: u32,
    /// Whether its last attempt there has failed, recently.
    pub has_failed: bool,
}

/// The inputs of load balancing.
#[derive(Clone, Copy, Debug, Default)]
pub struct Choice<'a> {
    /// The agent's secret ID, which is the key of keyed balancing.
    pub agent_id: &'a [u8],
    /// The registered address of the instance that the destination led to last.
    pub last: Option<&'a str>,
    /// Counts the connections to the service.
    pub turn: u64,
    /// A random number.
    pub roll: u64,
}

/// The targets that a connection has not tried.
#[derive(Clone, Debug, PartialEq)]
pub struct Route {
    /// `None` if the workload has dialled an instance. The targets are then its claimants, in order.
    service: Option<TableService>,
    targets: Vec<Target>,
    /// Whether the service has limits or instances that only a node applies.
    pub prefers_node: bool,
}

impl Table {
    /// Returns the route to an alias or an address, or `None` if only a node knows it. `name_aliases` resolve to that address.
    pub fn route(&self, destination: &str, name_aliases: &[String], link: NodeLink) -> Option<Route> {
        let aliased = match (self.get::<AgentInstance>(&keys::alias(destination)), name_aliases) {
            (None, [first, others @ ..]) => {
                let service = self.get(&keys::alias(first))?;
                others.iter().all(|it| self.get(&keys::alias(it)).as_ref() == Some(&service)).then_some(())?;
                Some(service)
            }
            (aliased, _) => aliased,
        };

        let mut targets = destination.parse().map(|address| self.claimants(address)).unwrap_or_default();
        // An instance's address selects that instance, unless it is an alias of another service.
        targets
            .retain(|it| aliased.as_ref().is_none_or(|service| keys::service(service) == keys::service(&it.instance)));
        let is_dialled = !targets.is_empty();
        let named = targets.first().map(|target| target.instance.clone()).or(aliased)?;
        let service: TableService = self.get(&keys::service(&named))?;
        // A floating address may have moved to another instance since the last node has gone. Only its agent responds there.
        let dialled_ip = targets.first().filter(|it| it.instance.pod_port == 0).and_then(|it| it.dialled_ip);
        if !is_dialled || (link == NodeLink::Absent && dialled_ip.is_some()) {
            let claimants = Vec::from_iter(targets.iter().map(|target| target.instance.clone()));
            for endpoint in
                self.all::<TableEndpoint>(&keys::endpoint(&AgentInstance { address: String::new(), ..named.clone() }))
            {
                let instance =
                    AgentInstance { address: endpoint.address.clone(), pod_port: endpoint.pod_port, ..named.clone() };
                if !claimants.contains(&instance) {
                    targets.push(Target { instance, endpoint, dialled_ip });
                }
            }
        }

        if link == NodeLink::Current {
            targets.retain(|Target { endpoint, .. }| {
                !service.prefers_node && endpoint.state() != State::Down && (is_dialled || !endpoint.is_unready)
            });
        }
        let prefers_node = service.prefers_node;
        (!targets.is_empty()).then(|| Route { service: (!is_dialled).then_some(service), targets, prefers_node })
    }

    fn claimants(&self, address: SocketAddr) -> Vec<Target> {
        let target = |instance: AgentInstance| {
            let is_registered = instance.address.parse().is_ok_and(|it: SocketAddr| it.ip() == address.ip());
            let endpoint = self.get(&keys::endpoint(&instance))?;
            Some(Target { instance, endpoint, dialled_ip: (!is_registered).then(|| address.ip()) })
        };
        self.all(&keys::claims(address)).into_iter().filter_map(target).collect()
    }
}

impl Route {
    /// Returns whether the workload has dialled an instance's own address.
    pub fn is_dialled(&self) -> bool {
        self.service.is_none()
    }

    /// Returns the service of the remaining targets, if there are any.
    pub fn service(&self) -> Option<&AgentInstance> {
        self.targets.first().map(|target| &target.instance)
    }

    /// Removes and returns the next target. The healthiest come first, and among them those that have not just failed if no
    /// node could take over.
    pub fn take_next(&mut self, choice: Choice<'_>, link: NodeLink, load: impl Fn(&Target) -> Load) -> Option<Target> {
        let Some(service) = self.service else {
            return (!self.targets.is_empty()).then(|| self.targets.remove(0));
        };
        let loads = Vec::from_iter(self.targets.iter().map(load));
        // An agent of release 0.6 always fails, and gets its share through a node.
        let rank = |index: &usize| {
            let endpoint = &self.targets[*index].endpoint;
            (link == NodeLink::Current || !loads[*index].has_failed, !endpoint.is_unready, endpoint.state)
        };
        let best = (0..loads.len()).map(|index| rank(&index)).max()?;
        let eligible = Vec::from_iter((0..loads.len()).filter(|index| rank(index) == best));

        let is_last =
            |index: &&usize| service.is_sticky && choice.last == Some(&self.targets[**index].instance.address);
        let index = match eligible.iter().find(is_last) {
            Some(index) => *index,
            None => {
                let key = (service.balance() == weft_proto::v1::Balance::Keyed).then(|| key_hash(choice.agent_id));
                let describe = |position: usize| {
                    let endpoint = &self.targets[eligible[position]].endpoint;
                    // A keyed caller's state is at its instance, so it must not overflow to another.
                    let in_flight = if key.is_some() { 0 } else { loads[eligible[position]].open };
                    let hash = key_hash(endpoint.address.as_bytes());
                    Candidate { open: true, failing: false, weight: endpoint.weight, in_flight, latency_us: 0, hash }
                };
                eligible[route::choose(service.balance(), key, eligible.len(), describe, choice.turn, choice.roll)?]
            }
        };
        Some(self.targets.swap_remove(index))
    }
}
