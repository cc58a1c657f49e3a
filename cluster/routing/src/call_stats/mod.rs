//! Statistics of calls: windows on one node, their sums over the cluster, and the problems that they show.
//!
//! Each node counts the calls of its own clients in a [`CallWindow`] per service and instance. The node that serves a
//! query queries the others along a [`QueryPlan`], [`merge`]s their responses and builds the [`report`]. Every node
//! uses the same latency buckets, so percentiles are those of all calls, not averages of percentiles.

mod breakdown;
mod check_traffic;
mod histogram;
mod merge;
mod plan;
mod report;
mod tap;
#[cfg(test)]
mod tests;
mod text;
mod window;

pub use breakdown::{Breakdown, NAMES_MAX, OTHER_NAME, SplitName, configured_path};
pub use check_traffic::check_traffic;
pub use histogram::{BUCKETS, bucket_bounds, bucket_of};
pub use merge::{RESPONSE_BYTES_MAX, merge, truncate};
pub use plan::{QueryPlan, missing_node};
pub use report::{report, subset_of};
pub use tap::{TAP_CALLS_MAX, TAP_LEASE_MS, TAPS_MAX, Taps, result_name, tapped_code, tapped_method, tapped_result};
pub use text::{
    TrafficProblem, format_latency, format_missing, format_rate, format_success, instance_state, problems,
    service_state,
};
pub use window::{CallSample, CallWindow, WINDOW_MS_DEFAULT, WINDOW_MS_MAX, WindowClock, WindowSpan};
