//! The findings of `weft check` and their remedies, for the cluster and for one node's machine.

use std::collections::{BTreeMap, BTreeSet};

use weft_proto::v1::{ClusterStatus, Member, MemberState, ReachedLimit, Shard};

use crate::placement::VOTERS_MIN;
use crate::registry::limits::{REPLICAS_PER_NODE_MAX, SHARDS_MAX};

/// With fewer shards per node, whole shards are too coarse to balance the load.
const SHARDS_PER_NODE_MIN: usize = 4;
/// The zone of a node without `node.zone`.
const DEFAULT_ZONE: &str = "default";
/// The clock offset that causes a warning, in seconds. NTP keeps clocks within milliseconds.
const CLOCK_WARN_S: f64 = 0.5;
/// Beyond this offset a leader's clock is ignored: the default of `link.clock_tolerance`.
const CLOCK_BAD_S: f64 = 60.0;
/// Thresholds for the days until a certificate expires.
const CERTIFICATE_WARN_DAYS: f64 = 30.0;
const CERTIFICATE_BAD_DAYS: f64 = 7.0;
/// With this limit of open files a node can have all connections that its defaults allow.
const FILES_LIMIT: f64 = 65_536.0;
/// The share of used file descriptors at which exhaustion is imminent.
const FILES_BAD: f64 = 0.9;
/// The socket buffer size that links request, in bytes.
const SOCKET_BYTES: f64 = (4 << 20) as f64;
/// Below this a disk is nearly full. A few times the default of `storage.free_bytes_min`.
const FREE_WARN_BYTES: f64 = (5u64 << 30) as f64;
/// The size of the IPv6 and UDP headers.
const HEADER_BYTES: f64 = 48.0;

/// The severity of a finding.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Verdict {
    /// No problem.
    Ok,
    /// It works now, but will fail eventually or after another failure.
    Warn,
    /// Something does not work.
    Bad,
}

/// The result of one check.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Finding {
    /// The subject, in a word or two.
    pub about: &'static str,
    pub verdict: Verdict,
    /// The finding, as a sentence.
    pub message: String,
    /// The command or action that fixes it. Empty if none is needed.
    pub remedy: String,
}

fn finding(about: &'static str, verdict: Verdict, message: impl Into<String>, remedy: impl Into<String>) -> Finding {
    let remedy = if verdict == Verdict::Ok { String::new() } else { remedy.into() };
    Finding { about, verdict, message: message.into(), remedy }
}

/// Returns the most severe verdict whose condition holds.
fn worst(bad: bool, warn: bool) -> Verdict {
    match (bad, warn) {
        (true, _) => Verdict::Bad,
        (_, true) => Verdict::Warn,
        _ => Verdict::Ok,
    }
}

/// Checks the cluster as the node that answered sees it.
pub fn cluster(status: &ClusterStatus, members: &[Member], table: &[Shard]) -> Vec<Finding> {
    let mut findings = vec![
        health(status),
        nodes(members),
        registry(status, members),
        shards(status),
        disks(members),
        zones(members, table),
        versions(status, members),
    ];
    findings.extend(status.warnings.iter().map(|warning| {
        finding("placement", Verdict::Warn, warning, "weft cluster members    # lists the nodes and their state")
    }));
    findings.extend(shard_count(status, members));
    findings.extend(missing_zones(members));
    findings.extend(status.limits_reached.iter().map(limit));
    findings
}

/// Warns if the cluster has too few or too many shards for its nodes.
fn shard_count(status: &ClusterStatus, members: &[Member]) -> Option<Finding> {
    if let Some(Member { name, replicas, .. }) = members.iter().find(|member| member.replicas > REPLICAS_PER_NODE_MAX) {
        let message = format!("{name} holds {replicas} shard replicas, more than the limit of {REPLICAS_PER_NODE_MAX}");
        return Some(finding("shard count", Verdict::Warn, message, "add nodes to its zone"));
    }

    let nodes = members.iter().filter(|member| !member.edge && !member.draining).count();
    let shards = status.shards_total as usize;
    let replication = status.placement.map_or(VOTERS_MIN, |settings| settings.replication() as usize);
    (nodes > replication && shards < nodes * SHARDS_PER_NODE_MIN).then(|| {
        let enough = (2 * nodes * SHARDS_PER_NODE_MIN).next_power_of_two().min(SHARDS_MAX as usize);
        let remedy = format!("use fewer, larger nodes, or mirror into a new cluster with raft.shards = {enough}");
        finding("shard count", Verdict::Warn, format!("{shards} shards are too few to balance {nodes} nodes"), remedy)
    })
}

/// Warns if only some nodes have a zone, because the others then count as a zone of their own.
fn missing_zones(members: &[Member]) -> Option<Finding> {
    let core = || members.iter().filter(|member| !member.edge);
    let names: Vec<&str> = core().filter(|member| member.zone == DEFAULT_ZONE).map(|member| &*member.name).collect();
    (!names.is_empty() && names.len() < core().count()).then(|| {
        let message = format!("node.zone is not set on {}, but it is on the other nodes", names.join(", "));
        finding("zone labels", Verdict::Warn, message, "set node.zone on every node, and restart those that change")
    })
}

fn limit(ReachedLimit { limit, detail, nodes }: &ReachedLimit) -> Finding {
    let message = format!("{limit} was reached on {} in the last 10 minutes: {detail}", nodes.join(", "));
    let remedy = match limit.split_once('.') {
        Some(("quota", _)) => "reduce the namespace's use, or raise its quota: weft namespace quota set".to_owned(),
        Some(("rate_limits" | "concurrency", _)) => {
            "reduce the calls, or raise the limit in the service's policy".to_owned()
        }
        Some(_) => format!("reduce the load, add nodes, or raise {limit} in the configuration"),
        None => "this limit is fixed: delete what is unused, or spread the load (see Limits in the manual)".to_owned(),
    };
    finding("limits", Verdict::Warn, message, remedy)
}

fn health(status: &ClusterStatus) -> Finding {
    let verdict = worst(!status.healthy, false);
    let message = if status.healthy { "no known problems".into() } else { status.problems.join("; ") };
    finding("cluster", verdict, message, "weft cluster status --wait 60s    # the cluster may recover by itself")
}

fn nodes(members: &[Member]) -> Finding {
    let away = |member: &&Member| member.state() != MemberState::Alive;
    let names: Vec<&str> = members.iter().filter(away).map(|member| &*member.name).collect();
    let Some(first) = names.first() else {
        return finding("nodes", Verdict::Ok, format!("{} alive", members.len()), "");
    };
    let message = format!("{} of {} not responding: {}", names.len(), members.len(), names.join(", "));
    finding("nodes", Verdict::Bad, message, format!("restart {first}, or: weft cluster remove {first}"))
}

fn registry(status: &ClusterStatus, members: &[Member]) -> Finding {
    let voters = status.registry_voters;
    let tolerated = status.registry_failures_max;
    let message = format!("voters: {voters}; further failures tolerated: {tolerated}");
    finding("registry", worst(status.registry_leader.is_empty(), tolerated == 0), message, more_voters(members))
}

/// Returns the remedy for a registry that tolerates no further failure.
fn more_voters(members: &[Member]) -> String {
    let away = members.iter().find(|member| member.voter && member.state() != MemberState::Alive);
    if let Some(Member { name, .. }) = away {
        return format!("restart {name}, or: weft cluster remove {name}");
    }
    // Neither edge nodes nor drained ones vote.
    if members.iter().filter(|member| !member.edge && !member.draining).count() >= VOTERS_MIN {
        return "weft cluster status --wait 60s    # a voter is catching up".to_owned();
    }
    match members.iter().find(|member| member.draining) {
        None => "start a third node: weft start --seed HOST:7401".to_owned(),
        Some(Member { name, successor, .. }) if successor.is_empty() => {
            format!("{name} is drained: start a replacement node, or: weft cluster drain {name} --undo")
        }
        Some(Member { name, successor, .. }) => format!("start {successor}, the replacement for {name}"),
    }
}

fn shards(status: &ClusterStatus) -> Finding {
    let ClusterStatus { shards_total, shards_owned, shards_underreplicated, shards_failures_max, .. } = status;
    let message = format!(
        "{shards_owned} of {shards_total} owned, {shards_underreplicated} underreplicated; further node failures \
             tolerated: {shards_failures_max}"
    );
    let verdict = worst(shards_owned < shards_total, *shards_underreplicated > 0 || *shards_failures_max == 0);
    finding("shards", verdict, message, "weft cluster shards    # lists the shards and their nodes")
}

fn disks(members: &[Member]) -> Finding {
    let full: Vec<&str> = members.iter().filter(|member| member.disk_full).map(|member| &*member.name).collect();
    match full.is_empty() {
        true => finding("disks", Verdict::Ok, "no disk is full", ""),
        false => {
            let message = format!("the disk is full on {}", full.join(", "));
            finding(
                "disks",
                Verdict::Bad,
                message,
                "free up space on those volumes; publishing then resumes automatically",
            )
        }
    }
}

/// Warns if one zone holds so many voters that its loss would stop the registry or a shard.
fn zones(members: &[Member], table: &[Shard]) -> Finding {
    let mut voters = BTreeMap::<&str, usize>::new();
    // Edge nodes hold nothing.
    members
        .iter()
        .filter(|member| !member.edge)
        .for_each(|member| *voters.entry(&member.zone).or_default() += usize::from(member.voter));
    let zones = voters.len();
    let all = voters.values().sum::<usize>();
    let stops = |count: usize| all > 0 && all - count <= all / 2;
    let most = voters.iter().max_by_key(|(_, count)| **count).filter(|(_, count)| zones > 1 && stops(**count));
    match most {
        None if zones < 2 => {
            finding("zones", Verdict::Ok, "single zone; set node.zone if the nodes are in several zones", "")
        }
        None => shard_zones(members, table, &voters.keys().copied().collect::<Vec<_>>()),
        Some((zone, count)) => {
            let message = format!("{count} of {all} voters are in {zone}: its loss stops the cluster");
            finding(
                "zones",
                Verdict::Warn,
                message,
                "spread the nodes over three zones: weft start --set node.zone=ZONE",
            )
        }
    }
}

/// Counts only replicas on live nodes, because a zone can fail while another node is down.
fn shard_zones(members: &[Member], table: &[Shard], zones: &[&str]) -> Finding {
    if table.is_empty() {
        return finding(
            "zones",
            Verdict::Warn,
            "the shard table is unavailable, so zones were not checked",
            "run the check again",
        );
    }
    let alive = members.iter().filter(|member| member.state() == MemberState::Alive);
    let zone_of: BTreeMap<&str, &str> = alive.map(|member| (&*member.name, &*member.zone)).collect();
    let stops = |shard: &Shard, lost: &str| {
        let left = shard.replicas.iter().filter(|node| zone_of.get(node.as_str()).is_some_and(|zone| *zone != lost));
        left.count() * 2 <= shard.replicas.len()
    };

    match zones.iter().map(|zone| (table.iter().filter(|shard| stops(shard, zone)).count(), zone)).max() {
        Some((stopped @ 1.., zone)) => {
            let message = format!("the loss of zone {zone} would stop {stopped} of {} shards", table.len());
            finding(
                "zones",
                Verdict::Warn,
                message,
                "each shard needs live replicas in three zones; see weft cluster shards",
            )
        }
        _ => finding(
            "zones",
            Verdict::Ok,
            format!("the cluster tolerates the loss of any one of {} zones", zones.len()),
            "",
        ),
    }
}

fn versions(status: &ClusterStatus, members: &[Member]) -> Finding {
    let versions: BTreeSet<&str> =
        members.iter().map(|member| &*member.version).filter(|version| !version.is_empty()).collect();
    let known = members.iter().map(|member| member.feature_level_max).min().unwrap_or(0);
    let versions = versions.into_iter().collect::<Vec<_>>();
    let level = status.feature_level;
    match versions.len() > 1 {
        true => {
            let message = format!("nodes run {}", versions.join(" and "));
            finding(
                "versions",
                Verdict::Warn,
                message,
                "upgrade the remaining nodes, then: weft cluster upgrade finalize",
            )
        }
        false => {
            let message = format!("{}, at feature level {level}; all nodes support level {known}", versions.join(""));
            finding("versions", worst(false, known > level), message, "weft cluster upgrade finalize")
        }
    }
}

/// Checks that all nodes agree on access control. `open` are the nodes that show the roles to an anonymous caller, and
/// `guarded` those that reject it. Nodes trust each other, so one open node exposes the whole cluster.
pub fn access(open: &[String], guarded: &[String]) -> Option<Finding> {
    let message = match (open.is_empty(), guarded.is_empty()) {
        (true, true) => return None,
        (true, false) => format!("enforced by every node that responded ({})", guarded.len()),
        (false, true) => "not enforced: any client that can reach a node has full access".to_owned(),
        (false, false) => {
            format!("not enforced by {}, where any client has full access; the other nodes enforce it", open.join(", "))
        }
    };
    let verdict = worst(!open.is_empty() && !guarded.is_empty(), false);
    Some(finding(
        "access",
        verdict,
        message,
        "restart those nodes, including edge nodes, with access.mode = \"enforce\"",
    ))
}

/// A node's measurements of itself and its machine. `None` means unknown.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Measures {
    /// How far the clocks of its peers are ahead of its own, in seconds, by name.
    pub clocks: Vec<(String, f64)>,
    /// Days until each certificate expires, by port: `link` or `api`.
    pub certificates: Vec<(String, f64)>,
    /// The number of open file descriptors, and their limit.
    pub files: Option<(f64, f64)>,
    /// Free bytes on the volume of the data directory.
    pub free_bytes: Option<f64>,
    /// Bytes of the smaller one of a link's socket buffers.
    pub socket_bytes: Option<f64>,
    /// `link.mtu`, and the MTU of the interface that leads to the peers.
    pub mtu: Option<(f64, f64)>,
    /// Whether any client of the public listener can set forwarding headers.
    pub trusts_visitors: bool,
}

/// Checks one node and its machine.
pub fn node(measures: &Measures) -> Vec<Finding> {
    let Measures { clocks, certificates, files, free_bytes, socket_bytes, mtu, trusts_visitors } = measures;
    let mut found: Vec<Finding> = [clock(clocks), certificate(certificates)].into_iter().flatten().collect();
    if *trusts_visitors {
        let message = "any visitor of the public listener can choose X-Forwarded-Host and X-Forwarded-Proto";
        let remedy = "set api.trusted_proxies to the addresses of your load balancers, or to [] if there are none";
        found.push(finding("proxies", Verdict::Warn, message, remedy));
    }
    found.extend(files.map(|(open, max)| {
        let verdict = worst(open > max * FILES_BAD, max < FILES_LIMIT);
        let message = format!("{open} of {max} file descriptors in use");
        finding(
            "open files",
            verdict,
            message,
            "ulimit -n 65536    # before the node starts; systemd: LimitNOFILE=65536",
        )
    }));
    found.extend(free_bytes.map(|free| {
        let message = format!("{:.1} GiB free in the data directory", free / f64::from(1 << 30));
        finding("disk", worst(false, free < FREE_WARN_BYTES), message, "free up space or enlarge the volume")
    }));
    found.extend(socket_bytes.filter(|bytes| *bytes > 0.0).map(|bytes| {
        let message = format!("peer connections have {:.1} MiB of the 4 MiB requested", bytes / f64::from(1 << 20));
        let remedy = "sysctl -w net.core.rmem_max=4194304 net.core.wmem_max=4194304    # then restart the node";
        finding("UDP buffers", worst(false, bytes < SOCKET_BYTES), message, remedy)
    }));
    found.extend(mtu.map(|(sent, carried)| {
        let message = format!("link.mtu is {sent}; the interface MTU is {carried}");
        let fits = sent + HEADER_BYTES <= carried;
        finding("MTU", worst(false, !fits), message, "remove link.mtu: links discover the packet size")
    }));
    found
}

fn clock(clocks: &[(String, f64)]) -> Option<Finding> {
    let (peer, ahead) = clocks.iter().max_by(|one, other| one.1.abs().total_cmp(&other.1.abs()))?;
    let verdict = worst(ahead.abs() > CLOCK_BAD_S, ahead.abs() > CLOCK_WARN_S);
    let side = if *ahead < 0.0 { "behind" } else { "ahead" };
    let message = format!("the clock of {peer} is {:.3} s {side}", ahead.abs());
    Some(finding("clocks", verdict, message, "timedatectl set-ntp true    # on the machine whose clock is wrong"))
}

fn certificate(certificates: &[(String, f64)]) -> Option<Finding> {
    let (port, days) = certificates.iter().min_by(|one, other| one.1.total_cmp(&other.1))?;
    let verdict = worst(*days < CERTIFICATE_BAD_DAYS, *days < CERTIFICATE_WARN_DAYS);
    let message = match *days < 0.0 {
        true => format!("the `{port}` certificate has expired"),
        false => format!("the `{port}` certificate expires in {days:.0} days"),
    };
    let remedy = match &**port {
        "link" => "weft ca issue NODE --dir ca --replace    # then install it at the tls.cert and tls.key paths",
        _ => "replace the files at the port's tls.cert and tls.key paths; the node reloads them within a minute",
    };
    Some(finding("certificates", verdict, message, remedy))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn member(name: &str, zone: &str) -> Member {
        Member {
            name: name.into(),
            zone: zone.into(),
            state: MemberState::Alive.into(),
            version: "0.1.0".into(),
            voter: true,
            feature_level_max: 2,
            ..Member::default()
        }
    }

    #[test]
    fn warns_of_unsuitable_shard_counts_and_missing_zones() {
        for (nodes, shards_total, replicas, warns) in
            [(3, 4, 4, false), (16, 64, 12, false), (30, 64, 7, true), (3, 4_096, 4_096, true)]
        {
            let members = vec![Member { replicas, ..member("n", "a") }; nodes];
            assert_eq!(
                shard_count(&ClusterStatus { shards_total, ..ClusterStatus::default() }, &members).is_some(),
                warns,
                "{nodes} nodes"
            );
        }
        assert!(missing_zones(&[member("n1", DEFAULT_ZONE), member("n2", "a")]).is_some());
        assert!(missing_zones(&[member("n1", DEFAULT_ZONE)]).is_none());
    }

    fn good() -> (ClusterStatus, Vec<Member>) {
        let status = ClusterStatus {
            healthy: true,
            registry_leader: "n1".into(),
            registry_voters: 3,
            registry_failures_max: 1,
            shards_total: 8,
            shards_owned: 8,
            shards_failures_max: 1,
            feature_level: 2,
            ..ClusterStatus::default()
        };
        (status, ["a", "b", "c"].map(|zone| member(&format!("n-{zone}"), zone)).into())
    }

    /// Returns the subject and severity of each problem.
    fn problems(found: &[Finding]) -> Vec<(&'static str, Verdict)> {
        for finding in found {
            assert_eq!(
                finding.verdict == Verdict::Ok,
                finding.remedy.is_empty(),
                "exactly the problems have a remedy: {finding:?}"
            );
        }
        let wrong = found.iter().filter(|finding| finding.verdict != Verdict::Ok);
        wrong.map(|finding| (finding.about, finding.verdict)).collect()
    }

    fn shard(replicas: &[&str]) -> Shard {
        Shard { replicas: replicas.iter().map(|name| (*name).to_owned()).collect(), ..Shard::default() }
    }

    #[test]
    fn zone_tolerance_depends_on_every_shard() {
        let (_, mut members) = good();
        members.push(Member { voter: false, ..member("n-a2", "a") });
        for replicas in [&["n-a"][..], &["n-a", "n-a2", "n-b"], &["n-a", "n-a2", "n-b", "n-c"]] {
            let found = zones(&members, &[shard(&["n-a2", "n-b", "n-c"]), shard(replicas)]);
            assert_eq!(found.message, "the loss of zone a would stop 1 of 2 shards");
        }
    }

    #[test]
    fn each_fault_of_a_cluster_is_found() {
        type Change = fn(&mut ClusterStatus, &mut Vec<Member>);
        let cases: [(Change, &[(&str, Verdict)]); 12] = [
            (|_, _| {}, &[]),
            (|status, _| (status.healthy, status.problems) = (false, vec!["p".into()]), &[("cluster", Verdict::Bad)]),
            (
                |_, members| members[1].state = MemberState::Down.into(),
                &[("nodes", Verdict::Bad), ("zones", Verdict::Warn)],
            ),
            (|status, _| status.registry_leader.clear(), &[("registry", Verdict::Bad)]),
            (|status, _| status.registry_failures_max = 0, &[("registry", Verdict::Warn)]),
            (|status, _| status.limits_reached.push(ReachedLimit::default()), &[("limits", Verdict::Warn)]),
            (|status, _| status.warnings.push("w".into()), &[("placement", Verdict::Warn)]),
            (|status, _| status.moves = Some(weft_proto::v1::MoveProgress { active: 2, ..Default::default() }), &[]),
            (|status, _| status.shards_owned = 7, &[("shards", Verdict::Bad)]),
            (|status, _| status.shards_underreplicated = 1, &[("shards", Verdict::Warn)]),
            (
                |_, members| (members[0].disk_full, members[1].version) = (true, "0.2.0".into()),
                &[("disks", Verdict::Bad), ("versions", Verdict::Warn)],
            ),
            (
                |status, members| (status.feature_level, members[1].zone) = (1, "a".into()),
                &[("zones", Verdict::Warn), ("versions", Verdict::Warn)],
            ),
        ];
        for (number, (change, wanted)) in cases.into_iter().enumerate() {
            let (mut status, mut members) = good();
            change(&mut status, &mut members);
            assert_eq!(
                problems(&cluster(&status, &members, &[shard(&["n-a", "n-b", "n-c"])])),
                wanted,
                "case {number}"
            );
        }
    }

    #[test]
    fn the_registry_remedy_depends_on_the_missing_voter() {
        type Change = fn(&mut Vec<Member>);
        let cases: [(Change, &str); 6] = [
            (|members| members[2].state = MemberState::Down.into(), "restart n-c, or: weft cluster remove n-c"),
            (|members| members[2].voter = false, "a voter is catching up"),
            (|members| drop(members.pop()), "start a third node"),
            (|members| (members[2].voter, members[2].edge) = (false, true), "start a third node"),
            (|members| (members[2].voter, members[2].draining) = (false, true), "weft cluster drain n-c --undo"),
            (
                |members| {
                    (members[2].voter, members[2].draining) = (false, true);
                    members[2].successor = "n-d".into();
                },
                "start n-d, the replacement for n-c",
            ),
        ];
        for (change, wanted) in cases {
            let (mut status, mut members) = good();
            status.registry_failures_max = 0;
            change(&mut members);
            let found = registry(&status, &members);
            assert!(found.verdict == Verdict::Warn && found.remedy.contains(wanted), "{found:?}");
        }
    }

    #[test]
    fn each_fault_of_a_machine_is_found() {
        let good = Measures {
            trusts_visitors: false,
            clocks: vec![("n2".into(), 0.001), ("n3".into(), -0.2)],
            certificates: vec![("link".into(), 300.0), ("api".into(), 31.0)],
            files: Some((100.0, 65_536.0)),
            free_bytes: Some(1e12),
            socket_bytes: Some(SOCKET_BYTES),
            mtu: Some((1_452.0, 1_500.0)),
        };
        assert_eq!((problems(&node(&good)), node(&good).len()), (vec![], 6));
        assert_eq!(node(&Measures::default()), [], "unknown measurements yield no findings");
        let clocks = |ahead: f64| Measures { clocks: vec![("n2".into(), ahead)], ..Measures::default() };
        let certificates = |days: f64| Measures { certificates: vec![("api".into(), days)], ..Measures::default() };
        let files = |open: f64, max: f64| Measures { files: Some((open, max)), ..Measures::default() };
        for (measures, wanted) in [
            (clocks(-2.0), ("clocks", Verdict::Warn)),
            (clocks(61.0), ("clocks", Verdict::Bad)),
            (certificates(29.0), ("certificates", Verdict::Warn)),
            (certificates(-1.0), ("certificates", Verdict::Bad)),
            (files(10.0, 1_024.0), ("open files", Verdict::Warn)),
            (files(1_000.0, 1_024.0), ("open files", Verdict::Bad)),
            (Measures { trusts_visitors: true, ..Measures::default() }, ("proxies", Verdict::Warn)),
            (Measures { free_bytes: Some(1e9), ..Measures::default() }, ("disk", Verdict::Warn)),
            (Measures { socket_bytes: Some(212_992.0), ..Measures::default() }, ("UDP buffers", Verdict::Warn)),
            (Measures { mtu: Some((1_452.0, 1_450.0)), ..Measures::default() }, ("MTU", Verdict::Warn)),
        ] {
            assert_eq!(problems(&node(&measures)), [wanted], "{measures:?}");
        }
    }

    #[test]
    fn one_node_that_does_not_enforce_access_is_bad_where_others_do() {
        let none = &[][..];
        let core = &["n1".to_owned()][..];
        let edge = &["e1".to_owned()][..];
        let verdict = |open, guarded| access(open, guarded).map(|it| it.verdict);
        assert_eq!(
            [verdict(none, none), verdict(core, none), verdict(none, core)],
            [None, Some(Verdict::Ok), Some(Verdict::Ok)]
        );
        let mixed = access(edge, core).expect("they have answered");
        assert_eq!((mixed.verdict, mixed.message.contains("by e1,")), (Verdict::Bad, true), "{mixed:?}");
    }
}
