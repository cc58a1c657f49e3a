//! Decides whether a caller may make a call, and with how recent a registry.

pub(crate) mod authorization;
pub(crate) mod call_checks;
pub(crate) mod commit_index;
pub(crate) mod network_rules;
