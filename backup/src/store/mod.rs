//! Where backups are stored: a directory or an S3 bucket.

pub(crate) mod directory;
pub(crate) mod encryption;
pub(crate) mod location;
pub(crate) mod lock;
pub(crate) mod outage;
pub(crate) mod paths;
pub(crate) mod s3;
pub(crate) mod stores;
