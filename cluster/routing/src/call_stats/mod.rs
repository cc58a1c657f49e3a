//! Statistics of calls: windows on one node, their sums over the cluster, and the problems that they show.
//!
//! Each node counts the calls of its own clients in a [`CallWindow`] per service and instance. The node that serves a
//! query queries the others along a [`QueryPlan`], [`merge`]s their responses and builds the [`report`]. Every node
//! uses the same latency buckets, so percentiles are those of all calls, not averages of percentiles.

mod blame;
mod bypasses;
mod callers;
mod check_traffic;
mod histogram;
mod merge;
pub(crate) mod paths;
mod plan;
mod report;
mod routes;
mod silence;
mod tap;
#[cfg(test)]
mod tests;
mod text;
mod window;

pub use blame::{failing_routes, worst_first};
pub use bypasses::{BypassTable, format_peer, is_valid_bypass};
pub use callers::{ANONYMOUS_NAME, CallerTable, CallerTicket, HostNames};
pub use check_traffic::{check_edges, check_traffic, denial_remedy};
pub use histogram::{BUCKETS, bucket_bounds, bucket_of};
pub use merge::{RESPONSE_BYTES_MAX, merge, truncate};
pub use plan::{QueryPlan, missing_node};
pub use report::{report, subset_of};
pub use routes::{DrainedRoutes, RouteOutcome, RouteTable};
pub use silence::{ResponseSample, SilenceTimer};
pub use tap::{TAP_CALLS_MAX, TAP_LEASE_MS, TAPS_MAX, Taps, result_name, tapped_code, tapped_method, tapped_result};
pub use text::{
    TrafficProblem, format_encryption, format_latency, format_missing, format_rate, format_success, instance_state,
    is_hanging, problems, service_state,
};
pub use window::{CallSample, CallWindow, WINDOW_MS_DEFAULT, WINDOW_MS_MAX, WindowClock, WindowSpan};

/// The most routes, and the most callers, that a node tracks per service. Clients choose them, so their number must be limited.
pub const NAMES_MAX: usize = 100;
/// The longest name, which is also the longest service name.
const NAME_BYTES_MAX: usize = 255;
/// The name of the calls that have no entry of their own.
pub const OTHER_NAME: &str = "(other)";
/// How long a name is remembered after its last call, in milliseconds.
const IDLE_MS_MAX: u64 = 3_600_000;
