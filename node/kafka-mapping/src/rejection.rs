//! The error of one resource in an admin request.

use weft_cluster_registry::registry::names;
use weft_kafka_wire::ErrorCode;
use weft_proto::v1::{Error, ErrorCode as WeftCode};

use crate::errors::kafka_code;

/// A Kafka error code, and the sentence that clients show with it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Rejection {
    pub code: ErrorCode,
    pub message: String,
}

impl Rejection {
    pub fn new(code: ErrorCode, message: impl Into<String>) -> Rejection {
        Rejection { code, message: message.into() }
    }

    pub fn invalid_config(message: impl Into<String>) -> Rejection {
        Rejection::new(ErrorCode::INVALID_CONFIG, message)
    }

    pub fn unknown_topic(namespace: &str, name: &str) -> Rejection {
        Rejection::new(ErrorCode::UNKNOWN_TOPIC_OR_PARTITION, format!("there is no topic {namespace}/{name}"))
    }

    /// Returns the error code and message of a response entry.
    pub fn fields<T>(result: Result<T, Rejection>) -> (ErrorCode, Option<String>) {
        match result {
            Ok(_) => (ErrorCode::NONE, None),
            Err(rejection) => (rejection.code, Some(rejection.message)),
        }
    }
}

impl From<Error> for Rejection {
    fn from(error: Error) -> Rejection {
        let code = match error.code() {
            // A quota or a limit of the registry. Retrying would hide the message until the client times out.
            WeftCode::Overloaded => ErrorCode::POLICY_VIOLATION,
            // Admin clients refresh their metadata and retry.
            WeftCode::NotOwner | WeftCode::NoOwner | WeftCode::NotReady | WeftCode::Unreachable => {
                ErrorCode::NOT_CONTROLLER
            }
            _ => kafka_code(&error),
        };
        Rejection::new(code, error.message)
    }
}

/// Checks the syntax of a topic's name.
pub fn check_topic_name(name: &str) -> Result<(), Rejection> {
    names::check_topic("topic", name).map_err(|message| Rejection::new(ErrorCode::INVALID_TOPIC_EXCEPTION, message))
}
