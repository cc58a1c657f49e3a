//! Single connections to instances, and their settings. `weft-mesh` pools them and routes calls to them.

pub mod config;
pub mod connection;
pub mod hop_by_hop;
pub mod instance_io;
pub mod keep_alive;
