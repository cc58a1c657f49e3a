//! Stops a node whose data directory is an old copy, and keeps it from starting again.

use weft_proto::v1;
use weft_proto::v1::ErrorCode;

use super::Context;

/// Returns the error with which the node `name` exits if its data directory is an old copy.
pub fn old_copy_error(name: &str, reason: &str) -> String {
    format!(
        "NODE_REFUSED: the data directory of `{name}` is an old copy ({reason}) and lacks writes that the node has acknowledged. Start \
         `{name}` with an empty data directory; its replicas are rebuilt from other nodes under new IDs"
    )
}

/// Returns whether the registry rejected a registration because it knows a later start of the node.
pub(super) fn is_reported_by(error: &v1::Error) -> bool {
    // The registry's other reasons have the same code, and some of them can be corrected without emptying the directory.
    error.code() == ErrorCode::NodeRefused && error.message.contains("old copy")
}

/// Marks the data directory, because the next start may reach only peers that cannot recognize the old copy. Returns
/// the error to exit with.
pub(super) async fn reject(context: &Context, reason: String) -> String {
    let error = old_copy_error(&context.record.name, &reason);
    context.storage.reject(reason).await;
    error
}
