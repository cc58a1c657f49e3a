//! The flags of `weft agent`.

use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;

use clap::{ArgGroup, Args};
use weft_api::checks::check_kind;
use weft_common::address::host_and_port;
use weft_sdk::health_check::Kind;

use super::parse_time;
use super::service::parse_pair;

#[derive(Debug, Args)]
#[command(group = ArgGroup::new("work").args(["upstreams", "ports", "capture", "deregister", "serve_pod"]).required(true).multiple(true))]
pub struct Agent {
    /// Loopback port that leads to a service's alias, such as 6379=redis:6379 or 127.0.1.2:9080=reviews:9080. The
    /// destinations `weft`, `weft-kafka` and `weft-thrift` are Weft's own APIs. Repeatable.
    #[arg(long = "upstream", value_name = "[IP:]PORT=ALIAS", value_parser = parse_upstream)]
    pub upstreams: Vec<(SocketAddr, String)>,
    /// Service that the application offers on a port, such as tcp:redis=6379 or http:reviews=9080,http:/health.
    /// It needs the rules of --print-rules, or an IP of this host, from which all callers then arrive. Many servers trust those.
    /// CHECK is as in `weft service register`, and tcp by default. Repeatable.
    #[arg(long = "serve", value_name = "SERVICE=[IP:]PORT[,CHECK]", value_parser = parse_port)]
    pub ports: Vec<AgentPort>,
    /// Serve the ports of this Kubernetes pod that service discovery finds, instead of those of --serve. The token must be
    /// bound to the pod.
    #[arg(long, conflicts_with_all = ["ports", "advertise", "metadata", "permissive", "close_ports", "listen"])]
    pub serve_pod: bool,
    /// With --serve-pod, require a role of each caller, and refuse direct TCP connections except to the ports of --open. Give it
    /// to the agent and to --print-rules.
    #[arg(long, requires = "serve_pod")]
    pub strict: bool,
    /// With --strict, refuse direct connections only to this port. Repeatable. Default: all ports.
    #[arg(long = "close", value_name = "PORT", requires = "strict")]
    pub closed_ports: Vec<u16>,
    /// Address on which nodes and other agents connect to the ports of --serve.
    #[arg(long, value_name = "IP:PORT", default_value = "0.0.0.0:7410")]
    pub listen: SocketAddr,
    /// Address at which they reach --listen. Default: the local address on the route to --server.
    #[arg(long, value_name = "HOST:PORT")]
    pub advertise: Option<String>,
    /// Availability zone of the application. The agent prefers the nodes there. Default: none.
    #[arg(long)]
    pub zone: Option<String>,
    /// Metadata entry of the instances, such as version=v2, which selects them for subsets. Repeatable.
    #[arg(long = "metadata", value_name = "NAME=VALUE", value_parser = parse_pair)]
    pub metadata: Vec<(String, String)>,
    /// Loopback port that accepts the connections which the rules of --print-rules redirect. Linux only.
    #[arg(long, value_name = "PORT", value_parser = clap::value_parser!(u16).range(1..))]
    pub capture: Option<u16>,
    /// Check that a node accepts the token, and with --serve that it has a role in the namespace, and exit.
    #[arg(long)]
    pub check: bool,
    /// Print nftables rules for an agent with these flags that runs as this user, and exit.
    #[arg(long, value_name = "UID")]
    pub print_rules: Option<u32>,
    /// With --print-rules, keep accepting direct connections to the ports of --serve.
    #[arg(long)]
    pub permissive: bool,
    /// With --print-rules, refuse new TCP and UDP connections to all ports of the host, except for --listen and --open. This
    /// includes SSH.
    #[arg(long, conflicts_with = "permissive")]
    pub close_ports: bool,
    /// Refuse new TCP and UDP connections that would leave the mesh, except for DNS and --bypass. Give it to the agent and to
    /// --print-rules.
    #[arg(long, requires = "capture")]
    pub close_destinations: bool,
    /// TCP service of --serve whose connections start with a PROXY protocol v2 header, which has the caller's address and
    /// principal. Repeatable.
    #[arg(long, value_name = "SERVICE")]
    pub proxy_protocol: Vec<String>,
    /// Private directory in which the agent keeps its key and its table, so that it can restart while no node responds.
    #[arg(long, value_name = "DIR", env = "STATE_DIRECTORY")]
    pub state_dir: Option<std::path::PathBuf>,
    /// Leave the mesh at SIGTERM, as for a host that will not return. By default, a host with packet rules stays in it for an hour.
    #[arg(long)]
    pub ephemeral: bool,
    /// Time for which open connections can delay the exit after SIGTERM, unless another agent takes over.
    #[arg(long, value_name = "TIME", default_value = "25s", value_parser = parse_time)]
    pub drain_timeout: Duration,
    #[command(flatten)]
    pub pod: super::PodFlags,
}

/// A value of `--serve`.
#[derive(Clone, Debug)]
pub struct AgentPort {
    pub service: String,
    pub address: SocketAddr,
    /// Whether the flag names an IP address.
    pub names_address: bool,
    pub check: Kind,
}

fn parse_upstream(text: &str) -> Result<(SocketAddr, String), String> {
    let parts = text
        .split_once('=')
        .filter(|(_, alias)| ["weft", "weft-kafka", "weft-thrift"].contains(alias) || host_and_port(alias).is_some());
    let (local, alias) = parts.ok_or("use [IP:]PORT=HOST:PORT, such as 6379=redis:6379")?;
    Ok((parse_loopback(local)?, alias.to_owned()))
}

fn parse_port(text: &str) -> Result<AgentPort, String> {
    let (service, rest) = text.split_once('=').ok_or("use SERVICE=PORT, such as http:reviews=9080")?;
    let (local, check) = rest.split_once(',').unwrap_or((rest, "tcp"));
    Ok(AgentPort {
        service: service.to_owned(),
        address: parse_address(local).ok_or_else(|| format!("{local:?} is not a port: use PORT or IP:PORT"))?,
        names_address: local.contains(':'),
        check: check_kind(check).map_err(|error| error.to_string())?,
    })
}

fn parse_address(text: &str) -> Option<SocketAddr> {
    let address = text.parse().ok().or_else(|| Some(SocketAddr::from((Ipv4Addr::LOCALHOST, text.parse().ok()?))));
    address.filter(|address| !address.ip().is_unspecified() && address.port() != 0)
}

/// On any other address, other machines could use the application's identity.
fn parse_loopback(text: &str) -> Result<SocketAddr, String> {
    let address = parse_address(text).filter(|address| address.ip().is_loopback());
    address.ok_or_else(|| format!("{text:?} is not a loopback port: use PORT, 127.X.Y.Z:PORT or [::1]:PORT"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fuzz_upstreams_stay_on_loopback() {
        let valid = ["6379=redis:6379", "[::1]:1=weft", "http:a=127.0.1.2:80,http:/health"];
        assert!(valid.iter().all(|text| parse_upstream(text).is_ok() != parse_port(text).is_ok()));
        assert!(["0.0.0.0:1=a:1", "0=a:1", "1=a", "a:1"].iter().all(|text| parse_upstream(text).is_err()));
        weft_fuzz::run(&valid.map(Vec::from), |input| {
            let text = String::from_utf8_lossy(input);
            assert!(parse_upstream(&text).iter().all(|(address, _)| address.ip().is_loopback()));
            assert!(parse_port(&text).iter().all(|port| port.names_address || port.address.ip().is_loopback()));
        });
    }
}
