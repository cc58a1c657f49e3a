//! Operator actions on the chart's Helm release, and queries of its state.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use http::Method;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::{Value, json};
use weft_sdk::Client;

use super::cluster::{Cluster, IMAGE, node_process};
use super::{CHANGE_MAX, chart};
use crate::kafka::batch::WireBatch;
use crate::kafka::connection::KafkaConnection;

/// The release's name, which is also the prefix of its pod names.
pub(super) const NAME: &str = "weft";
const NAMESPACE: &str = "bus";
/// The topic that the release's values declare.
const DECLARED_TOPIC: &str = "declared";
const DECLARED_PARTITIONS: u8 = 3;
const POLL_INTERVAL: Duration = Duration::from_millis(200);

pub(super) struct Release<'a> {
    cluster: &'a Cluster,
    chart: String,
    /// The address of the Service that clients connect to.
    pub(super) address: String,
}

impl<'a> Release<'a> {
    /// Installs the chart with `replicas` nodes, and waits until all are ready.
    pub(super) async fn install(cluster: &'a Cluster, replicas: usize) -> Result<Release<'a>> {
        let chart = chart::directory()?.display().to_string();
        let address = format!("{NAME}.{NAMESPACE}.svc:7400");
        let release = Release { cluster, chart, address };
        release.install_as(NAME, &values(replicas)).await?;
        Ok(release)
    }

    async fn install_as(&self, name: &str, values: &Value) -> Result<()> {
        let file = self.cluster.directory.join(format!("{name}.json"));
        let mut values = values.clone();
        values["image"] = json!({"repository": IMAGE, "tag": "current"});
        // Five nodes must fit on one machine.
        values["resources"] = json!({"requests": {"cpu": "100m", "memory": "256Mi"}});
        std::fs::write(&file, values.to_string())?;
        let file = file.display().to_string();
        let wait = format!("{}s", CHANGE_MAX.as_secs());
        let common = ["--namespace", NAMESPACE, "--create-namespace", "--wait", "--timeout", &wait];
        self.cluster.helm(&[&["install", name, &self.chart, "--values", &file], &common[..]].concat()).await.map(drop)
    }

    /// Runs `helm test`, which must pass.
    pub(super) async fn test(&self, name: &str) -> Result<()> {
        self.cluster.helm(&["test", name, "--namespace", NAMESPACE]).await.map(drop)
    }

    /// Runs `helm uninstall`, and waits until the release's pods are gone.
    async fn uninstall(&self, name: &str) -> Result<()> {
        self.cluster.helm(&["uninstall", name, "--namespace", NAMESPACE, "--wait"]).await?;
        let path = format!("/api/v1/namespaces/{NAMESPACE}/pods");
        let selected = |pod: &Value| pod["metadata"]["labels"]["app.kubernetes.io/instance"] == name;
        self.until("the release's pods are gone", || async {
            let left = self.cluster.api.list(&path).await?.iter().filter(|pod| selected(pod)).count();
            ensure!(left == 0, "{left} pods remain");
            Ok(())
        })
        .await
    }

    /// Uninstalls and installs the release. Its volumes and CA are retained in between.
    pub(super) async fn reinstall(&self) -> Result<()> {
        self.uninstall(NAME).await?;
        self.install_as(NAME, &values(3)).await
    }

    /// Installs, tests and uninstalls a second release that has all options enabled.
    pub(super) async fn install_other(&self) -> Result<()> {
        self.install_as("other", &chart::options()).await?;
        self.test("other").await?;
        self.uninstall("other").await
    }

    /// Checks with a dry run that an installation names the one configured Secret that does not exist.
    pub(super) async fn check_missing_secret_notice(&self) -> Result<()> {
        let set = format!("certificates.caSecret=nowhere,tls.secretName={NAME}-ca");
        let arguments =
            ["install", "lacking", &self.chart, "--namespace", NAMESPACE, "--dry-run=server", "--set", &set];
        let output = self.cluster.helm(&arguments).await?;
        let missing: Vec<&str> = output.lines().filter(|line| line.contains("is not there yet")).collect();
        ensure!(
            missing.len() == 1 && missing[0].contains("Secret nowhere"),
            "unexpected notices about missing Secrets: {missing:?}"
        );
        Ok(())
    }

    /// Runs `helm upgrade`, setting `values` and reusing all others.
    pub(super) async fn upgrade(&self, values: &[&str]) -> Result<()> {
        let mut args = vec!["upgrade", NAME, &self.chart, "--namespace", NAMESPACE, "--reuse-values"];
        for value in values {
            args.extend(["--set", value]);
        }
        self.cluster.helm(&args).await.map(drop)
    }

    /// Runs `helm rollback` to undo the last upgrade.
    pub(super) async fn roll_back(&self) -> Result<()> {
        self.cluster.helm(&["rollback", NAME, "--namespace", NAMESPACE]).await.map(drop)
    }

    /// Scales the StatefulSet, as `kubectl scale` does.
    pub(super) async fn scale(&self, replicas: usize) -> Result<()> {
        let found = self.cluster.api.patch(&set_path(), &json!({"spec": {"replicas": replicas}})).await?;
        ensure!(found, "there is no StatefulSet");
        Ok(())
    }

    /// Returns the Service's cluster IP and port, for clients outside pods, which cannot resolve its name.
    pub(super) async fn ip(&self) -> Result<String> {
        let service = self.cluster.api.get(&format!("/api/v1/namespaces/{NAMESPACE}/services/{NAME}")).await?;
        let service = service.context("the Service does not exist")?;
        Ok(format!("{}:7400", service["spec"]["clusterIP"].as_str().context("the Service has no cluster IP")?))
    }

    /// Checks that the apply hook has created the declared objects, and that Kafka clients can use the topic through the Service.
    pub(super) async fn check_declared_objects(&self) -> Result<()> {
        let client = Client::connect([&self.address]).await?;
        let service = client.services().describe("shop.Declared").await?.service.unwrap_or_default();
        ensure!(service.timeout_ms == 2_000, "the declared service has the wrong timeout: {service:?}");
        ensure!(
            client.access().roles().await?.iter().any(|role| role.name == "declared"),
            "the declared role is missing"
        );

        let address = self.ip().await?.replace(":7400", ":9092");
        self.until("a Kafka client writes and reads every partition", || async {
            let mut kafka = KafkaConnection::connect(&address).await?;
            let partitions = kafka.partition_count(DECLARED_TOPIC).await?;
            ensure!(partitions == usize::from(DECLARED_PARTITIONS), "the declared topic has {partitions} partitions");
            for partition in 0..i32::from(DECLARED_PARTITIONS) {
                let offset = kafka.produce(DECLARED_TOPIC, partition, WireBatch::of_value("tea").encode()).await?;
                let records = kafka.fetch(DECLARED_TOPIC, &[(partition, offset)], 1_000).await?;
                ensure!(records.len() == 1, "partition {partition} returned {} records", records.len());
            }
            Ok(())
        })
        .await
    }

    /// Returns the name of the registry leader.
    pub(super) async fn registry_leader(&self) -> Result<String> {
        let client = Client::connect([&self.address]).await?;
        Ok(client.cluster().status().await?.registry_leader)
    }

    /// Evicts a pod, as `kubectl drain` does.
    ///
    /// # Errors
    /// The disruption budget currently forbids the eviction.
    pub(super) async fn evict(&self, pod: &str) -> Result<()> {
        let eviction = json!({"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": pod}});
        let path = format!("{}/eviction", pod_path(pod));
        match self.cluster.api.request(Method::POST, &path, Some(&eviction)).await? {
            (200..300, _) => Ok(()),
            (status, response) => bail!("{pod} was not evicted: {status} {}", response["message"]),
        }
    }

    /// Returns a pod's UID, which distinguishes it from a replacement with the same name.
    pub(super) async fn id(&self, pod: &str) -> Result<Value> {
        let found = self.cluster.api.get(&pod_path(pod)).await?;
        Ok(found.with_context(|| format!("there is no pod {pod}"))?["metadata"]["uid"].take())
    }

    /// Waits until the pod with UID `id` has been replaced.
    pub(super) async fn wait_replaced(&self, pod: &str, id: &Value) -> Result<()> {
        self.until("the pod is replaced", || async {
            ensure!(self.id(pod).await? != *id, "{pod} has the same UID");
            Ok(())
        })
        .await
    }

    /// Returns the zones of all members, sorted.
    pub(super) async fn zones(&self) -> Result<Vec<String>> {
        let client = Client::connect([&self.address]).await?;
        let mut zones: Vec<String> = client.cluster().members().await?.into_iter().map(|node| node.zone).collect();
        zones.sort();
        Ok(zones)
    }

    /// Sends SIGKILL to a pod's process.
    pub(super) async fn kill(&self, pod: &str) -> Result<()> {
        self.cluster.expect_kill(self.id(pod).await?.as_str().unwrap_or_default());
        let id = node_process(pod)?;
        let id = i32::try_from(id).ok().and_then(Pid::from_raw).context("invalid process ID")?;
        Ok(kill_process(id, Signal::KILL)?)
    }

    /// Deletes the pods' volume claims, force-deletes the pods, and waits for their replacements.
    pub(super) async fn lose_volumes(&self, pods: &[&str]) -> Result<()> {
        let api = &self.cluster.api;
        for pod in pods {
            let claim = format!("/api/v1/namespaces/{NAMESPACE}/persistentvolumeclaims/data-{pod}");
            api.delete(&claim, &json!({})).await?;
        }
        let mut lost = Vec::new();
        for pod in pods {
            let id = self.id(pod).await?;
            self.cluster.expect_kill(id.as_str().unwrap_or_default());
            lost.push((pod, id));
            api.delete(&pod_path(pod), &json!({"gracePeriodSeconds": 0})).await?;
        }
        for (pod, id) in lost {
            self.wait_replaced(pod, &id).await?;
        }
        Ok(())
    }

    /// Waits until `count` pods have the newest revision and all pods are ready.
    pub(super) async fn wait_rolled(&self, count: usize) -> Result<()> {
        self.until("the pods have the newest revision", || async {
            let set = self.stateful_set().await?;
            let status = &set["status"];
            ensure!(
                status["observedGeneration"] == set["metadata"]["generation"],
                "the controller has not observed the change"
            );
            let all_ready = status["readyReplicas"] == status["replicas"];
            ensure!(status["updatedReplicas"] == count && all_ready, "{status}");
            Ok(())
        })
        .await
    }

    /// Waits until there are exactly `replicas` nodes, all ready, and the cluster reports that it is healthy.
    pub(super) async fn wait_healthy(&self, replicas: usize) -> Result<()> {
        self.until("the cluster is healthy", || async {
            let set = self.stateful_set().await?;
            let status = &set["status"];
            ensure!(status["replicas"] == replicas && status["readyReplicas"] == replicas, "{status}");
            let client = Client::builder().servers([&self.address]).timeout(Duration::from_secs(2)).connect().await?;
            let health = client.cluster().status().await?;
            ensure!(health.healthy, "{}", health.problems.join("; "));
            let alive = health.members_alive as usize;
            let total = health.members_total as usize;
            ensure!(
                alive == replicas && total == replicas,
                "{alive} of {total} members are alive, expected {replicas}"
            );
            Ok(())
        })
        .await
    }

    async fn stateful_set(&self) -> Result<Value> {
        self.cluster.api.get(&set_path()).await?.context("the StatefulSet does not exist")
    }

    /// Polls `holds` until it succeeds. Fails with its last error after `CHANGE_MAX`.
    pub(super) async fn until<F: Future<Output = Result<()>>>(&self, what: &str, holds: impl Fn() -> F) -> Result<()> {
        let deadline = Instant::now() + CHANGE_MAX;
        loop {
            match holds().await {
                Ok(()) => return Ok(()),
                Err(why) if Instant::now() > deadline => {
                    bail!("timed out after {CHANGE_MAX:?} waiting until {what}: {why:#}")
                }
                Err(_) => tokio::time::sleep(POLL_INTERVAL).await,
            }
        }
    }
}

fn values(replicas: usize) -> Value {
    let objects = json!({
        "topics": [{"name": DECLARED_TOPIC, "partitions": DECLARED_PARTITIONS}],
        "services": [{"name": "shop.Declared", "timeout": "2s"}],
        "roles": [{"name": "declared", "allows": ["publish"]}],
    });
    // The clients of these steps have no credentials. The suites cover the secured default.
    json!({
        "replicas": replicas, "access": {"enforce": false}, "tls": {"enabled": false}, "kafka": {"enabled": true},
        "config": {"kubernetes": {"services": true, "namespace_mapping": "shared"}}, "apply": {"objects": objects},
    })
}

fn set_path() -> String {
    format!("/apis/apps/v1/namespaces/{NAMESPACE}/statefulsets/{NAME}")
}

fn pod_path(pod: &str) -> String {
    format!("/api/v1/namespaces/{NAMESPACE}/pods/{pod}")
}
