//! A stub kubelet. It registers one machine per zone, and runs their pods as local processes.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant, SystemTime};

use anyhow::{Context, Result};
use serde_json::{Value, json};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::sleep;
use weft_e2e::cluster::binary;

use super::api::Api;
use super::network::{GATEWAY, Network};
use super::pod::Pod;
use super::services::{self, ServiceProxies};
use super::volumes;

/// The interval for polling the API server.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The interval between the machines' heartbeats.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(10);
/// The time allowed for killed processes to exit.
const END_MAX: Duration = Duration::from_millis(500);
/// The tag of the image of the next version.
pub(super) const NEXT: &str = ":next";
/// The zone of each machine.
pub(super) const ZONES: [&str; 3] = ["east", "north", "west"];

/// The state that all pods share.
pub(super) struct Machines {
    pub(super) api: Api,
    pub(super) network: Network,
    pub(super) directory: PathBuf,
    /// The programs in the current image and in the next version's.
    programs: [PathBuf; 2],
    /// The processes of running pods, by the pods' names.
    pub(super) processes: Mutex<BTreeMap<String, u32>>,
    /// Unexpected errors, which fail the check.
    errors: Mutex<Vec<String>>,
    /// One task per running pod. Aborting it kills the pod's processes.
    pod_tasks: tokio::sync::Mutex<JoinSet<()>>,
}

impl Machines {
    pub(super) fn new(api: Api, network: Network, directory: PathBuf, next: PathBuf) -> Result<Arc<Machines>> {
        let programs = [binary()?, next];
        let (processes, errors, pod_tasks) = Default::default();
        Ok(Arc::new(Machines { api, network, directory, programs, processes, errors, pod_tasks }))
    }

    /// The program that is in a container's image.
    pub(super) fn program(&self, container: &Value) -> Result<PathBuf> {
        let image = container["image"].as_str().context("a container has an image")?;
        Ok(self.programs[usize::from(image.ends_with(NEXT))].clone())
    }

    /// Kills all pods, so that their directories can be removed.
    pub(super) async fn end(&self) {
        self.pod_tasks.lock().await.shutdown().await;
        sleep(END_MAX).await;
    }

    pub(super) fn record_error(&self, message: String) {
        eprintln!("{message}");
        self.errors.lock().expect("no holder panics").push(message);
    }

    /// Returns the errors recorded since the last call.
    pub(super) fn take_errors(&self) -> Vec<String> {
        std::mem::take(&mut self.errors.lock().expect("no holder panics"))
    }

    /// Reconciles pods, volumes and Services with the API server, until the task is cancelled.
    pub(super) async fn run(self: Arc<Machines>) -> Result<()> {
        volumes::create_storage_class(&self).await?;
        let mut pods = BTreeMap::new();
        let mut proxies = ServiceProxies::default();
        let mut beat: Option<Instant> = None;
        loop {
            if beat.is_none_or(|beat| beat.elapsed() > HEARTBEAT_INTERVAL) {
                self.heartbeat().await?;
                beat = Some(Instant::now());
            }
            volumes::provision(&self).await?;
            self.follow(&mut pods).await?;
            services::reconcile(&self, &mut proxies).await?;
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Registers the machines and reports them as ready.
    async fn heartbeat(&self) -> Result<()> {
        let now = humantime::format_rfc3339_seconds(SystemTime::now()).to_string();
        for zone in ZONES {
            let name = format!("machine-{zone}");
            let labels = json!({"topology.kubernetes.io/zone": zone, "kubernetes.io/hostname": name});
            let size = json!({"cpu": "64", "memory": "256Gi", "pods": "110", "ephemeral-storage": "1Ti"});
            let status = json!({"status": {
                "capacity": size, "allocatable": size, "addresses": [{"type": "InternalIP", "address": GATEWAY}],
                "conditions": [{"type": "Ready", "status": "True", "lastHeartbeatTime": now, "reason": "KubeletReady"}],
            }});
            if !self.api.patch(&format!("/api/v1/nodes/{name}/status"), &status).await? {
                let node = json!({"apiVersion": "v1", "kind": "Node", "metadata": {"name": name, "labels": labels}});
                self.api.create("/api/v1/nodes", &node).await?;
                self.api.patch(&format!("/api/v1/nodes/{name}/status"), &status).await?;
            }
        }
        Ok(())
    }

    /// Starts new pods, and signals deleted ones with their grace period.
    async fn follow(self: &Arc<Machines>, known: &mut BTreeMap<String, watch::Sender<Option<u64>>>) -> Result<()> {
        let pods = self.api.list("/api/v1/pods").await?;
        // A pod that is no longer listed was deleted without a grace period.
        let there: BTreeSet<&str> = pods.iter().filter_map(|pod| pod["metadata"]["uid"].as_str()).collect();
        for (_, doom) in known.iter().filter(|(id, doom)| !there.contains(id.as_str()) && doom.borrow().is_none()) {
            let _ = doom.send(Some(0));
        }
        for pod in pods {
            if pod["spec"]["nodeName"].is_null() {
                continue;
            }
            let metadata = &pod["metadata"];
            let id = metadata["uid"].as_str().context("a pod has an id")?;
            let doomed = !metadata["deletionTimestamp"].is_null();
            let left = doomed.then(|| metadata["deletionGracePeriodSeconds"].as_u64().unwrap_or(0));
            if let Some(doom) = known.get(id) {
                let fresh = left.is_some() && doom.borrow().is_none();
                if fresh && doom.send(left).is_err() {
                    // The pod had already exited.
                    self.forget(&pod).await?;
                }
                continue;
            }
            let (doom, deletion) = watch::channel(left);
            known.insert(id.to_owned(), doom);
            let machines = self.clone();
            let life = Pod::new(self.clone(), pod, deletion).run_to_completion();
            self.pod_tasks.lock().await.spawn(async move {
                if let Err(error) = life.await {
                    machines.record_error(format!("{error:#}"));
                }
            });
        }
        Ok(())
    }

    async fn forget(&self, pod: &Value) -> Result<()> {
        let text = |key: &str| pod["metadata"][key].as_str().unwrap_or_default();
        let path = format!("/api/v1/namespaces/{}/pods/{}", text("namespace"), text("name"));
        self.api.delete(&path, &json!({"gracePeriodSeconds": 0})).await
    }
}
