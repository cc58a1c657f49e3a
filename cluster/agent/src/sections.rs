//! A node's copy of one agent's table. Its sections are shared by all agents that have them, so it costs memory and time per service.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use prost::Message;
use weft_proto::internal::v1::{SignedIdentity, TableChange};

use crate::keys;

/// A message is full once its entries have this size.
const MESSAGE_BYTES: usize = 64 << 10;

/// Entries by key.
pub(crate) type Section = BTreeMap<String, Bytes>;

pub(crate) fn entry(key: impl Into<String>, value: &impl Message) -> (String, Bytes) {
    (key.into(), value.encode_to_vec().into())
}

/// The sections of a table, by name. No key is in two of them.
#[derive(Clone, Debug, Default)]
pub struct Sections(pub(crate) BTreeMap<Arc<str>, Arc<Section>>);

impl Sections {
    /// Adds the agent's identity.
    pub fn set_identity(&mut self, identity: &SignedIdentity) {
        self.0.insert(keys::IDENTITY.into(), Arc::new([entry(keys::IDENTITY, identity)].into()));
    }

    /// Returns the messages that turn the table `sent` into this one. The last has the other fields of `last`.
    pub fn changes_since(&self, sent: &Sections, last: TableChange) -> Vec<TableChange> {
        // An alias can move to another section, so all removals come first.
        let removed = sent.entries_missing_in(self, |_, other| other.is_none()).map(|(key, _)| (key, None));
        let put = self.entries_missing_in(sent, |own, other| other != Some(own)).map(|(key, value)| (key, Some(value)));

        let mut changes = Vec::new();
        let mut change = TableChange::default();
        let mut bytes = 0;
        for (key, value) in removed.chain(put) {
            if bytes >= MESSAGE_BYTES {
                changes.push(TableChange { continues: true, ..std::mem::take(&mut change) });
                bytes = 0;
            }
            bytes += key.len() + value.map_or(0, Bytes::len);
            match value {
                Some(value) => drop(change.put.insert(key.clone(), value.clone())),
                None => change.removed.push(key.clone()),
            }
        }
        changes.push(TableChange { removed: change.removed, put: change.put, ..last });
        changes
    }

    /// Returns the entries for which `is_missing` holds, given their value and that in the same section of `other`.
    fn entries_missing_in<'a>(
        &'a self,
        other: &'a Sections,
        is_missing: fn(&Bytes, Option<&Bytes>) -> bool,
    ) -> impl Iterator<Item = (&'a String, &'a Bytes)> {
        let pairs = self.0.iter().map(|(name, own)| (own, other.0.get(name)));
        pairs.filter(|(own, other)| Some(*own) != *other).flat_map(move |(own, other)| {
            own.iter().filter(move |(key, value)| is_missing(value, other.and_then(|other| other.get(*key))))
        })
    }
}
