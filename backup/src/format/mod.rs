//! What a backup or a checkpoint stores.

pub(crate) mod credentials;
pub(crate) mod manifest;
pub(crate) mod message;
pub(crate) mod object;
pub(crate) mod secrets;
pub(crate) mod users;
