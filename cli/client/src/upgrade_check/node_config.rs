//! The configuration of one node, which no API reports. This crate does not link the node, so the caller loads it.

use std::collections::BTreeMap;

use serde_json::Value;

/// A node's configuration as this release reads it.
pub struct NodeConfig {
    /// The reasons why a node of this release would not start with it.
    pub errors: Vec<String>,
    /// `None` if an error kept the settings from loading.
    pub settings: Option<NodeSettings>,
}

/// The effective settings of a node.
#[derive(Default)]
pub struct NodeSettings {
    /// As `weft config show --json` prints them.
    pub values: Value,
    /// `FILE:LINE` for each key that the file sets.
    pub lines: BTreeMap<String, String>,
}

impl NodeSettings {
    /// Returns the value of a key such as `api.public_listen`.
    pub(super) fn value(&self, key: &str) -> &Value {
        key.split('.').fold(&self.values, |table, name| &table[name])
    }

    /// Returns whether a key has text.
    pub(super) fn is_set(&self, key: &str) -> bool {
        self.value(key).as_str().is_some_and(|text| !text.is_empty())
    }

    /// Returns a key with its value, and with its line if the file sets it.
    pub(super) fn describe(&self, key: &str) -> String {
        let setting = format!("{key} = {}", self.value(key));
        match self.lines.get(key) {
            Some(line) => format!("{line}: {setting}"),
            None => setting,
        }
    }
}
