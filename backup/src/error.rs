//! Errors of backup and restore.

use weft_common::address::redact_url;

/// A failure to create, read or restore a backup. The message states the problem and, if possible, the remedy.
#[derive(Clone, Debug, thiserror::Error)]
pub enum Error {
    /// A request to the cluster failed.
    #[error("{0}")]
    Cluster(#[from] weft_sdk::Error),
    /// The backup location cannot be reached, read or written.
    #[error("{0}")]
    Location(String),
    /// The backup, or a topic in it, does not exist.
    #[error("{0}")]
    Missing(String),
    /// An object or manifest is corrupt or missing.
    #[error("{0}")]
    Damaged(String),
    /// The arguments or the cluster's state do not allow the operation.
    #[error("{0}")]
    Refused(String),
    /// A mirror cannot continue without an operator.
    #[error("{0}")]
    Stopped(String),
    /// The cluster changed before a cut was copied, so another is needed.
    #[error("topic {topic} changed during the copy: {cause}")]
    Overtaken {
        /// The topic's name.
        topic: String,
        /// The change.
        cause: &'static str,
    },
}

impl Error {
    /// Returns the code of a failed request.
    pub(crate) fn code(&self) -> Option<weft_sdk::ErrorCode> {
        if let Error::Cluster(error) = self { Some(error.code()) } else { None }
    }
}

/// Formats an error with its causes, and removes secrets from the URLs in it.
pub(crate) fn explained(error: &dyn std::error::Error) -> String {
    let mut text = error.to_string();
    let mut cause = error.source();
    while let Some(error) = cause {
        let more = error.to_string();
        if !text.contains(&more) {
            text = format!("{text}: {more}");
        }
        cause = error.source();
    }
    text.split(' ').map(redact_url).collect::<Vec<_>>().join(" ")
}
