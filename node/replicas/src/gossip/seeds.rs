//! Contacts the seeds repeatedly until they are members, because SWIM does not retry its first announcement.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep, timeout};
use weft_cluster_registry::view::MemberState;
use weft_host::Host;
use weft_link::{LinkError, Links};

use super::swim::Input;
use super::{GossipConfig, GossipMembers};

/// How long a name may take to resolve.
const RESOLVE_TIMEOUT: Duration = Duration::from_secs(5);
/// A seed that does not resolve or respond is logged only after this long, because the other nodes may be starting too,
/// and DNS names such as those of pods may appear after their nodes.
const WARN_AFTER: Duration = Duration::from_secs(10);
/// The maximum number of addresses tried per name.
pub(crate) const ADDRESSES_MAX: usize = 16;

/// Contacts the seeds for as long as the node runs: often while it is alone, and rarely afterwards, so that two parts
/// of a cluster that started separately still merge.
pub(super) async fn run(
    host: Arc<dyn Host>,
    links: Links,
    seeds: Vec<String>,
    config: GossipConfig,
    inputs: mpsc::Sender<Input>,
    members: watch::Receiver<GossipMembers>,
) {
    let mut unresolved = FailingSeeds::new();
    let mut silent = FailingSeeds::new();
    loop {
        let addresses = resolve(&*host, &seeds, &mut unresolved).await;
        let up: BTreeSet<SocketAddr> = {
            let members = members.borrow();
            let alive = members.values().filter(|member| member.state == MemberState::Alive);
            alive.filter_map(|member| member.peer_address.parse().ok()).collect()
        };
        let dials = addresses.into_iter().filter(|at| *at != links.me().peer_address && !up.contains(at)).map(|at| {
            let links = links.clone();
            async move { (at, links.dial(at).await) }
        });
        let dialled = futures::future::join_all(dials).await;
        // The links log rejections themselves.
        let unanswered = dialled.iter().filter(|(_, peer)| matches!(peer, Err(LinkError::NotSent(_))));
        for seed in silent.update(unanswered.map(|(at, _)| *at)) {
            tracing::warn!(
                %seed,
                "a seed does not respond; check that its node is running with this address as node.peer_listen and that UDP \
                 is allowed (retrying; logged once)"
            );
        }
        let peers = dialled.into_iter().filter_map(|(_, peer)| peer.ok());
        let answered = peers.filter(|peer| !peer.edge).map(|peer| peer.peer_address).collect();
        if inputs.send(Input::Seeds(answered)).await.is_err() {
            return;
        }
        let alone = members.borrow().len() <= 1;
        sleep(if alone { config.seed_retry } else { config.announce_period }).await;
    }
}

async fn resolve(host: &dyn Host, seeds: &[String], unresolved: &mut FailingSeeds<String>) -> BTreeSet<SocketAddr> {
    let mut found = BTreeSet::new();
    let mut reasons = BTreeMap::new();
    for seed in seeds {
        let resolved = timeout(RESOLVE_TIMEOUT, host.resolve(seed)).await;
        let reason = match resolved {
            Ok(Ok(addresses)) if !addresses.is_empty() => {
                found.extend(addresses.into_iter().take(ADDRESSES_MAX));
                continue;
            }
            Ok(Ok(_)) => "it has no address".to_owned(),
            Ok(Err(error)) => error.to_string(),
            Err(_) => format!("no response within {RESOLVE_TIMEOUT:?}"),
        };
        reasons.insert(seed.clone(), reason);
    }
    for seed in unresolved.update(reasons.keys().cloned()) {
        tracing::warn!(seed, reason = reasons[&seed], "cannot resolve a seed (retrying; logged once)");
    }
    found
}

/// For each failing seed, when it started failing, or `None` once that has been logged.
struct FailingSeeds<S>(BTreeMap<S, Option<Instant>>);

impl<S: Clone + Ord> FailingSeeds<S> {
    fn new() -> FailingSeeds<S> {
        FailingSeeds(BTreeMap::new())
    }

    /// Replaces the set of failing seeds, and returns those that are due to be logged.
    fn update(&mut self, failing: impl IntoIterator<Item = S>) -> Vec<S> {
        let before = std::mem::take(&mut self.0);
        let mut due = Vec::new();
        for seed in failing {
            let mut since = before.get(&seed).copied().unwrap_or_else(|| Some(Instant::now()));
            if since.take_if(|since| since.elapsed() >= WARN_AFTER).is_some() {
                due.push(seed.clone());
            }
            self.0.insert(seed, since);
        }
        due
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_seed_that_fails_for_long_is_named_once() {
        let mut failing = FailingSeeds::new();
        for (seeds, named) in [(&[1, 2][..], &[][..]), (&[1], &[1]), (&[1, 2], &[]), (&[1, 2], &[2]), (&[1, 2], &[])] {
            assert_eq!(failing.update(seeds.iter().copied()), named, "{seeds:?}");
            sleep(WARN_AFTER).await;
        }
    }
}
