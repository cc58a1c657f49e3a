//! The rows against etcd, BullMQ and HAProxy. A peer that is not installed is skipped.

use std::process::{Command, Stdio};

use anyhow::{Result, ensure};
use weft_e2e::cluster::weft;

use super::rows::{Cost, Rows, Site, cost_at, cost_of_each_at};
use crate::calls::{self, Protocol};
use crate::closed_loop::LoadClient;
use crate::events::unique_name;
use crate::http1::PostClient;
use crate::peers::etcd::Etcd;
use crate::peers::sdks;

const JOBS: u32 = 5_000;

fn skip(peer: &str, error: &anyhow::Error) {
    eprintln!("skipping the rows against {peer}: {error:#}");
}

pub(super) async fn measure_keys(rows: &mut Rows, site: &Site) -> Result<()> {
    let Ok(etcd) = Etcd::start().await.inspect_err(|error| skip("etcd", error)) else { return Ok(()) };
    let topic = unique_name("store");
    weft(&["--server", &site.cluster.addresses()[0], "topic", "create", &topic, "--compacted"])?;
    let store = site.client.key_value(&topic);
    let pids = |is_on| if is_on { site.cluster.pids() } else { etcd.pids() };

    let put = async |is_on, (key, text): (String, String)| match is_on {
        true => Ok(store.put(key, text).await.map(drop)?),
        false => etcd.put(key, text).await,
    };
    let putting = async |is_on| cost_of_each_at(&pids(is_on), async |it| put(is_on, site.input.record(it)).await).await;
    rows.compare("put", "etcd", putting).await;

    let getting = async |is_on| {
        putting(is_on).await?;
        let get = async |number| {
            let key = site.input.record(number).0;
            if !is_on {
                return etcd.get(key).await;
            }
            ensure!(store.get(key).await?.is_some(), "a key has no value");
            Ok(())
        };
        cost_of_each_at(&pids(is_on), get).await
    };
    rows.compare("get", "etcd", getting).await;
    Ok(())
}

/// Redis has one copy, which it syncs before each response.
pub(super) async fn measure_jobs(rows: &mut Rows, site: &Site) -> Result<()> {
    if let Err(error) = calls::installed("redis-server", "install the package `redis-server`") {
        skip("BullMQ", &error);
        return Ok(());
    }
    let directory = tempfile::tempdir()?;
    let address = calls::free_address()?;
    let mut command = Command::new("redis-server");
    command.args(["--port", address.rsplit(':').next().unwrap_or_default(), "--bind", "127.0.0.1", "--save", ""]);
    command.args(["--appendonly", "yes", "--appendfsync", "always"]).current_dir(&directory).stdout(Stdio::null());
    let redis = calls::start_proxy(&mut command, address)?;

    let server = &site.cluster.addresses()[0];
    weft(&["--server", server, "topic", "create", sdks::TOPIC])?;
    let working = async |is_on| {
        let (system, address, pids) = match is_on {
            true => ("weft", server, site.cluster.pids()),
            false => ("bullmq", &redis.address, redis.processes[0].tree()),
        };
        let mut wall = 0.0;
        let program = async {
            wall = sdks::measure("typescript", system, address, JOBS)?.map(f64::recip).iter().sum();
            Ok(())
        };
        let cpu = cost_at(&pids, JOBS as usize, program).await?.cpu;
        Ok(Cost { wall, cpu })
    };
    rows.compare("enqueue and work a job", "BullMQ", working).await;
    Ok(())
}

pub(super) async fn measure_calls(rows: &mut Rows, site: &Site) -> Result<()> {
    let directory = tempfile::tempdir()?;
    let (_echo, echo_address) = calls::start_echo(Protocol::Http)?;
    let started = calls::start_haproxy(directory.path(), &echo_address, Protocol::Http);
    let Ok(haproxy) = started.inspect_err(|error| skip("HAProxy", error)) else { return Ok(()) };
    let _own_echo = calls::start_echo_behind(&site.cluster, Protocol::Http).await?;

    let proxying = async |is_on| {
        let (address, pids) = match is_on {
            true => (&site.cluster.addresses()[0], site.cluster.pids()),
            false => (&haproxy.address, haproxy.processes[0].tree()),
        };
        let mut client = PostClient::to_echo(address, site.input.record(0).1.len()).await?;
        let all = async {
            for turn in 0..site.input.count {
                client.send_request(turn).await?;
            }
            Ok(())
        };
        cost_at(&pids, site.input.count, all).await
    };
    rows.compare("proxy a request", "HAProxy", proxying).await;
    Ok(())
}
