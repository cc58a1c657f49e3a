//! Events over WebSocket: JSON frames in both directions, for observers and group consumers.

mod connection;
mod consume;
mod observe;
#[cfg(test)]
mod tests;

pub(super) use consume::consume;
pub(super) use observe::observe;
