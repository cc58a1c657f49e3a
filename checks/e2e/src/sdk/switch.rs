//! Clients follow a planned switch to a standby under load, and the switch back. Each cluster has one node.

use std::cell::Cell;
use std::process::Stdio;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use futures::future::{join_all, try_join_all};
use serde_json::{Value, json};
use tokio::process::{Child, Command};
use tokio::time::sleep;
use weft_e2e::cluster::{Cluster, SMALL_DATA_DIRS, command, weft};
use weft_proto::v1::MirrorPhase;
use weft_sdk::Client;

use super::TIMEOUT;
use super::failover::{LOAD_MARGIN, Workload, WorkloadOptions};
use super::services::service_name;
use crate::report::Report;
use weft_e2e::driver::{Driver, DriverClient, Operation, encoded};

/// The documented time from a switch until clients continue.
const FOLLOW_MAX: Duration = Duration::from_secs(10);
const WORKLOAD: WorkloadOptions = WorkloadOptions {
    // The mirror must catch up, and the backlog must not dominate the measured time.
    interval: Duration::from_millis(300),
    // Too long for a renewal to discover the switch, or for the old cluster to drop the instance.
    lease_ms: 600_000,
    has_long_jobs: false,
};
const SLOTS: usize = 8;

struct Site {
    cluster: Cluster,
    address: String,
    admin: Client,
}

impl Site {
    async fn start() -> Result<Site> {
        let cluster = Cluster::start_with(1, &[&SMALL_DATA_DIRS[..], &[("WEFT_RAFT__SHARDS", "4")]].concat()).await?;
        let address = cluster.addresses().remove(0);
        let admin = Client::builder().servers([&address]).ignore_redirects().connect().await?;
        Ok(Site { cluster, address, admin })
    }

    fn mirror_command(&self, action: &str, source: &Site) -> Result<Command> {
        let mut command = Command::from(command()?);
        command.args(["--server", &self.address, "mirror", action, "--from", &source.address]);
        command.stdout(Stdio::null()).kill_on_drop(true);
        Ok(command)
    }

    /// Starts a mirror of `source`, and waits until it has a checkpoint.
    async fn follow(&self, source: &Site) -> Result<Child> {
        let mut process = self.mirror_command("run", source)?.spawn()?;
        let deadline = Instant::now() + TIMEOUT;
        loop {
            let mirror = self.admin.cluster().status().await?.mirrors.pop().unwrap_or_default();
            if mirror.phase() == MirrorPhase::Following && mirror.checkpoint.is_some() {
                return Ok(process);
            }
            ensure!(process.try_wait()?.is_none() && Instant::now() < deadline, "the mirror is {mirror:?}");
            sleep(Duration::from_millis(50)).await;
        }
    }

    /// Returns the epochs of the slots of a client's service.
    async fn epochs(&self, client: &DriverClient<'_>) -> Result<Vec<u64>> {
        let slots = self.admin.services().slots(&service_name(client), None).await?.slots;
        Ok(slots.iter().map(|slot| slot.epoch).collect())
    }
}

/// The workload of a failover, with a watch and a lock.
struct Application<'a> {
    workload: Workload<'a>,
    /// The topic and key of the watch.
    key: Value,
    watch: Operation,
    lock: Operation,
}

impl<'a> Application<'a> {
    async fn start(client: &'a DriverClient<'a>, site: &Site) -> Result<Application<'a>> {
        let mut workload = Workload::start(client, WORKLOAD).await?;
        let configure = ["service", "configure", &service_name(client), "--balance", "owned", "--slots", "8"];
        tokio::task::block_in_place(|| weft(&[&["--server", &site.address], &configure[..]].concat()))?;
        gain_slots(&mut workload.server).await?;

        let topic = format!("{}-watched", client.name);
        client.call("create_topic", json!({ "topic": topic, "partitions": 1, "compacted": true })).await?;
        let mut lock = client.start("lock", json!({ "topic": topic, "key": encoded("leader"), "ttl_ms": 60_000 }));
        lock.next("locked").await?;
        let key = json!({ "topic": topic, "key": encoded("site") });
        let watch = client.start("kv_watch", key.clone());
        let mut application = Application { workload, key, watch, lock };
        application.write_key(client, site).await?;
        Ok(application)
    }

    /// Writes the site's address to the watched key, and waits for the change.
    async fn write_key(&mut self, writer: &DriverClient<'_>, site: &Site) -> Result<()> {
        let mut put = self.key.clone();
        put["data"] = json!(encoded(&site.address));
        writer.call("kv_put", put.clone()).await?;
        let change = self.watch.next("change").await?;
        ensure!(change["data"] == put["data"], "the watch gave {change}");
        Ok(())
    }

    /// Runs the load during a switch, and returns the time when everything had continued at `new`.
    async fn follow(&mut self, old: &Site, new: &Site, is_running: &Cell<bool>) -> Result<Instant> {
        let client = self.workload.client;
        let old_epochs = old.epochs(client).await?;
        self.workload.run(is_running, true).await?;
        gain_slots(&mut self.workload.server).await?;
        let late = client.driver.connect("late", json!({ "servers": [old.address] })).await?;
        self.write_key(&late, new).await.context("a client that started with the old seed")?;
        let continued = Instant::now();
        late.close().await?;

        let epochs = new.epochs(client).await?;
        ensure!(epochs.iter().min() > old_epochs.iter().max(), "the epochs {epochs:?} follow {old_epochs:?}");
        let tool = client.driver.connect("tool", json!({ "servers": [old.address], "ignore_redirects": true })).await?;
        let value = tool.call("kv_get", self.key.clone()).await?;
        ensure!(value["data"] == encoded(&old.address), "a client that ignores redirects has read {value}");
        tool.close().await?;
        Ok(continued)
    }

    async fn finish(mut self, site: &Site) -> Result<()> {
        let client = self.workload.client;
        self.lock.expect_silence()?;
        client.stop(self.lock).await?;
        let lock = client.call("kv_get", json!({ "topic": self.key["topic"], "key": encoded("leader") })).await?;
        ensure!(lock["found"] != true, "the released lock is {lock}");
        client.stop(self.watch).await?;
        self.workload.finish(&site.admin).await
    }
}

async fn gain_slots(server: &mut Operation) -> Result<()> {
    let mut gained = 0;
    while gained < SLOTS {
        gained += server.next("slots").await?["gained"].as_array().map_or(0, Vec::len);
    }
    Ok(())
}

pub(super) async fn check(drivers: &[Driver], report: &mut Report) -> Result<()> {
    let began = Instant::now();
    let (mut first, mut second) = tokio::try_join!(Site::start(), Site::start())?;
    let outcome = Box::pin(switch_and_return(drivers, &first, &second, report)).await;
    if outcome.is_err() {
        eprintln!("the logs are kept in {} and {}", first.cluster.keep().display(), second.cluster.keep().display());
    }
    eprintln!("switch: {:.1} s", began.elapsed().as_secs_f64());
    outcome
}

async fn switch_and_return(drivers: &[Driver], first: &Site, second: &Site, report: &mut Report) -> Result<()> {
    // Topics that are created after the first copy get other IDs in the standby.
    first.admin.topics().create("copied", 1).await?;
    let mirror = second.follow(first).await?;
    let connect = async |driver| Driver::connect(driver, "switch", json!({ "servers": [first.address] })).await;
    let clients = try_join_all(drivers.iter().map(connect)).await?;
    let mut applications = try_join_all(clients.iter().map(|client| Application::start(client, first))).await?;

    switch("switch", &mut applications, first, second, report).await?;
    let topic_id = async |site: &Site| {
        anyhow::Ok(site.admin.topics().describe(&clients[0].name).await?.topic.unwrap_or_default().id)
    };
    ensure!(topic_id(first).await? != topic_id(second).await?, "the topic has the same ID in both clusters");
    drop(mirror);

    let _mirror = first.follow(second).await?;
    switch("return", &mut applications, second, first, report).await?;
    for (client, application) in clients.iter().zip(applications) {
        application.finish(first).await.with_context(|| client.name.clone())?;
    }
    Ok(())
}

async fn switch(
    name: &str,
    applications: &mut [Application<'_>],
    old: &Site,
    new: &Site,
    report: &mut Report,
) -> Result<()> {
    let is_running = Cell::new(true);
    let mut command = new.mirror_command("switch", old)?;
    let operate = async {
        sleep(LOAD_MARGIN).await;
        let status = tokio::time::timeout(TIMEOUT, command.status()).await;
        let switched = Instant::now();
        sleep(LOAD_MARGIN).await;
        is_running.set(false);
        ensure!(matches!(&status, Ok(Ok(status)) if status.success()), "the {name} has failed: {status:?}");
        Ok(switched)
    };
    let follow = join_all(applications.iter_mut().map(|application| application.follow(old, new, &is_running)));
    let (switched, outcomes) = tokio::join!(operate, follow);
    let switched = switched?;

    let has_followed = outcomes.iter().all(Result::is_ok);
    for (application, outcome) in applications.iter().zip(outcomes) {
        let language = application.workload.client.driver.language;
        match outcome {
            Ok(continued) => report.within(&format!("{name}_{language}_s"), continued - switched, FOLLOW_MAX),
            Err(error) => report.fail(format!("{language}, {name}: {error:#}")),
        }
    }
    ensure!(has_followed, "not all clients have followed the {name}");
    Ok(())
}
