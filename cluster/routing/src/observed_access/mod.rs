//! Records which permissions clients use, and derives least-privilege roles from that.
//!
//! Each node that enforces access has an [`AccessLedger`] of the requests that it has permitted. The node that serves
//! `weft role suggest` merges the ledgers of all nodes, and passes them to [`suggest_roles`]. The ledgers also hold the requests that
//! trial roles would deny, which [`trial_denials`] lists.

mod ledger;
mod needs;
mod suggest;
#[cfg(test)]
mod tests;
mod trial;

pub(crate) use ledger::merge;
pub use ledger::{AccessLedger, LedgerChanges};
pub use suggest::suggest_roles;
pub use trial::trial_denials;

/// The method pattern that selects every call.
const ALL_METHODS: &str = "*";
