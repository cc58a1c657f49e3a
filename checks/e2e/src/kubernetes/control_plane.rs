//! A control plane: etcd, API server, controllers, scheduler.

use std::fs::{self, File};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use http::Method;
use serde_json::{Value, json};
use weft_e2e::cluster::weft;

use super::api::Api;
use super::network::{API_SERVICE, GATEWAY, SERVICES};
use super::programs::Programs;

const TOKEN: &str = "administrator";
const START_MAX: Duration = Duration::from_secs(60);
/// The controllers that the check needs; all of them would cost more than the nodes.
const CONTROLLERS: &str = "disruption-controller,endpointslice-controller,garbage-collector-controller,job-controller,\
    node-lifecycle-controller,persistentvolume-binder-controller,persistentvolume-protection-controller,\
    persistentvolumeclaim-protection-controller,pod-garbage-collector-controller,\
    root-ca-certificate-publisher-controller,serviceaccount-controller,statefulset-controller,\
    deployment-controller,replicaset-controller";

/// The control plane's processes. Dropping it kills them.
pub(super) struct ControlPlane {
    pub(super) api: Api,
    helm: PathBuf,
    kubeconfig: PathBuf,
    directory: PathBuf,
    processes: Vec<(&'static str, Child)>,
}

impl ControlPlane {
    /// Starts all components in the check's network namespace, with their logs in `directory`.
    pub(super) async fn start(parts: &Programs, directory: &Path) -> Result<ControlPlane> {
        let directory = directory.join("plane");
        fs::create_dir(&directory)?;
        let at = |name: &str| directory.join(name).display().to_string();
        weft(&["ca", "init", "--dir", &at(""), "--cluster", "kubernetes"])?;
        let service = API_SERVICE.ip().to_string();
        weft(&[
            "ca",
            "issue",
            "server",
            "--dir",
            &at(""),
            "--ip",
            "127.0.0.1",
            "--ip",
            &service,
            "--dns",
            "kubernetes.default.svc",
        ])?;
        let accounts = rcgen::KeyPair::generate().context("create a key for service accounts")?;
        fs::write(directory.join("accounts.key"), accounts.serialize_pem())?;
        fs::write(directory.join("accounts.pub"), accounts.public_key_pem())?;
        fs::write(directory.join("tokens.csv"), format!("{TOKEN},administrator,1,system:masters\n"))?;
        let kubeconfig = directory.join("kubeconfig");
        fs::write(&kubeconfig, config(&at("ca.pem")).to_string())?;

        let address = SocketAddr::from(([127, 0, 0, 1], 6443));
        let api = Api::new(address, &directory.join("ca.pem"), TOKEN)?;
        let mut plane = ControlPlane { api, helm: parts.helm.clone(), kubeconfig, directory, processes: Vec::new() };
        let tokens = plane.path("tokens.csv");
        // Keep etcd's data in memory, so that it does not compete with the nodes for the disk.
        plane.run("etcd", &parts.etcd, &["--data-dir=/run/etcd", "--log-level=warn"])?;
        let cert = plane.path("server.pem");
        let key = plane.path("server.key");
        let private = plane.path("accounts.key");
        let public = plane.path("accounts.pub");
        let api_server = [
            "--etcd-servers=http://127.0.0.1:2379",
            "--secure-port=6443",
            &format!("--advertise-address={GATEWAY}"),
            &format!("--tls-cert-file={cert}"),
            &format!("--tls-private-key-file={key}"),
            &format!("--service-account-key-file={public}"),
            &format!("--service-account-signing-key-file={private}"),
            "--service-account-issuer=https://kubernetes",
            "--authorization-mode=RBAC",
            &format!("--token-auth-file={tokens}"),
            &format!("--service-cluster-ip-range={SERVICES}"),
        ];
        plane.run("kube-apiserver", &parts.api_server, &api_server)?;
        plane.wait_ready().await?;
        let kubeconfig = format!("--kubeconfig={}", plane.kubeconfig.display());
        let of_both = [kubeconfig.as_str(), "--leader-elect=false", "--bind-address=127.0.0.1"];
        // `--root-ca-file` gives pods the API server's CA.
        let controllers = format!("--controllers={CONTROLLERS}");
        let root = format!("--root-ca-file={}", plane.path("ca.pem"));
        plane.run("kube-controller-manager", &parts.controllers, &[&of_both[..], &[&controllers, &root]].concat())?;
        plane.run("kube-scheduler", &parts.scheduler, &of_both)?;
        Ok(plane)
    }

    fn path(&self, name: &str) -> String {
        self.directory.join(name).display().to_string()
    }

    fn run(&mut self, name: &'static str, program: &Path, args: &[&str]) -> Result<()> {
        let log = File::create(self.directory.join(format!("{name}.log")))?;
        let mut command = Command::new(program);
        command.args(args).stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log);
        self.processes.push((name, command.spawn().with_context(|| format!("start {name}"))?));
        Ok(())
    }

    async fn wait_ready(&mut self) -> Result<()> {
        let deadline = Instant::now() + START_MAX;
        while !matches!(self.api.request(Method::GET, "/readyz", None).await, Ok((200, _))) {
            self.check_alive()?;
            ensure!(Instant::now() < deadline, "the API server was not ready after {START_MAX:?}");
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
        Ok(())
    }

    /// Fails if a component has exited.
    pub(super) fn check_alive(&mut self) -> Result<()> {
        for (name, process) in &mut self.processes {
            if let Some(status) = process.try_wait()? {
                bail!("{name} has ended with {status}");
            }
        }
        Ok(())
    }

    /// Runs `helm` and returns its stdout.
    ///
    /// # Errors
    /// It fails. The error contains its stderr.
    pub(super) async fn helm(&self, args: &[&str]) -> Result<String> {
        let mut command = tokio::process::Command::new(&self.helm);
        // Keep Helm's state out of the user's home directory.
        let home = self.directory.join("helm");
        command.args(args).env("KUBECONFIG", &self.kubeconfig).env("HELM_CACHE_HOME", &home);
        command.env("HELM_CONFIG_HOME", &home).env("HELM_DATA_HOME", &home).kill_on_drop(true);
        let output = command.output().await.context("start helm")?;
        if !output.status.success() {
            bail!("helm {}: {}", args.join(" "), String::from_utf8_lossy(&output.stderr).trim());
        }
        String::from_utf8(output.stdout).context("helm prints UTF-8")
    }
}

impl Drop for ControlPlane {
    fn drop(&mut self) {
        for (_, process) in self.processes.iter_mut().rev() {
            let _ = process.kill();
            let _ = process.wait();
        }
    }
}

/// Returns the kubeconfig for Helm and the components.
fn config(ca: &str) -> Value {
    json!({
        "apiVersion": "v1", "kind": "Config", "current-context": "e2e",
        "clusters": [{"name": "e2e", "cluster": {"server": "https://127.0.0.1:6443", "certificate-authority": ca}}],
        "users": [{"name": "e2e", "user": {"token": TOKEN}}],
        "contexts": [{"name": "e2e", "context": {"cluster": "e2e", "user": "e2e"}}],
    })
}
