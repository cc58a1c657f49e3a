//! Reads the cluster that a backup or a mirror copies.

pub(crate) mod cursors;
pub(crate) mod cut;
pub(crate) mod definitions;
pub(crate) mod export;
pub(crate) mod kafka_groups;
pub(crate) mod outputs;
pub(crate) mod partition_cut;
pub(crate) mod reader;
pub(crate) mod retention_hold;
