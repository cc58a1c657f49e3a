//! Transparent mode: which connections the packet rules redirect, and where those go.

mod name_aliases;
mod node_hosts;
mod redirection;
mod router;
mod rule_keeper;

use std::net::SocketAddr;

pub(crate) use name_aliases::NameAliases;
pub(crate) use node_hosts::NodeHosts;
pub(crate) use router::{CaptureRouter, OwnPort};
pub(crate) use rule_keeper::RuleKeeper;

use crate::Admission;

/// The packet rules that redirect the workload's connections to the agent.
pub trait CaptureRules: Send + Sync {
    /// Returns which connections the rules redirect now. They can be installed or replaced at any time.
    fn state(&self) -> RulesState;
    /// Changes the rules, unless they are [`RulesState::Fixed`].
    ///
    /// # Errors
    /// The change was not made.
    fn update(&self, update: RulesUpdate) -> Result<(), UpdateError>;
}

/// Which connections the rules redirect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RulesState {
    /// There are no rules, or those of release 0.5.0, which redirect all connections.
    Fixed,
    /// All, until they are loaded.
    Unloaded,
    /// Only those to the addresses that were added.
    Loaded,
}

/// A change of the rules.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RulesUpdate {
    /// Precedes the addition of all addresses.
    BeginLoad,
    /// Makes the rules [`RulesState::Loaded`] for a day, unless they were replaced since [`RulesUpdate::BeginLoad`].
    FinishLoad,
    /// Makes them [`RulesState::Unloaded`].
    Unload,
    /// Redirects the connections to an address, for a little more than a day.
    Add(SocketAddr),
    /// Undoes [`RulesUpdate::Add`].
    Remove(SocketAddr),
    /// Holds or refuses the new connections to an address for a few seconds, or ends that.
    Set(SocketAddr, Admission),
}

/// The reason why the rules were not changed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum UpdateError {
    /// The host has no route to the address, so the workload cannot dial it either.
    NoRoute,
    /// The rules are full or gone.
    NotApplied,
}
