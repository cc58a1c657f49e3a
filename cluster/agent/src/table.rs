//! An agent's table, and the rule by which it follows nodes.

use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;

use bytes::Bytes;
use prost::Message;
use weft_cluster_registry::registry::State;
use weft_proto::internal::v1::{SignedIdentity, TableChange, TableVersion};

use crate::keys;

/// Returns a registry's position.
pub fn version_of(registry: &State) -> TableVersion {
    let (term, index) = registry.applied().map_or((0, 0), |at| (at.term, at.index));
    TableVersion { cluster_id: registry.cluster_id(), term, index }
}

/// Finds the last change of the rules in the registries that a node has had. Later entries, such as those that follow a node's stop,
/// must not keep agents from a node that has missed only them.
#[derive(Debug, Default)]
pub struct RulesVersion(Option<(Arc<State>, TableVersion)>);

impl RulesVersion {
    /// Takes the next registry, and returns the version of its tables.
    pub fn advance(&mut self, registry: &Arc<State>) -> TableVersion {
        let unchanged = self.0.take().filter(|(last, _)| registry.has_rules_of(last));
        let version = unchanged.map_or_else(|| version_of(registry), |(_, version)| version);
        self.0.insert((registry.clone(), version)).1
    }
}

/// Returns whether `version` may lack a revocation that `other` has. Another cluster, such as a standby, is never behind.
pub fn is_behind(version: TableVersion, other: TableVersion) -> bool {
    version.cluster_id == other.cluster_id && (version.term, version.index) < (other.term, other.index)
}

/// The last table that an agent has accepted. An empty one decides nothing.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Table {
    /// The values stay encoded, because few are ever read.
    entries: BTreeMap<Box<str>, Box<[u8]>>,
    version: TableVersion,
}

impl Table {
    /// The inverse of [`Table::to_change`].
    pub fn from_change(change: TableChange) -> Table {
        let mut table = Table::default();
        table.apply(change);
        table
    }

    /// Returns the whole table as one message.
    pub fn to_change(&self) -> TableChange {
        let put = self.entries.iter().map(|(key, value)| (key.to_string(), Bytes::copy_from_slice(value))).collect();
        TableChange { put, version: Some(self.version), ..TableChange::default() }
    }

    /// Returns the position that a node must have reached to have the table's rules.
    pub fn version(&self) -> TableVersion {
        self.version
    }

    /// Leaves all decisions to nodes. The version stays, so that no lagging node restores older rules.
    pub fn clear(&mut self) {
        self.entries.clear();
    }

    /// Returns the identity that the agent presents to others.
    pub fn identity(&self) -> Option<SignedIdentity> {
        self.get(keys::IDENTITY)
    }

    /// Returns whether a node has known the agent as an instance's.
    pub fn has_instances(&self) -> bool {
        self.bytes(keys::SIGNERS).is_some()
    }

    fn apply(&mut self, change: TableChange) {
        for key in &change.removed {
            self.entries.remove(key.as_str());
        }
        self.entries.extend(change.put.into_iter().map(|(key, value)| (key.into(), value[..].into())));
        self.version = change.version.unwrap_or(self.version);
    }

    pub(crate) fn bytes(&self, key: &str) -> Option<&[u8]> {
        self.entries.get(key).map(Box::as_ref)
    }

    pub(crate) fn get<M: Message + Default>(&self, key: &str) -> Option<M> {
        M::decode(self.bytes(key)?).ok()
    }

    /// Returns the values whose keys start with `prefix`, in order.
    pub(crate) fn all<M: Message + Default>(&self, prefix: &str) -> Vec<M> {
        let following = self.entries.range::<str, _>((Bound::Included(prefix), Bound::Unbounded));
        let values = following.take_while(|(key, _)| key.starts_with(prefix));
        values.filter_map(|(_, value)| M::decode(&**value).ok()).collect()
    }
}

/// The changes that arrive on one control connection.
#[derive(Debug)]
pub struct TableFeed {
    /// The node's table, until it replaces the agent's.
    staged: Option<Table>,
    /// The first messages of a change.
    incomplete: Vec<TableChange>,
}

impl Default for TableFeed {
    fn default() -> TableFeed {
        TableFeed { staged: Some(Table::default()), incomplete: Vec::new() }
    }
}

impl TableFeed {
    /// Takes a message, and returns whether `table` is now the node's. That waits until the node is not behind it.
    pub fn receive(&mut self, change: TableChange, table: &mut Table) -> bool {
        let (continues, applied) = (change.continues, change.applied);
        match &mut self.staged {
            Some(staged) => staged.apply(change),
            None => self.incomplete.push(change),
        }
        if continues {
            return false;
        }
        for change in self.incomplete.drain(..) {
            table.apply(change);
        }
        let has_rules = |staged: &mut Table| !is_behind(applied.unwrap_or(staged.version), table.version);
        if let Some(staged) = self.staged.take_if(has_rules) {
            *table = staged;
        }
        self.staged.is_none()
    }
}
