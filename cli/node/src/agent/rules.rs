//! The nftables rules of transparent mode. They redirect a workload's connections, and refuse direct ones to its ports.

mod netlink;

use std::collections::BTreeSet;

use weft_cli_base::args::Agent;
use weft_cli_base::failure::Failure;

const TABLE: &str = "weft";

struct Chain {
    name: &'static str,
    kind: &'static str,
    hook: Hook,
    priority: i32,
    rules: Vec<Rule>,
}

/// The values are the kernel's.
#[derive(Clone, Copy)]
enum Hook {
    Input = 1,
    Output = 3,
}

#[derive(Clone, Copy)]
enum Rule {
    SkipUser(u32),
    SkipPort(u16),
    RedirectTo(u16),
    RefusePort(u16),
}

/// `user` runs the agent, and is not redirected.
fn chains(args: &Agent, user: u32) -> Vec<Chain> {
    let mut chains = Vec::new();
    if let Some(port) = args.capture {
        let mut rules = vec![Rule::SkipUser(user)];
        rules.extend(args.pod.bypass_ports.iter().copied().map(Rule::SkipPort));
        rules.push(Rule::RedirectTo(port));
        chains.push(Chain { name: "outbound", kind: "nat", hook: Hook::Output, priority: -100, rules });
    }
    if !args.permissive {
        let served: BTreeSet<u16> = args.ports.iter().map(|port| port.address.port()).collect();
        let rules =
            served.into_iter().filter(|port| !args.pod.open_ports.contains(port)).map(Rule::RefusePort).collect();
        chains.push(Chain { name: "inbound", kind: "filter", hook: Hook::Input, priority: 0, rules });
    }
    chains
}

/// Returns the commands for `nft -f`. They replace the rules of an earlier run.
pub(super) fn commands(args: &Agent, user: u32) -> Vec<String> {
    let mut commands = ["add", "delete", "add"].map(|verb| format!("{verb} table inet {TABLE}")).to_vec();
    for Chain { name, kind, hook, priority, rules } in chains(args, user) {
        let hook = match hook {
            Hook::Input => "input",
            Hook::Output => "output",
        };
        commands.push(format!("add chain inet {TABLE} {name} {{ type {kind} hook {hook} priority {priority}; }}"));
        for rule in rules {
            let rule = match rule {
                Rule::SkipUser(user) => format!("meta skuid {user} return"),
                Rule::SkipPort(port) => format!("tcp dport {port} return"),
                Rule::RedirectTo(port) => format!("oifname != lo meta l4proto tcp redirect to :{port}"),
                Rule::RefusePort(port) => format!("iifname != lo tcp dport {port} reject with tcp reset"),
            };
            commands.push(format!("add rule inet {TABLE} {name} {rule}"));
        }
    }
    commands
}

/// Has the effect of [`commands`], without the `nft` program, which Weft's image lacks.
pub(super) fn install(args: &Agent, user: u32) -> Result<(), Failure> {
    netlink::replace_table(&chains(args, user)).map_err(|error| {
        Failure::failed(format!(
            "cannot install the rules: {error}; this requires NET_ADMIN, and Linux 5.2 or later with nftables"
        ))
    })
}
