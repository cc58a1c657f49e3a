//! Writes rules in the syntax of the `nft` program.

use weft_agent::FLIPPED_PORT_BIT;

use super::{Chain, Family, Hook, Protocol, SET_SIZE, Set, Step, TABLE};

pub(super) fn commands(sets: &[Set], chains: &[Chain]) -> Vec<String> {
    let mut commands = ["add", "flush"].map(|verb| format!("{verb} table inet {TABLE}")).to_vec();
    for set in sets {
        let key = match set.family() {
            Some(Family::Ipv4) => "ipv4_addr . inet_service",
            Some(Family::Ipv6) => "ipv6_addr . inet_service",
            None => "nf_proto",
        };
        let name = set.name();
        commands.push(format!("add set inet {TABLE} {name} {{ type {key}; flags dynamic,timeout; size {SET_SIZE}; }}"));
    }

    for Chain { name, kind, hook, priority, rules } in chains {
        let hook = match hook {
            Hook::Input => "input",
            Hook::Forward => "forward",
            Hook::Output => "output",
            Hook::Postrouting => "postrouting",
        };
        commands.push(format!("add chain inet {TABLE} {name} {{ type {kind} hook {hook} priority {priority}; }}"));
        for rule in rules {
            let steps: Vec<String> = rule.iter().copied().map(step).collect();
            commands.push(format!("add rule inet {TABLE} {name} {}", steps.join(" ")));
        }
    }
    commands
}

fn step(step: Step) -> String {
    match step {
        Step::User(user) => format!("meta skuid {user}"),
        Step::FromLoopback => "iifname lo".into(),
        Step::ToLoopback => "oifname lo".into(),
        Step::Is(protocol) => format!("meta l4proto {}", name(protocol)),
        Step::IsNot(protocol) => format!("meta l4proto != {}", name(protocol)),
        Step::Port(protocol, port) => format!("{} dport {port}", name(protocol)),
        Step::Opens(opens) => format!("tcp flags & (syn | ack) {} syn", if opens { "==" } else { "!=" }),
        Step::Reply(port) => format!("tcp sport {port} tcp flags & rst == 0"),
        Step::NewFlow => "ct state new".into(),
        Step::Translated => "ct status dnat".into(),
        Step::OriginalPort(protocol, port) => format!("meta l4proto {} ct original proto-dst {port}", name(protocol)),
        Step::Marker(marker) => format!("udp length {}", marker.udp_length()),
        Step::LastHop(Family::Ipv4) => "ip ttl 1".into(),
        Step::LastHop(Family::Ipv6) => "ip6 hoplimit 1".into(),
        Step::In(set, protocol) => format!("{} @{}", key(set, protocol), set.name()),
        Step::Keep(set, ttl) => {
            let timeout =
                if ttl.as_secs() > 0 { format!("{}s", ttl.as_secs()) } else { format!("{}ms", ttl.as_millis()) };
            format!("update @{} {{ {} timeout {timeout} }}", set.name(), key(set, Protocol::Udp))
        }
        Step::Return => "return".into(),
        Step::Drop => "drop".into(),
        Step::Reset => "reject with tcp reset".into(),
        Step::Reject => "reject".into(),
        Step::Redirect(port) => format!("redirect to :{port}"),
        Step::ToSource(family) => format!("dnat {0} to {0} saddr : tcp dport ^ {FLIPPED_PORT_BIT}", header(family)),
        Step::FromDestination(family) => format!("snat {0} to ct original {0} daddr", header(family)),
    }
}

fn key(set: Set, protocol: Protocol) -> String {
    match set.family() {
        Some(family) => format!("{} daddr . {} dport", header(family), name(protocol)),
        None => "meta nfproto".into(),
    }
}

fn header(family: Family) -> &'static str {
    match family {
        Family::Ipv4 => "ip",
        Family::Ipv6 => "ip6",
    }
}

fn name(protocol: Protocol) -> &'static str {
    match protocol {
        Protocol::Tcp => "tcp",
        Protocol::Udp => "udp",
    }
}
