//! Takes one attempt to its instance: over this node's own connections, or through the instance's home node.

pub(crate) mod frames;
pub(crate) mod home_node;
pub(crate) mod link_stream;
pub(crate) mod local;
pub(crate) mod ownership;
pub(crate) mod remote;
pub(crate) mod shutdown;
