//! `weft namespace`.

use bytesize::ByteSize;
use clap::Subcommand;

#[derive(Debug, Subcommand)]
pub enum Namespace {
    /// Set, list and delete namespace quotas.
    #[command(subcommand)]
    Quota(Quota),
}

#[derive(Debug, Subcommand)]
pub enum Quota {
    /// Replace all quotas of a namespace. Omitted quotas are unlimited.
    ///
    /// Rate and connection limits apply to the whole cluster, whichever nodes the clients use.
    #[command(
        after_help = "Example:
  weft namespace quota set shop --topics 100 --publish-bytes 50MB/s --calls 1000/s",
        group = clap::ArgGroup::new("bounds")
            .required(true)
            .multiple(true)
            .args(["topics", "publish_bytes", "calls", "connections", "stored_bytes"])
    )]
    Set {
        /// Namespace name.
        name: String,
        /// Maximum number of topics. Existing topics are kept. Default: unlimited.
        #[arg(long, value_name = "N", value_parser = parse_count)]
        topics: Option<u32>,
        /// Maximum publish rate in bytes per second, such as 50MB/s. Default: unlimited.
        #[arg(long, value_name = "SIZE/s", value_parser = parse_bytes)]
        publish_bytes: Option<u64>,
        /// Maximum number of service calls per second, such as 1000/s. Default: unlimited.
        #[arg(long, value_name = "N/s", value_parser = parse_rate)]
        calls: Option<u32>,
        /// Maximum number of client connections. A connection counts against the first namespace in which it publishes,
        /// subscribes or calls. Existing connections are kept. Default: unlimited.
        #[arg(long, value_name = "N", value_parser = parse_count)]
        connections: Option<u32>,
        /// Maximum size of all topics, counting one replica, such as 10GiB. Above it, publishes are rejected. Default:
        /// unlimited.
        #[arg(long, value_name = "SIZE", value_parser = parse_size)]
        stored_bytes: Option<u64>,
    },
    /// List the quotas of all namespaces.
    List,
    /// Remove all quotas of a namespace.
    Delete {
        /// Namespace name.
        name: String,
    },
}

fn parse_bytes(text: &str) -> Result<u64, String> {
    parse_size(text.trim_end_matches("/s")).map_err(|_| invalid_limit("a rate above 0, such as 50MB/s"))
}

fn parse_size(text: &str) -> Result<u64, String> {
    let size = text.parse::<ByteSize>().ok().map(|size| size.as_u64());
    size.filter(|bytes| *bytes > 0).ok_or_else(|| invalid_limit("a size above 0, such as 10GiB"))
}

fn parse_rate(text: &str) -> Result<u32, String> {
    parse_count(text.trim_end_matches("/s")).map_err(|_| invalid_limit("a rate above 0, such as 1000/s"))
}

fn parse_count(text: &str) -> Result<u32, String> {
    text.parse().ok().filter(|count| *count > 0).ok_or_else(|| invalid_limit("a number above 0"))
}

/// Rejects 0 with both alternatives, because it could mean either unlimited or nothing.
fn invalid_limit(wanted: &str) -> String {
    format!(
        "expected {wanted}; omit the flag for no limit, or revoke roles with `weft grant remove` to deny \
     access"
    )
}
