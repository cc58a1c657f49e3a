//! The nftables rules of transparent mode. They redirect a workload's connections to the mesh, and refuse direct ones to its ports.

#[cfg(target_os = "linux")]
mod direct_connections;
mod netlink;
mod sources;
mod text;
mod updates;

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::Duration;

use weft_cli_base::args::Agent;
use weft_cli_base::failure::Failure;
use weft_common::open_port::OpenPort;
use weft_kubernetes_cli::lifecycle::PROBE_PORT;

use super::state_file::StateFile;
use updates::Marker;
pub(crate) use updates::MarkerSender;

const TABLE: &str = "weft";
/// The table that a netlink socket owns. A firewall whose file has the other name would fail to load if that had an owner.
const OWNED_TABLE: &str = "weft-owned";
const UPDATES_CHAIN: &str = "updates";
/// The most addresses in a set.
const SET_SIZE: u32 = 1 << 18;
/// Unless an agent loads them again, the rules return to redirecting everything before they forget any address.
const LOADED_TTL: Duration = Duration::from_secs(24 * 3_600);
const ADDRESS_TTL: Duration = Duration::from_secs(25 * 3_600);
/// A refusal or a hold does not outlast its agent for long.
const REFUSAL_TTL: Duration = Duration::from_secs(3);
/// Older kernels cannot delete an element from a rule, but all can let it expire.
const EXPIRED: Duration = Duration::from_millis(1);

const DNS_PORT: u16 = 53;
const DHCP_CLIENT_PORTS: [u16; 2] = [68, 546];
const DHCP_SERVER_PORTS: [u16; 2] = [67, 547];

struct Chain {
    name: &'static str,
    kind: &'static str,
    hook: Hook,
    priority: i32,
    rules: Vec<Vec<Step>>,
}

/// The values are the kernel's.
#[derive(Clone, Copy)]
enum Hook {
    Input = 1,
    Forward = 2,
    Output = 3,
    Postrouting = 4,
}

#[derive(Clone, Copy)]
enum Protocol {
    Tcp = 6,
    Udp = 17,
}

#[derive(Clone, Copy)]
enum Family {
    Ipv4 = 2,
    Ipv6 = 10,
}

#[derive(Clone, Copy)]
enum Set {
    /// The addresses and ports to redirect.
    Mesh(Family),
    /// The addresses and ports to refuse.
    Refused(Family),
    /// The addresses and ports whose new connections must wait.
    Held(Family),
    /// The families whose `Mesh` set is complete.
    Loaded,
}

const FAMILIES: [Family; 2] = [Family::Ipv4, Family::Ipv6];
const SETS: [Set; 7] = [
    Set::Mesh(Family::Ipv4),
    Set::Mesh(Family::Ipv6),
    Set::Refused(Family::Ipv4),
    Set::Refused(Family::Ipv6),
    Set::Held(Family::Ipv4),
    Set::Held(Family::Ipv6),
    Set::Loaded,
];

/// A condition or an action of a rule.
#[derive(Clone, Copy)]
enum Step {
    User(u32),
    FromLoopback,
    ToLoopback,
    Is(Protocol),
    IsNot(Protocol),
    Port(Protocol, u16),
    /// The first packet of a TCP connection, or any other.
    Opens(bool),
    /// A TCP packet from this port, other than a reset.
    Reply(u16),
    /// The first packet of a flow.
    NewFlow,
    Translated,
    /// The port before translation.
    OriginalPort(Protocol, u16),
    Marker(Marker),
    /// The packet is of this family, and has a TTL of 1.
    LastHop(Family),
    /// The packet's destination, or its family, is in the set.
    In(Set, Protocol),
    /// Puts a UDP packet's destination, or its family, into the set.
    Keep(Set, Duration),
    Return,
    Drop,
    Reset,
    Reject,
    Redirect(u16),
    /// Translates the destination to the packet's source, and restores the port.
    ToSource(Family),
    /// Translates the source to the original destination.
    FromDestination(Family),
}

impl Set {
    fn name(self) -> &'static str {
        match self {
            Set::Mesh(Family::Ipv4) => "mesh4",
            Set::Mesh(Family::Ipv6) => "mesh6",
            Set::Refused(Family::Ipv4) => "refused4",
            Set::Refused(Family::Ipv6) => "refused6",
            Set::Held(Family::Ipv4) => "held4",
            Set::Held(Family::Ipv6) => "held6",
            Set::Loaded => "loaded",
        }
    }

    /// Returns `None` for the set of families.
    fn family(self) -> Option<Family> {
        match self {
            Set::Mesh(family) | Set::Refused(family) | Set::Held(family) => Some(family),
            Set::Loaded => None,
        }
    }
}

/// `user` runs the agent, and is not redirected.
fn chains(args: &Agent, user: u32) -> Vec<Chain> {
    let filter = |name, hook, priority, rules| Chain { name, kind: "filter", hook, priority, rules };
    let nat = |name, hook, priority, rules| Chain { name, kind: "nat", hook, priority, rules };
    let mut chains = Vec::new();
    if let Some(port) = args.capture {
        // Both precede connection tracking and the host's own firewall.
        chains.push(filter(UPDATES_CHAIN, Hook::Output, -300, update_rules(user, port)));
        chains.push(filter("refusals", Hook::Output, -300, refusal_rules(user)));
        chains.push(nat("outbound", Hook::Output, -100, redirect_rules(args, user, port)));
        if args.close_destinations {
            chains.push(filter("destinations", Hook::Output, 0, destination_rules(args, user, port)));
        }
    }
    if translates_sources(args) {
        // Both translations precede those of a container runtime.
        chains.push(nat("servers", Hook::Output, -110, source_rules(user, |family| vec![Step::ToSource(family)])));
        let from_caller = |family| vec![Step::Translated, Step::FromDestination(family)];
        chains.push(nat("callers", Hook::Postrouting, 90, source_rules(user, from_caller)));
        chains.push(filter("untranslated", Hook::Output, -90, untranslated_rules(user)));
    }
    if args.strict {
        chains.push(filter("inbound", Hook::Input, 0, pod_rules(args)));
    } else if !args.permissive && !args.serve_pod {
        chains.push(filter("inbound", Hook::Input, 0, inbound_rules(args)));
        chains.push(filter("replies", Hook::Output, 0, reply_rules(args)));
        chains.push(filter("published", Hook::Forward, 0, published_rules(args)));
    }
    chains
}

/// Returns whether the rules let a server see its callers' addresses. See [`sources`].
pub(super) fn translates_sources(args: &Agent) -> bool {
    args.serve_pod || args.ports.iter().any(|port| !port.names_address)
}

/// Returns a rule for each family, which matches the connections that the agent opens for a caller.
fn source_rules(user: u32, steps: impl Fn(Family) -> Vec<Step>) -> Vec<Vec<Step>> {
    let rule = |family| [vec![Step::User(user), Step::Opens(true), Step::LastHop(family)], steps(family)].concat();
    FAMILIES.map(rule).to_vec()
}

/// A host can exempt a port from connection tracking, and so from translation. Such a connection must not reach the caller's host.
fn untranslated_rules(user: u32) -> Vec<Vec<Step>> {
    let mut rules = returns([Step::Translated]);
    rules.push(vec![Step::User(user), Step::Marker(Marker::TranslatesSources), Step::Drop]);
    rules.extend(source_rules(user, |_| vec![Step::Reset]));
    rules
}

/// The rules through which the agent changes the sets. See [`updates`].
fn update_rules(user: u32, capture: u16) -> Vec<Vec<Step>> {
    let on = |marker, steps: &[Step]| [&[Step::User(user), Step::Marker(marker)], steps, &[Step::Drop]].concat();
    let mut rules = vec![vec![Step::IsNot(Protocol::Udp), Step::Return]];
    for family in FAMILIES {
        rules.extend([
            on(Marker::Add, &[Step::Keep(Set::Mesh(family), ADDRESS_TTL)]),
            on(Marker::Remove, &[Step::Keep(Set::Mesh(family), EXPIRED)]),
            on(Marker::Refuse, &[Step::Keep(Set::Refused(family), REFUSAL_TTL)]),
            on(Marker::Hold, &[Step::Keep(Set::Held(family), REFUSAL_TTL)]),
            on(Marker::Admit, &[Step::Keep(Set::Refused(family), EXPIRED), Step::Keep(Set::Held(family), EXPIRED)]),
            on(Marker::Load, &[Step::In(Set::Mesh(family), Protocol::Udp), Step::Keep(Set::Loaded, LOADED_TTL)]),
        ]);
    }
    rules.extend([
        on(Marker::Unload, &[Step::Keep(Set::Loaded, EXPIRED)]),
        on(Marker::IsLoaded, &[Step::In(Set::Loaded, Protocol::Udp)]),
        on(Marker::IsInstalled, &[]),
        vec![
            Step::ToLoopback,
            Step::Port(Protocol::Udp, capture),
            Step::Marker(Marker::IsInstalledForAnyone),
            Step::Drop,
        ],
    ]);
    rules
}

fn refusal_rules(user: u32) -> Vec<Vec<Step>> {
    let mut rules = returns([Step::Opens(false), Step::User(user)]);
    rules.extend(FAMILIES.map(|family| vec![Step::In(Set::Refused(family), Protocol::Tcp), Step::Reset]));
    rules.extend(FAMILIES.map(|family| vec![Step::In(Set::Held(family), Protocol::Tcp), Step::Drop]));
    rules
}

fn redirect_rules(args: &Agent, user: u32, capture: u16) -> Vec<Vec<Step>> {
    // A host's first NAT rule starts connection tracking, which takes an open connection's next packet for a new one.
    let mut skipped = vec![Step::User(user), Step::ToLoopback, Step::IsNot(Protocol::Tcp), Step::Opens(false)];
    skipped.extend(args.pod.bypass_ports.iter().map(|port| Step::Port(Protocol::Tcp, *port)));

    let mut rules = returns(skipped);
    rules.extend(FAMILIES.map(|family| vec![Step::In(Set::Mesh(family), Protocol::Tcp), Step::Redirect(capture)]));
    rules.push(vec![Step::In(Set::Loaded, Protocol::Tcp), Step::Return]);
    rules.push(vec![Step::Is(Protocol::Tcp), Step::Redirect(capture)]);
    rules
}

fn destination_rules(args: &Agent, user: u32, capture: u16) -> Vec<Vec<Step>> {
    let mut open = vec![Step::User(user), Step::ToLoopback];
    open.extend(args.pod.bypass_ports.iter().chain(&[DNS_PORT]).flat_map(|port| both_protocols(Step::Port, *port)));
    open.extend(DHCP_SERVER_PORTS.map(|port| Step::Port(Protocol::Udp, port)));

    let mut rules = returns(open);
    rules.push(vec![Step::Translated, Step::Port(Protocol::Tcp, capture), Step::Return]);
    rules.extend([vec![Step::Opens(true), Step::Reset], vec![Step::Is(Protocol::Udp), Step::NewFlow, Step::Reject]]);
    rules
}

/// Returns the served ports that other hosts must not reach directly.
fn closed_ports(args: &Agent) -> BTreeSet<u16> {
    let is_open = |port: &u16| args.pod.open_ports.iter().any(|open| open.for_tcp() == Some(*port));
    args.ports.iter().map(|port| port.address.port()).filter(|port| !is_open(port)).collect()
}

/// Returns the rules that admit the traffic of `--open`.
fn open_rules(args: &Agent, step: fn(Protocol, u16) -> Step) -> Vec<Vec<Step>> {
    let steps = |port: &OpenPort| {
        port.for_tcp().map(|number| step(Protocol::Tcp, number)).into_iter().chain([step(Protocol::Udp, port.number)])
    };
    returns(args.pod.open_ports.iter().flat_map(steps))
}

fn inbound_rules(args: &Agent) -> Vec<Vec<Step>> {
    let mut rules = returns([Step::FromLoopback]);
    rules.extend(open_rules(args, Step::Port));
    for port in closed_ports(args) {
        rules.extend([
            vec![Step::Port(Protocol::Tcp, port), Step::Reset],
            vec![Step::NewFlow, Step::Port(Protocol::Udp, port), Step::Reject],
        ]);
    }
    if args.close_ports {
        rules.extend(returns([Step::Port(Protocol::Tcp, args.listen.port())]));
        rules.extend(returns(DHCP_CLIENT_PORTS.map(|port| Step::Port(Protocol::Udp, port))));
        rules
            .extend([vec![Step::Opens(true), Step::Reset], vec![Step::Is(Protocol::Udp), Step::NewFlow, Step::Reject]]);
    }
    rules
}

/// A server must send nothing more on the direct connections that were open before its port was closed.
fn reply_rules(args: &Agent) -> Vec<Vec<Step>> {
    let mut rules = returns([Step::ToLoopback, Step::Translated]);
    rules.extend(closed_ports(args).into_iter().map(|port| vec![Step::Reply(port), Step::Reset]));
    rules
}

fn pod_rules(args: &Agent) -> Vec<Vec<Step>> {
    let own = [args.listen.port(), PROBE_PORT];
    let mut rules = returns([Step::FromLoopback]);
    rules.extend(returns(own.map(|port| Step::Port(Protocol::Tcp, port))));
    rules.extend(open_rules(args, Step::Port));
    // A closed port's number may also be the local one of an outgoing connection.
    rules.extend(args.closed_ports.iter().flat_map(|port| refusals(&[], Step::Port, *port)));
    if args.closed_ports.is_empty() {
        rules
            .extend([vec![Step::Opens(true), Step::Reset], vec![Step::Is(Protocol::Udp), Step::NewFlow, Step::Reject]]);
    }
    rules
}

/// Closes the ports that the host forwards to containers.
fn published_rules(args: &Agent) -> Vec<Vec<Step>> {
    let mut rules = open_rules(args, Step::OriginalPort);
    if !args.close_ports {
        let closed = closed_ports(args).into_iter();
        rules.extend(closed.flat_map(|port| refusals(&[Step::Translated], Step::OriginalPort, port)));
        return rules;
    }
    rules.push(vec![Step::Translated, Step::Opens(true), Step::Reset]);
    rules.push(vec![Step::Translated, Step::Is(Protocol::Udp), Step::NewFlow, Step::Reject]);
    rules
}

/// Returns the rules that refuse new connections to a port. That includes UDP, over which a server may offer HTTP/3.
fn refusals(conditions: &[Step], step: fn(Protocol, u16) -> Step, port: u16) -> [Vec<Step>; 2] {
    [
        [conditions, &[Step::Opens(true), step(Protocol::Tcp, port), Step::Reset]].concat(),
        [conditions, &[Step::NewFlow, step(Protocol::Udp, port), Step::Reject]].concat(),
    ]
}

fn both_protocols(step: fn(Protocol, u16) -> Step, port: u16) -> [Step; 2] {
    [step(Protocol::Tcp, port), step(Protocol::Udp, port)]
}

/// Returns a rule for each condition, which ends the chain.
fn returns(conditions: impl IntoIterator<Item = Step>) -> Vec<Vec<Step>> {
    conditions.into_iter().map(|condition| vec![condition, Step::Return]).collect()
}

fn sets(args: &Agent) -> &'static [Set] {
    if args.capture.is_some() { &SETS } else { &[] }
}

/// Returns the commands for `nft -f`. They replace the rules of an earlier run, and keep the addresses in its sets.
pub(super) fn commands(args: &Agent, user: u32) -> Vec<String> {
    text::commands(sets(args), &chains(args, user))
}

/// Has the effect of [`commands`], without the `nft` program, which Weft's image lacks. Also resets the direct connections to the
/// ports that it closes.
pub(crate) fn install(args: &Agent, user: u32) -> Result<(), Failure> {
    install_with(args, user, None)
}

/// Of the outgoing connections, refuses only those to the addresses in the agent's last state. A boot needs the others.
pub(super) fn install_without_agent(args: Agent, user: u32) -> Result<(), Failure> {
    let store = args.state_dir.clone().map(|directory| StateFile { directory });
    let args = Agent { close_destinations: false, ..args };
    match store.map_or(Ok(None), |store| weft_agent::saved_addresses(&store)) {
        Ok(None) => install_with(&Agent { capture: None, ..args }, user, None),
        Ok(addresses) => install_with(&args, user, args.capture.and(addresses)),
        Err(error) => {
            eprintln!(
                "warning: cannot use the agent's state, so all outgoing connections fail until it starts: {error}"
            );
            install_with(&args, user, None)
        }
    }
}

fn install_with(args: &Agent, user: u32, addresses: Option<Vec<SocketAddr>>) -> Result<(), Failure> {
    let is_partial = args.pod.incoming_only;
    let rules = netlink::Rules { sets: sets(args), chains: chains(args, user), is_partial, addresses };
    rules.install().map_err(|error| {
        Failure::failed(format!(
            "cannot install the rules: {error}; this requires NET_ADMIN, and Linux 5.2 or later with nftables"
        ))
    })?;
    #[cfg(target_os = "linux")]
    if !args.permissive
        && !args.serve_pod
        && let Err(error) = direct_connections::reset(&closed_ports(args))
    {
        eprintln!(
            "warning: cannot reset the direct connections to the served ports, so idle clients keep waiting: {error}"
        );
    }
    Ok(())
}
