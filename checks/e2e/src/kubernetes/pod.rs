//! The lifecycle of one pod: mounts its volumes, runs its containers and probes, and terminates it.

use std::future::pending;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use anyhow::{Context, Result, ensure};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::{Value, json};
use tokio::process::Child;
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep, timeout_at};

use super::kubelet::Machines;
use super::probes::{self, ProbeEvent};
use super::sidecar::Sidecar;
use super::volumes;
use weft_e2e::container::{self, Sandbox};

/// The delay before a failed mount or container is retried. A real kubelet backs off for 10 s or more.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// The capacity of the channel from a container's probes to its pod.
const PROBE_EVENTS_MAX: usize = 16;

/// A pod that the scheduler has bound to a machine.
pub(super) struct Pod {
    machines: Arc<Machines>,
    /// The Pod object at the time of binding.
    object: Value,
    path: String,
    /// The grace period in seconds, once the pod is being deleted.
    termination: watch::Receiver<Option<u64>>,
    state: PodStatus,
    sidecar: Option<Sidecar>,
}

/// The values reported in the pod's status.
struct PodStatus {
    address: Option<IpAddr>,
    phase: &'static str,
    initialized: bool,
    started: bool,
    ready: bool,
    restarts: u32,
    exit: Option<i32>,
}

/// Why a container stopped.
enum ContainerExit {
    Exited(i32),
    /// It was stopped because its pod is being deleted.
    Terminated,
}

impl Pod {
    pub(super) fn new(machines: Arc<Machines>, object: Value, termination: watch::Receiver<Option<u64>>) -> Pod {
        let text = |key: &str| object["metadata"][key].as_str().unwrap_or_default();
        let path = format!("/api/v1/namespaces/{}/pods/{}", text("namespace"), text("name"));
        let state = PodStatus {
            address: None,
            phase: "Pending",
            initialized: false,
            started: false,
            ready: false,
            restarts: 0,
            exit: None,
        };
        Pod { machines, object, path, termination, state, sidecar: None }
    }

    /// Runs the pod until it completes or is deleted, then removes its network.
    pub(super) async fn run_to_completion(mut self) -> Result<()> {
        let machines = self.machines.clone();
        let name = self.name().to_owned();
        let (network, address) = machines.network.add().await?;
        self.state.address = Some(address.into());
        let directory = machines.directory.join("pods").join(&network);
        let log = machines.directory.join(format!("{name}.log"));
        let hosts = machines.network.hosts.clone();
        let mut sandbox = Sandbox { network, address, volumes: Vec::new(), directory, hosts, log };
        let result = self.run(&mut sandbox).await.and(self.stop_sidecar().await);
        machines.processes.lock().expect("no holder panics").remove(&name);
        if self.termination.borrow().is_some() {
            self.state.ready = false;
            self.report_status().await?;
            let uid = &self.object["metadata"]["uid"];
            let options = json!({"gracePeriodSeconds": 0, "preconditions": {"uid": uid}});
            machines.api.delete(&self.path, &options).await?;
        }
        // Give peers time to receive the last packets of the pod's connections.
        sleep(RETRY_DELAY).await;
        machines.network.remove(&sandbox.network).await?;
        result.with_context(|| format!("the pod {name}"))
    }

    async fn stop_sidecar(&mut self) -> Result<()> {
        let Some(sidecar) = self.sidecar.take() else { return Ok(()) };
        sidecar.stop().await
    }

    fn name(&self) -> &str {
        self.object["metadata"]["name"].as_str().unwrap_or_default()
    }

    async fn run(&mut self, sandbox: &mut Sandbox) -> Result<()> {
        self.report_status().await?;
        while let Err(missing) = volumes::mount(&self.machines, &self.object, sandbox).await {
            eprintln!("{} waits: {missing:#}", self.name());
            if self.is_terminated_within(RETRY_DELAY).await {
                return Ok(());
            }
        }
        let spec = self.object["spec"].clone();
        for container in spec["initContainers"].as_array().into_iter().flatten() {
            if container["restartPolicy"] == "Always" {
                ensure!(self.sidecar.is_none(), "only one sidecar is supported");
                let program = self.machines.program(container)?;
                self.sidecar = Some(Sidecar::start(&self.object, container.clone(), sandbox, program).await?);
                continue;
            }
            while let ContainerExit::Exited(code) = self.run_container(container, sandbox, false).await? {
                if code == 0 {
                    break;
                }
                self.state.restarts += 1;
                if self.is_terminated_within(RETRY_DELAY).await {
                    return Ok(());
                }
            }
            if self.termination.borrow().is_some() {
                return Ok(());
            }
        }
        let containers = spec["containers"].as_array().context("a pod has containers")?;
        ensure!(containers.len() == 1, "only pods with one container are supported");
        self.state.initialized = true;
        loop {
            self.state.phase = "Running";
            let code = match self.run_container(&containers[0], sandbox, true).await? {
                ContainerExit::Terminated => return Ok(()),
                ContainerExit::Exited(code) => code,
            };
            (self.state.started, self.state.ready, self.state.exit) = (false, false, Some(code));
            let restarts = spec["restartPolicy"] == "Always" || (spec["restartPolicy"] == "OnFailure" && code != 0);
            if !restarts {
                self.stop_sidecar().await?;
                self.state.phase = if code == 0 { "Succeeded" } else { "Failed" };
                return self.report_status().await;
            }
            eprintln!("{} exited with {code} and is being restarted", self.name());
            self.state.restarts += 1;
            self.report_status().await?;
            if self.is_terminated_within(RETRY_DELAY).await {
                return Ok(());
            }
        }
    }

    /// Runs a container until it stops. The main container is also probed, and its state is reported.
    async fn run_container(&mut self, container: &Value, sandbox: &Sandbox, is_main: bool) -> Result<ContainerExit> {
        let program = self.machines.program(container)?;
        let mut process = container::start(&self.object, container, sandbox, &program)?;
        self.state.exit = None;
        let (sender, mut events) = mpsc::channel(PROBE_EVENTS_MAX);
        let mut probing = None;
        if is_main {
            let id = process.id().context("the container has no process ID")?;
            self.machines.processes.lock().expect("no holder panics").insert(self.name().to_owned(), id);
            self.report_status().await?;
            probing = Some(tokio::spawn(probes::run(container.clone(), sandbox.address.into(), sender.clone())));
        }
        let end = loop {
            tokio::select! {
                status = process.wait() => break ContainerExit::Exited(status?.code().unwrap_or(137)),
                grace_seconds = wait_for_termination(&mut self.termination) => {
                    if let Some(sidecar) = &mut self.sidecar {
                        sidecar.pre_stop(&self.object, sandbox)?;
                    }
                    let hook = container::pre_stop(&self.object, container, sandbox, &program)?;
                    self.stop(&mut process, hook, grace_seconds).await?;
                    break ContainerExit::Terminated;
                }
                changed = Sidecar::changed(self.sidecar.as_mut()) => {
                    changed?;
                    self.report_status().await?;
                }
                Some(event) = events.recv() => match event {
                    ProbeEvent::Started => {
                        self.state.started = true;
                        self.report_status().await?;
                    }
                    ProbeEvent::Ready(ready) => {
                        self.state.ready = ready;
                        self.report_status().await?;
                    }
                    ProbeEvent::Dead => {
                        self.machines.record_error(format!("{} failed its probes and was killed", self.name()));
                        process.start_kill()?;
                    }
                },
            }
        };
        if let Some(probing) = probing {
            probing.abort();
        }
        Ok(end)
    }

    /// Runs the preStop hook, sends SIGTERM, and sends SIGKILL when the grace period of `seconds` has passed.
    async fn stop(&mut self, process: &mut Child, hook: Option<Child>, seconds: u64) -> Result<()> {
        let deadline = Instant::now() + Duration::from_secs(seconds);
        if let Some(mut hook) = hook.filter(|_| seconds > 0) {
            let hooked = async {
                tokio::select! {
                    exit = hook.wait() => exit,
                    exit = process.wait() => exit,
                }
            };
            let exit = timeout_at(deadline, hooked).await.ok().transpose()?;
            if !exit.is_some_and(|status| status.success()) {
                eprintln!("FailedPreStopHook: {}", self.name());
            }
        }
        if let Some(pid) = process.id().and_then(|id| i32::try_from(id).ok()).and_then(Pid::from_raw) {
            kill_process(pid, Signal::TERM)?;
        }
        match timeout_at(deadline, process.wait()).await {
            Ok(exit) => self.state.exit = exit?.code(),
            Err(_) => {
                if seconds > 0 {
                    self.machines
                        .record_error(format!("{} was still running after {seconds} s and was killed", self.name()));
                }
                process.kill().await?;
            }
        }
        if let Some(code) = self.state.exit.filter(|code| *code != 0) {
            self.machines.record_error(format!("{} was terminated and exited with {code}", self.name()));
        }
        Ok(())
    }

    async fn is_terminated_within(&mut self, time: Duration) -> bool {
        timeout_at(Instant::now() + time, wait_for_termination(&mut self.termination)).await.is_ok()
    }

    async fn report_status(&self) -> Result<()> {
        let PodStatus { address, phase, initialized, started, ready, restarts, exit } = &self.state;
        let all_ready = *ready && self.sidecar.as_ref().is_none_or(|sidecar| sidecar.is_ready);
        let now = humantime::format_rfc3339_seconds(SystemTime::now()).to_string();
        let condition = |kind: &str, holds: bool| {
            let status = if holds { "True" } else { "False" };
            json!({"type": kind, "status": status, "lastTransitionTime": now})
        };
        let containers = self.object["spec"]["containers"].as_array().into_iter().flatten().map(|container| {
            let state = match (*phase, exit) {
                ("Running", _) => json!({"running": {"startedAt": now}}),
                ("Pending", _) => json!({"waiting": {"reason": "PodInitializing"}}),
                (_, exit) => json!({"terminated": {"exitCode": exit.unwrap_or(0), "finishedAt": now}}),
            };
            json!({
                "name": container["name"], "image": container["image"], "imageID": "", "ready": ready, "started": started,
                "restartCount": restarts, "state": state,
            })
        });
        let address = address.map(|address| address.to_string());
        // A replacement pod has the same name. The UID keeps this update from applying to it.
        let uid = &self.object["metadata"]["uid"];
        let status = json!({"metadata": {"uid": uid}, "status": {
            "phase": phase, "podIP": address, "podIPs": [{"ip": address}], "hostIP": super::network::GATEWAY,
            "startTime": now, "containerStatuses": containers.collect::<Value>(),
            "conditions": [
                condition("PodReadyToStartContainers", true), condition("Initialized", *initialized),
                condition("ContainersReady", all_ready), condition("Ready", all_ready),
            ],
        }});
        self.machines.api.patch(&format!("{}/status", self.path), &status).await.map(drop)
    }
}

/// Resolves to the grace period in seconds when the pod is being deleted.
async fn wait_for_termination(termination: &mut watch::Receiver<Option<u64>>) -> u64 {
    match termination.wait_for(Option::is_some).await.map(|seconds| *seconds) {
        Ok(Some(seconds)) => seconds,
        _ => pending().await,
    }
}
