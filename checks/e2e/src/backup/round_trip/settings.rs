//! Each setting alone survives a restore, and so do topics that violate the rules between features.

use anyhow::{Context, Result, ensure};
use tempfile::TempDir;
use weft_e2e::cluster::Cluster;
use weft_proto::demo;
use weft_proto::v1::ConfigureTopicRequest;
use weft_sdk::Retention;

use super::Site;
use crate::harness;
use crate::report::Report;

/// Flags of `weft topic create`. Each line gets a topic of its own.
const TOPIC_FLAGS: &str = "--partitions 2
--event-bytes-max 2MiB
--dedup-window 1h
--partitioner murmur2
--retention 7d
--retention-bytes 1GiB
--retention-acked
--compacted
--compacted --compact-after 1h
--compacted --compact-within 1h
--compacted --tombstones 1h";

/// Flags of `weft group configure`.
const GROUP_FLAGS: &str = "--ack-deadline 5s
--max-deliveries 3
--backoff 2s
--backoff-max 1m
--backoff-factor 3
--backoff-jitter 0.75
--max-in-flight 7
--max-concurrent 5
--rate-limit 90/m
--fair-header tenant
--order none
--pause
--dead-letter-topic rejects
--filter type=order
--accept application/json";

/// The prefix of a service's name, and flags of `weft service configure`. `NAME` stands for the name.
const SERVICE_FLAGS: [(&str, &str); 22] = [
    ("http:", "--host shop.example"),
    ("http:", "--path /cart"),
    ("http:", "--key NAME=header:x-user"),
    ("thrift:", "--oneway NAME/note"),
    ("", "--create"),
    ("", "--balance round-robin"),
    ("", "--balance owned"),
    ("", "--force --idempotent NAME/Get"),
    ("", "--timeout 3s"),
    ("", "--force --method Get --timeout 3s"),
    ("", "--force --idempotent NAME/Get --attempts 2"),
    ("", "--force --idempotent NAME/Get --retry-on UNAVAILABLE"),
    ("", "--force --idempotent NAME/Get --attempt-timeout 1s"),
    ("", "--force --idempotent NAME/Get --hedge-after 1s"),
    ("", "--ejection off"),
    ("", "--eject-after 9"),
    ("", "--max-concurrent 8"),
    ("", "--circuit-breaker"),
    ("", "--rate-limit 100"),
    ("", "--prefer-zone"),
    ("", "--idempotency-window 1h"),
    ("", "--idempotency-window 1h --caller-cookie sid --caller-claim sub --not-run-on none"),
];

/// Compares `weft export` before a backup and after its restore.
pub(super) async fn check(keep: bool, report: &mut Report) -> Result<()> {
    let directory = TempDir::with_prefix("weft-e2e-settings-").context("create a directory")?;
    let location = directory.path().to_str().context("a directory with a plain name")?;
    let listener = std::net::TcpListener::bind("127.0.0.1:0").context("listen as an instance")?;
    let instance = listener.local_addr()?.to_string();

    let mut expected = None;
    let back_up = async |cluster: &mut Cluster, _: &mut Report| {
        let site = Site::of(cluster).await?;
        configure(&site, &instance).await?;
        violate_rules(&site).await?;
        site.json(&["backup", "create", "--to", location])?;
        expected = Some(site.export(&[])?);
        Ok(())
    };
    harness::run_on(Cluster::start(1).await?, keep, report, back_up).await;
    let Some(expected) = expected else { return Ok(()) };

    let restore = async |cluster: &mut Cluster, _: &mut Report| {
        let site = Site::of(cluster).await?;
        site.json(&["backup", "restore", "--from", location, "--takeover"])?;
        let found = site.export(&[])?;
        let lost: Vec<&str> = expected.split("\n\n").filter(|entry| !found.contains(entry)).collect();
        ensure!(found == expected, "the export differs after a restore; it lacks:\n{}", lost.join("\n\n"));
        Ok(())
    };
    harness::run_on(Cluster::start(1).await?, keep, report, restore).await;
    Ok(())
}

fn run(site: &Site, line: &str) -> Result<()> {
    site.weft(&line.split(' ').collect::<Vec<_>>()).map(drop)
}

async fn configure(site: &Site, instance: &str) -> Result<()> {
    for (number, flags) in TOPIC_FLAGS.lines().enumerate() {
        run(site, &format!("topic create topic-{number} {flags}"))?;
    }
    for (number, flags) in GROUP_FLAGS.lines().enumerate() {
        run(site, &format!("group create topic-0 group-{number}"))?;
        run(site, &format!("group configure topic-0 group-{number} {flags}"))?;
    }
    let services = site.client.services();
    for (number, (prefix, flags)) in SERVICE_FLAGS.iter().enumerate() {
        let name = format!("{prefix}service{number}");
        services.instance(&name, instance).register_once().await?;
        run(site, &format!("service configure {name} {}", flags.replace("NAME", &name)))?;
    }
    services.instance("unconfigured", instance).register_once().await?;
    services.instance("alias", instance).grpc_services(["shop.Cart"]).register_once().await?;
    let greeter = "weft.demo.v1.Greeter";
    services.instance(greeter, instance).register_once().await?;
    let descriptors = Some(demo::v1::DESCRIPTORS.into());
    services.configure(greeter, weft_sdk::ServiceSettings { descriptors, ..Default::default() }).await?;
    Ok(())
}

/// Creates a compacted topic with a keyless schedule and dead letters, as older releases allowed.
async fn violate_rules(site: &Site) -> Result<()> {
    run(site, "topic create rejects")?;
    run(site, "schedule create keyless --topic rejects --every 24h")?;
    let rejection = run(site, "topic configure rejects --compacted").err().context("compaction is accepted")?;
    ensure!(rejection.to_string().contains("schedule keyless publishes to it without a key"), "{rejection:#}");
    let retention = Some(Retention { compacted: Some(true), ..Retention::default() });
    let change = ConfigureTopicRequest { name: "rejects".into(), retention, restored: true, ..Default::default() };
    site.client.topics().change(change).await?;
    Ok(())
}
