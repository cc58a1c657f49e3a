//! The chart's release: what an operator does with it, and what is seen of it.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use http::Method;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::{Value, json};
use weft_sdk::Client;

use super::kubelet::Machines;
use super::plane::Plane;
use super::{CHANGE_MAX, chart};

/// The release's name, and its first part in names of pods.
pub(super) const NAME: &str = "weft";
const NAMESPACE: &str = "bus";
const LOOK_EVERY: Duration = Duration::from_millis(200);

pub(super) struct Release<'a> {
    plane: &'a Plane,
    machines: &'a Machines,
    chart: String,
    /// Where clients connect: the Service.
    pub(super) address: String,
}

impl<'a> Release<'a> {
    /// Installs the chart with so many nodes, and waits until all are ready.
    pub(super) async fn install(plane: &'a Plane, machines: &'a Machines, replicas: usize) -> Result<Release<'a>> {
        let chart = chart::folder()?.display().to_string();
        let address = format!("{NAME}.{NAMESPACE}.svc:7400");
        let release = Release { plane, machines, chart, address };
        release.install_as(NAME, &values(replicas)).await?;
        Ok(release)
    }

    async fn install_as(&self, name: &str, values: &Value) -> Result<()> {
        let file = self.machines.folder.join(format!("{name}.json"));
        std::fs::write(&file, values.to_string())?;
        let file = file.display().to_string();
        let wait = format!("{}s", CHANGE_MAX.as_secs());
        let common = ["--namespace", NAMESPACE, "--create-namespace", "--wait", "--timeout", &wait];
        self.plane.helm(&[&["install", name, &self.chart, "--values", &file], &common[..]].concat()).await.map(drop)
    }

    /// `helm test`: all is well.
    pub(super) async fn test(&self, name: &str) -> Result<()> {
        self.plane.helm(&["test", name, "--namespace", NAMESPACE]).await.map(drop)
    }

    /// `helm uninstall`, until all pods are gone.
    async fn uninstall(&self, name: &str) -> Result<()> {
        self.plane.helm(&["uninstall", name, "--namespace", NAMESPACE, "--wait"]).await?;
        let path = format!("/api/v1/namespaces/{NAMESPACE}/pods");
        let selected = |pod: &Value| pod["metadata"]["labels"]["app.kubernetes.io/instance"] == name;
        self.until("its pods are gone", || async {
            let left = self.plane.api.list(&path).await?.iter().filter(|pod| selected(pod)).count();
            ensure!(left == 0, "{left} are left");
            Ok(())
        })
        .await
    }

    /// The same release once more: volumes and CA have stayed.
    pub(super) async fn reinstall(&self) -> Result<()> {
        self.uninstall(NAME).await?;
        self.install_as(NAME, &values(3)).await
    }

    /// A second release beside it, with all options; it goes again.
    pub(super) async fn install_other(&self) -> Result<()> {
        self.install_as("other", &chart::options()).await?;
        self.test("other").await?;
        self.uninstall("other").await
    }

    /// An installation says which Secret is missing that it is told of. Nothing is installed.
    pub(super) async fn tell_missing(&self) -> Result<()> {
        let set = format!("certificates.caSecret=nowhere,tls.secretName={NAME}-ca");
        let asked = ["install", "lacking", &self.chart, "--namespace", NAMESPACE, "--dry-run=server", "--set", &set];
        let said = self.plane.helm(&asked).await?;
        let missing: Vec<&str> = said.lines().filter(|line| line.contains("is not there yet")).collect();
        ensure!(missing.len() == 1 && missing[0].contains("Secret nowhere"), "it says {missing:?}");
        Ok(())
    }

    /// `helm upgrade` with these values, all others kept.
    pub(super) async fn upgrade(&self, values: &[&str]) -> Result<()> {
        let mut args = vec!["upgrade", NAME, &self.chart, "--namespace", NAMESPACE, "--reuse-values"];
        for value in values {
            args.extend(["--set", value]);
        }
        self.plane.helm(&args).await.map(drop)
    }

    /// `helm rollback`: as it was before the last upgrade.
    pub(super) async fn roll_back(&self) -> Result<()> {
        self.plane.helm(&["rollback", NAME, "--namespace", NAMESPACE]).await.map(drop)
    }

    /// `kubectl scale`.
    pub(super) async fn scale(&self, replicas: usize) -> Result<()> {
        let found = self.plane.api.patch(&set_path(), &json!({"spec": {"replicas": replicas}})).await?;
        ensure!(found, "there is no StatefulSet");
        Ok(())
    }

    /// Where clients outside of pods connect: the Service by its address, which every program can look up.
    pub(super) async fn ip(&self) -> Result<String> {
        let service = self.plane.api.get(&format!("/api/v1/namespaces/{NAMESPACE}/services/{NAME}")).await?;
        let service = service.context("the Service is there")?;
        Ok(format!("{}:7400", service["spec"]["clusterIP"].as_str().context("it has an address")?))
    }

    /// The node that leads the registry.
    pub(super) async fn registry_leader(&self) -> Result<String> {
        let client = Client::connect([&self.address]).await?;
        Ok(client.cluster().status().await?.registry_leader)
    }

    /// Asks for a pod to go, as `kubectl drain` does.
    ///
    /// # Errors
    /// The disruption budget does not allow it now.
    pub(super) async fn evict(&self, pod: &str) -> Result<()> {
        let eviction = json!({"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": pod}});
        let path = format!("{}/eviction", pod_path(pod));
        match self.plane.api.ask(Method::POST, &path, Some(&eviction)).await? {
            (200..300, _) => Ok(()),
            (status, answer) => bail!("{pod} is not evicted: {status} {}", answer["message"]),
        }
    }

    /// A pod's id: another pod of its name has another.
    pub(super) async fn id(&self, pod: &str) -> Result<Value> {
        let found = self.plane.api.get(&pod_path(pod)).await?;
        Ok(found.with_context(|| format!("there is no pod {pod}"))?["metadata"]["uid"].take())
    }

    /// Waits until another pod has taken the place of the one with this id.
    pub(super) async fn wait_replaced(&self, pod: &str, id: &Value) -> Result<()> {
        self.until("the pod is replaced", || async {
            ensure!(self.id(pod).await? != *id, "{pod} is the same");
            Ok(())
        })
        .await
    }

    /// The zones that the nodes name, by the order of the nodes' zones.
    pub(super) async fn zones(&self) -> Result<Vec<String>> {
        let client = Client::connect([&self.address]).await?;
        let mut zones: Vec<String> = client.cluster().members().await?.into_iter().map(|node| node.zone).collect();
        zones.sort();
        Ok(zones)
    }

    /// kill -9 of a node's process.
    pub(super) fn kill(&self, pod: &str) -> Result<()> {
        let processes = self.machines.processes.lock().expect("nobody panics with it");
        let id = processes.get(pod).copied().with_context(|| format!("{pod} runs"))?;
        let id = i32::try_from(id).ok().and_then(Pid::from_raw).context("its id")?;
        Ok(kill_process(id, Signal::KILL)?)
    }

    /// Deletes the claims of these pods, and the pods without grace.
    pub(super) async fn lose_volumes(&self, pods: &[&str]) -> Result<()> {
        let api = &self.plane.api;
        for pod in pods {
            let claim = format!("/api/v1/namespaces/{NAMESPACE}/persistentvolumeclaims/data-{pod}");
            api.delete(&claim, &json!({})).await?;
        }
        let mut lost = Vec::new();
        for pod in pods {
            lost.push((pod, self.id(pod).await?));
            api.delete(&pod_path(pod), &json!({"gracePeriodSeconds": 0})).await?;
        }
        for (pod, id) in lost {
            self.wait_replaced(pod, &id).await?;
        }
        Ok(())
    }

    /// Waits until so many pods are of the newest revision, and ready.
    pub(super) async fn wait_rolled(&self, count: usize) -> Result<()> {
        self.until("the pods are of the newest revision", || async {
            let set = self.set().await?;
            let status = &set["status"];
            ensure!(status["observedGeneration"] == set["metadata"]["generation"], "the change is not seen yet");
            let all_ready = status["readyReplicas"] == status["replicas"];
            ensure!(status["updatedReplicas"] == count && all_ready, "{status}");
            Ok(())
        })
        .await
    }

    /// Waits until there are so many nodes, all ready, and the cluster says that all is well.
    pub(super) async fn wait_whole(&self, replicas: usize) -> Result<()> {
        self.until("the cluster is whole", || async {
            let set = self.set().await?;
            let status = &set["status"];
            ensure!(status["replicas"] == replicas && status["readyReplicas"] == replicas, "{status}");
            let client = Client::builder().servers([&self.address]).timeout(Duration::from_secs(2)).connect().await?;
            let told = client.cluster().status().await?;
            ensure!(told.healthy, "{}", told.problems.join("; "));
            let alive = told.members_alive as usize;
            let total = told.members_total as usize;
            ensure!(alive == replicas && total == replicas, "{alive} of {total} members live, {replicas} are wanted");
            Ok(())
        })
        .await
    }

    async fn set(&self) -> Result<Value> {
        self.plane.api.get(&set_path()).await?.context("the StatefulSet is there")
    }

    /// Waits until something holds.
    pub(super) async fn until<F: Future<Output = Result<()>>>(&self, what: &str, holds: impl Fn() -> F) -> Result<()> {
        let deadline = Instant::now() + CHANGE_MAX;
        loop {
            match holds().await {
                Ok(()) => return Ok(()),
                Err(why) if Instant::now() > deadline => {
                    bail!("after {CHANGE_MAX:?} it does not hold that {what}: {why:#}")
                }
                Err(_) => tokio::time::sleep(LOOK_EVERY).await,
            }
        }
    }
}

fn values(replicas: usize) -> Value {
    json!({"replicas": replicas, "config": {"kubernetes": {"services": true}}})
}

fn set_path() -> String {
    format!("/apis/apps/v1/namespaces/{NAMESPACE}/statefulsets/{NAME}")
}

fn pod_path(pod: &str) -> String {
    format!("/api/v1/namespaces/{NAMESPACE}/pods/{pod}")
}
