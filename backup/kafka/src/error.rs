//! Errors of the Kafka source.

use std::fmt::Display;

use weft_kafka_wire::ErrorCode;

#[derive(Debug, thiserror::Error)]
pub(crate) enum SourceError {
    /// A retry with new metadata is likely to succeed, as after a leader change.
    #[error("{0}")]
    Unavailable(String),
    /// A retry is safe, but needs a change in Kafka or in the mirror's arguments.
    #[error("{0}")]
    Blocked(String),
    /// The copy can no longer become equal to its source.
    #[error("{0}; delete the topic on the standby to copy it again")]
    Diverged(String),
    /// The copy may have keys that Kafka has deleted.
    #[error("Kafka compacted the topic while its copy was more than delete.retention.ms behind")]
    MissedTombstones,
    /// Like `Unavailable`, but only one partition is affected, possibly for a long time.
    #[error("{0}")]
    Stalled(String),
    #[error(transparent)]
    Standby(#[from] weft_backup::Error),
}

impl From<SourceError> for weft_backup::Error {
    fn from(error: SourceError) -> weft_backup::Error {
        match error {
            SourceError::Standby(error) => error,
            error => weft_backup::Error::Refused(error.to_string()),
        }
    }
}

/// Turns the error code for `subject` in a response into an error.
pub(crate) fn check(code: ErrorCode, subject: impl Display) -> Result<(), SourceError> {
    match code {
        ErrorCode::NONE => Ok(()),
        ErrorCode::TOPIC_AUTHORIZATION_FAILED
        | ErrorCode::GROUP_AUTHORIZATION_FAILED
        | ErrorCode::CLUSTER_AUTHORIZATION_FAILED => Err(SourceError::Blocked(format!(
            "Kafka denies access to {subject}; allow Read and DescribeConfigs on topics, and Describe on groups"
        ))),
        _ => Err(SourceError::Unavailable(format!("Kafka returned {code} for {subject}"))),
    }
}

pub(crate) fn omitted(subject: impl Display) -> SourceError {
    SourceError::Unavailable(format!("Kafka's response omits {subject}"))
}
