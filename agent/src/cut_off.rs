//! The nodes that are cut off from the majority, and may lack changes that this agent has. They may admit a caller whose role is revoked,
//! so the agent neither calls through them nor takes their calls.

use std::collections::{BTreeMap, BTreeSet};

use parking_lot::Mutex;
use tokio::sync::watch;

#[derive(Default)]
pub(crate) struct CutOffNodes {
    /// The client addresses of the nodes that the last node with a majority could not reach, by name.
    unreachable: Mutex<BTreeMap<String, String>>,
    /// The names of those among them that are behind, or do not respond.
    outdated: watch::Sender<BTreeSet<String>>,
}

impl CutOffNodes {
    pub(crate) fn set_unreachable(&self, nodes: &BTreeMap<String, String>) {
        let mut unreachable = self.unreachable.lock();
        unreachable.clone_from(nodes);
        self.outdated
            .send_if_modified(|outdated| outdated.extract_if(.., |name| !nodes.contains_key(name)).count() > 0);
    }

    pub(crate) fn unreachable(&self) -> BTreeMap<String, String> {
        self.unreachable.lock().clone()
    }

    /// Records the result of asking an unreachable node. Returns whether it is outdated, which it is not if it has rejoined meanwhile.
    pub(crate) fn set_behind(&self, name: &str, is_behind: bool) -> bool {
        let unreachable = self.unreachable.lock();
        let is_outdated = is_behind && unreachable.contains_key(name);
        self.outdated.send_if_modified(|all| if is_outdated { all.insert(name.to_owned()) } else { all.remove(name) });
        is_outdated
    }

    /// Resolves once the node with this name is outdated.
    pub(crate) async fn await_outdated(&self, name: &str) {
        let _ = self.outdated.subscribe().wait_for(|outdated| outdated.contains(name)).await;
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    #[test]
    fn a_node_is_outdated_only_while_it_is_unreachable_and_behind() {
        let nodes = CutOffNodes::default();
        let is_outdated = || nodes.await_outdated("n3").now_or_never().is_some();
        assert!(!nodes.set_behind("n3", true) && !is_outdated());

        nodes.set_unreachable(&[("n3".to_owned(), "n3:7400".to_owned())].into());
        assert!(!nodes.set_behind("n3", false) && !is_outdated());
        assert!(nodes.set_behind("n3", true) && is_outdated());

        nodes.set_unreachable(&BTreeMap::new());
        assert!(!is_outdated());
    }
}
