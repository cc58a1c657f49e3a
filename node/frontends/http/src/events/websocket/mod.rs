//! Events over WebSocket: JSON frames both ways, for observers and for consumers of groups.

mod connection;
mod consume;
mod observe;
#[cfg(test)]
mod tests;
mod unacked;

pub(super) use consume::consume;
pub(super) use observe::observe;
