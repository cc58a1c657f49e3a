//! The callbacks through which long operations report to their caller.

use std::sync::Arc;

/// Receives a message for the operator when a backup has to wait.
pub type WaitNotice = Arc<dyn Fn(&str) + Send + Sync>;

/// A callback that receives the number of event bytes processed since its last call.
pub type Progress = Arc<dyn Fn(u64) + Send + Sync>;
