//! Applies the edits of a request to a topic's Kafka settings.

use std::collections::BTreeSet;

use weft_cluster_registry::registry::State;
use weft_cluster_registry::registry::limits::KAFKA_SETTINGS_BYTES_MAX;
use weft_cluster_registry::registry::names::shown;
use weft_kafka_wire::ErrorCode;

use super::TopicConfig;
use super::definitions::{self, Allowed, MAX_COMPACTION_LAG_MS, MIN_COMPACTION_LAG_MS, PARTITIONER, items};
use crate::rejection::Rejection;

/// Ends the client ID with which MirrorMaker creates and configures its copies of topics.
const MIRROR_MAKER_CLIENT: &str = "replication-target-admin";

/// A change to one setting.
#[derive(Clone, Copy, Debug)]
pub struct ConfigEdit<'a> {
    pub name: &'a str,
    pub operation: ConfigOperation,
    pub value: Option<&'a str>,
}

/// The operation that a `ConfigEdit` applies to its setting.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ConfigOperation {
    Set,
    /// Restores the default.
    Delete,
    /// Adds items to a list.
    Append,
    /// Removes items from a list.
    Subtract,
}

impl<'a> ConfigEdit<'a> {
    pub fn set(name: &'a str, value: Option<&'a str>) -> ConfigEdit<'a> {
        ConfigEdit { name, operation: ConfigOperation::Set, value }
    }
}

/// The circumstances that determine which edits are accepted.
#[derive(Clone, Copy, Debug)]
pub struct EditRules {
    /// The cluster's replication factor.
    pub(super) replication: u32,
    /// The client copies settings that another cluster has validated, and would stop copying the topic if one were rejected.
    pub(super) is_mirror: bool,
}

impl EditRules {
    pub fn new(registry: &State, client_id: &str) -> EditRules {
        EditRules { replication: registry.replication(), is_mirror: client_id.ends_with(MIRROR_MAKER_CLIENT) }
    }
}

impl TopicConfig {
    /// Returns the defaults, except for the partitioner, which cannot be changed.
    pub fn reset(mut self) -> TopicConfig {
        self.overrides.retain(|name, _| name == PARTITIONER);
        self
    }

    /// Applies the edits of one request.
    pub fn edited(mut self, edits: &[ConfigEdit<'_>], rules: EditRules) -> Result<TopicConfig, Rejection> {
        let mut names = BTreeSet::new();
        for edit in edits {
            if !names.insert(edit.name) {
                let message = format!("the setting {} appears twice; set it once", shown(edit.name));
                return Err(Rejection::new(ErrorCode::INVALID_REQUEST, message));
            }
            self.apply(edit, rules)?;
        }

        let bytes: usize = self.overrides.iter().map(|(name, value)| name.len() + value.len()).sum();
        if bytes > KAFKA_SETTINGS_BYTES_MAX {
            let message = format!("the settings have {bytes} bytes; use at most {KAFKA_SETTINGS_BYTES_MAX}");
            return Err(Rejection::invalid_config(message));
        }
        if self.integer(MIN_COMPACTION_LAG_MS) > self.integer(MAX_COMPACTION_LAG_MS) {
            let message = format!("{MIN_COMPACTION_LAG_MS} exceeds {MAX_COMPACTION_LAG_MS}; lower it");
            return Err(Rejection::invalid_config(message));
        }
        Ok(self)
    }

    fn apply(&mut self, edit: &ConfigEdit<'_>, rules: EditRules) -> Result<(), Rejection> {
        let ConfigEdit { name, operation, value } = *edit;
        // As in Kafka, even for an unknown name. MirrorMaker deletes every setting that has its default in the source cluster.
        if operation == ConfigOperation::Delete {
            self.overrides.remove(name);
            return Ok(());
        }
        let Some(value) = value.map(str::trim) else {
            return Err(Rejection::invalid_config(format!("the setting {} is null; give it a value", shown(name))));
        };
        let definition = definitions::find(name);
        let is_list = definition.is_some_and(|definition| matches!(definition.allowed, Allowed::ListOf(_)));
        let value = match operation {
            ConfigOperation::Set => value.to_owned(),
            _ if is_list && value.len() <= KAFKA_SETTINGS_BYTES_MAX => edited_list(self.value(name), operation, value),
            _ => {
                return Err(Rejection::invalid_config(format!(
                    "the setting {} is not a list; set its value",
                    shown(name)
                )));
            }
        };

        let unknown =
            || Rejection::invalid_config(format!("{} is not a topic setting that Weft knows; remove it", shown(name)));
        let normalized =
            definition.ok_or_else(unknown).and_then(|definition| definition.normalize(&value, rules.replication));
        let value = if rules.is_mirror { normalized.unwrap_or(value) } else { normalized? };
        self.overrides.insert(name.to_owned(), value);
        Ok(())
    }
}

fn edited_list(list: &str, operation: ConfigOperation, changes: &str) -> String {
    let mut list: Vec<&str> = items(list).collect();
    for change in items(changes) {
        match operation {
            ConfigOperation::Append if list.contains(&change) => {}
            ConfigOperation::Append => list.push(change),
            _ => list.retain(|item| *item != change),
        }
    }
    list.join(",")
}
