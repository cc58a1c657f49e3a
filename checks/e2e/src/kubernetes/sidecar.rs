//! A native sidecar: an init container that keeps running until the pod's other containers have exited.

use std::future::pending;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use tokio::process::Child;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::probes::{self, ProbeEvent};
use weft_e2e::container::{self, Sandbox};

/// Kubernetes' default grace period.
const STOP_MAX: Duration = Duration::from_secs(30);

pub(super) struct Sidecar {
    pub(super) is_ready: bool,
    container: Value,
    program: PathBuf,
    process: Child,
    hook: Option<Child>,
    events: mpsc::Receiver<ProbeEvent>,
    _probes: JoinSet<Result<()>>,
}

impl Sidecar {
    /// Starts the container, and waits for its startup probe.
    pub(super) async fn start(pod: &Value, container: Value, sandbox: &Sandbox, program: PathBuf) -> Result<Sidecar> {
        let process = container::start(pod, &container, sandbox, &program)?;
        let (sender, events) = mpsc::channel(1);
        let _probes = JoinSet::from_iter([probes::run(container.clone(), sandbox.address.into(), sender)]);
        let mut sidecar = Sidecar { is_ready: false, container, program, process, hook: None, events, _probes };
        Sidecar::changed(Some(&mut sidecar)).await?;
        Ok(sidecar)
    }

    /// Waits for the next result of the probes. Fails if the sidecar would have to be restarted.
    pub(super) async fn changed(sidecar: Option<&mut Sidecar>) -> Result<()> {
        let Some(sidecar) = sidecar else { return pending().await };
        let event = tokio::select! {
            status = sidecar.process.wait() => bail!("its sidecar ended with {}", status?),
            Some(event) = sidecar.events.recv() => event,
        };
        ensure!(event != ProbeEvent::Dead, "its sidecar failed its probes");
        sidecar.is_ready = event == ProbeEvent::Ready(true);
        Ok(())
    }

    /// Starts the preStop hook. A kubelet does so for all containers at once, and orders only the signals.
    pub(super) fn pre_stop(&mut self, pod: &Value, sandbox: &Sandbox) -> Result<()> {
        self.hook = container::pre_stop(pod, &self.container, sandbox, &self.program)?;
        Ok(())
    }

    pub(super) async fn stop(mut self) -> Result<()> {
        if let Some(hook) = &mut self.hook {
            ensure!(timeout(STOP_MAX, hook.wait()).await??.success(), "its sidecar's preStop hook failed");
        }
        if let Some(pid) = self.process.id().and_then(|id| Pid::from_raw(id.cast_signed())) {
            kill_process(pid, Signal::TERM)?;
        }
        let status = timeout(STOP_MAX, self.process.wait()).await.context("its sidecar does not stop")??;
        ensure!(status.success(), "its sidecar ended with {status}");
        Ok(())
    }
}
