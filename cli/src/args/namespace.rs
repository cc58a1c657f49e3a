//! `weft namespace`.

use bytesize::ByteSize;
use clap::Subcommand;

#[derive(Debug, Subcommand)]
pub(crate) enum Namespace {
    /// Say how much the clients of a namespace may take.
    #[command(subcommand)]
    Quota(Quota),
}

#[derive(Debug, Subcommand)]
pub(crate) enum Quota {
    /// Set all quotas of a namespace. What is left out has no bound.
    #[command(
        after_help = "Rates and connections are of the whole cluster: each node gives its own clients an equal part.

Example:
  weft namespace quota set shop --topics 100 --publish-bytes 50MB/s --calls 1000/s --connections 500",
        group = clap::ArgGroup::new("bounds")
            .required(true)
            .multiple(true)
            .args(["topics", "publish_bytes", "calls", "connections", "stored_bytes"])
    )]
    Set {
        /// The namespace.
        name: String,
        /// Topics that it may have. Those that are there stay.
        #[arg(long, value_name = "N", value_parser = parse_count)]
        topics: Option<u32>,
        /// Bytes of events that are published in a second.
        #[arg(long, value_name = "SIZE/s", value_parser = parse_bytes)]
        publish_bytes: Option<u64>,
        /// Calls of services in a second.
        #[arg(long, value_name = "N/s", value_parser = parse_rate)]
        calls: Option<u32>,
        /// Connections of clients that publish, subscribe or call there first. Those that are there stay.
        #[arg(long, value_name = "N", value_parser = parse_count)]
        connections: Option<u32>,
        /// Bytes that its topics may hold, of one copy. With more, publishes are refused.
        #[arg(long, value_name = "SIZE", value_parser = parse_size)]
        stored_bytes: Option<u64>,
    },
    /// List the quotas.
    List,
    /// Delete the quotas of a namespace: nothing bounds it any more.
    Delete {
        /// The namespace.
        name: String,
    },
}

fn parse_bytes(text: &str) -> Result<u64, String> {
    parse_size(text.trim_end_matches("/s")).map_err(|_| wrong("a size above 0 for each second, for example 50MB/s"))
}

fn parse_size(text: &str) -> Result<u64, String> {
    let size = text.parse::<ByteSize>().ok().map(|size| size.as_u64());
    size.filter(|bytes| *bytes > 0).ok_or_else(|| wrong("a size above 0, for example 10GiB"))
}

fn parse_rate(text: &str) -> Result<u32, String> {
    parse_count(text.trim_end_matches("/s")).map_err(|_| wrong("a number above 0 for each second, for example 1000/s"))
}

fn parse_count(text: &str) -> Result<u32, String> {
    text.parse().ok().filter(|count| *count > 0).ok_or_else(|| wrong("a number above 0"))
}

/// Some write 0 to allow all, and some to allow nothing.
fn wrong(wanted: &str) -> String {
    format!("write {wanted}; for no bound leave it out, and to allow nothing take roles away (`weft grant`)")
}
