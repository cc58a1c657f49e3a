//! Acks with outputs: pipelines under faults, and the rules that outputs must obey.

pub(crate) mod backups;
mod limits;
mod pipeline;
mod rules;
mod state;

pub(crate) use weft_sim::workload::queries::{outputs_stored, read_all};
