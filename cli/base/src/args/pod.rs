//! The flags of `weft inject`, and those that it passes to `weft agent`.

use std::net::IpAddr;
use std::path::PathBuf;

use clap::Args;
use weft_common::open_port::OpenPort;

use super::parse_server;

#[derive(Debug, Args)]
pub struct Inject {
    /// YAML or JSON files, directories of them, or - for stdin.
    #[arg(value_name = "FILE", required = true)]
    pub files: Vec<PathBuf>,
    /// Weft's container image. Default: `weft`, tagged with this binary's version.
    #[arg(long, env = "WEFT_AGENT_IMAGE")]
    pub image: Option<String>,
    /// Addresses at which pods reach the nodes, separated by commas.
    #[arg(long, value_name = "ADDR", env = "WEFT_AGENT_SERVER", value_delimiter = ',', value_parser = parse_server)]
    // The Service has only ready nodes, so one without a majority is reachable only by its own name.
    #[arg(default_value = "https://weft.bus.svc:7400,https://weft-0.weft-nodes.bus.svc:7400,\
        https://weft-1.weft-nodes.bus.svc:7400,https://weft-2.weft-nodes.bus.svc:7400")]
    pub agent_server: Vec<String>,
    /// Keep accepting direct connections, for clients that have no agent yet.
    #[arg(long)]
    pub permissive: bool,
    /// Leave the packet rules to Weft's CNI DaemonSet, so that the pods need no privilege.
    #[arg(long)]
    pub cni: bool,
}

#[derive(Debug, Args)]
pub struct PodFlags {
    /// Install the rules of --print-rules for this user without the nft program, and exit. Requires NET_ADMIN.
    #[arg(long, value_name = "UID", conflicts_with = "print_rules")]
    pub install_rules: Option<u32>,
    /// With --install-rules, close the ports, and refuse only the outgoing connections to the mesh of --state-dir. Use it while no agent runs.
    #[arg(long, requires = "install_rules")]
    pub incoming_only: bool,
    /// Port that the rules leave open for direct connections, or with /udp only for UDP. Repeatable.
    #[arg(long = "open", value_name = "PORT[/udp]")]
    pub open_ports: Vec<OpenPort>,
    /// Destination port whose outgoing connections the rules neither redirect nor refuse. Repeatable.
    #[arg(long = "bypass", value_name = "PORT")]
    pub bypass_ports: Vec<u16>,
    /// Address of the agent's Kubernetes pod. It replaces the IP address of --listen, and serves probes on port 7412.
    #[arg(long, value_name = "IP", env = "WEFT_POD_IP")]
    pub pod_ip: Option<IpAddr>,
    /// Kubernetes probe to run for each request to /NAME on port 7412. Repeatable.
    #[arg(long = "probe", value_name = "NAME=JSON", requires = "pod_ip")]
    pub probes: Vec<String>,
    /// List of the Kubernetes probes that decide whether the pod is ready while no node responds.
    #[arg(long, value_name = "JSON", env = "WEFT_POD_READINESS")]
    pub readiness: Option<String>,
    /// Make the running agent of this pod deregister, and exit.
    #[arg(long, requires = "pod_ip")]
    pub deregister: bool,
}
