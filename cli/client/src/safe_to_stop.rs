//! `weft cluster safe-to-stop`.

use std::time::Duration;

use serde_json::json;
use tokio::time::Instant;
use weft_cli_base::failure::Failure;
use weft_cli_base::output::Output;
use weft_sdk::{CheckNodeStopResponse, Cluster, ErrorCode};

const POLL_INTERVAL: Duration = Duration::from_millis(500);

pub(super) async fn run(cluster: &Cluster, node: &str, wait: Duration, output: &mut Output) -> Result<(), Failure> {
    let deadline = Instant::now() + wait;
    let check = loop {
        match wait_for_replicas(cluster, node, deadline).await {
            Ok(check) => break check,
            Err(error) if is_final(error.code()) || Instant::now() >= deadline => return Err(error.into()),
            Err(_) => tokio::time::sleep(POLL_INTERVAL).await,
        }
    };

    let object =
        json!({"node": node, "safe": check.safe, "reasons": check.reasons, "is_temporary": check.is_temporary});
    if check.safe {
        return output.print_result(&object, format_args!("node {node} is safe to stop"));
    }
    if output.json {
        output.line(object)?;
    }
    Err(Failure::failed(format!("node {node} is not safe to stop: {}", check.reasons.join("; "))))
}

fn is_final(code: ErrorCode) -> bool {
    matches!(
        code,
        ErrorCode::NotFound | ErrorCode::FeatureLevel | ErrorCode::Unauthenticated | ErrorCode::PermissionDenied
    )
}

/// Repeats the check while the cluster needs `node` only until other replicas are back, but not beyond `deadline`. Returns the last
/// result.
///
/// # Errors
/// Returns the first error of a request.
pub async fn wait_for_replicas(
    cluster: &Cluster,
    node: &str,
    deadline: Instant,
) -> Result<CheckNodeStopResponse, weft_sdk::Error> {
    loop {
        let check = cluster.check_stop(node).await?;
        let left = deadline.saturating_duration_since(Instant::now());
        if !check.is_temporary || left.is_zero() {
            return Ok(check);
        }
        tokio::time::sleep(left.min(POLL_INTERVAL)).await;
    }
}
