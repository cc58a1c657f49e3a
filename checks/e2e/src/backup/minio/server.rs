//! A MinIO server with one bucket, and its client `mc`. Both come from conda-forge.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use serde_json::json;
use tempfile::TempDir;
use weft_e2e::cluster::free_ports;
use weft_e2e::machine::{in_target, run};

use crate::backup::{Endpoint, TIMEOUT};

const PACKAGES: [&str; 2] = ["minio-server=2025.01.20.14.49.07", "minio-client=2025.08.13.08.35.41"];
/// The bucket, as `mc` names it.
pub(super) const BUCKET: &str = "store/backups";

/// Installs MinIO in the target directory if necessary. Returns the directory of its programs, or `None` without micromamba.
pub(crate) fn install() -> Result<Option<PathBuf>> {
    let prefix = in_target("e2e-minio")?;
    let programs = prefix.join("bin");
    if !["minio", "mc"].iter().all(|program| programs.join(program).exists()) {
        if Command::new("micromamba").arg("--version").output().is_err() {
            return Ok(None);
        }
        let mut install = Command::new("micromamba");
        install.args(["create", "--yes", "--quiet", "--no-deps", "--channel", "conda-forge", "--prefix"]).arg(prefix);
        run(install.args(PACKAGES)).context("install MinIO")?;
    }
    Ok(Some(programs))
}

/// A MinIO server. Dropping it kills the process.
pub(super) struct Minio {
    programs: PathBuf,
    directory: TempDir,
    address: String,
    process: Option<Child>,
    /// Credentials that may do everything.
    pub(super) root: Endpoint,
    /// Credentials that may read, write and list, but not delete.
    pub(super) append_only: Endpoint,
}

impl Minio {
    pub(super) async fn create(programs: &Path) -> Result<Minio> {
        let address = format!("127.0.0.1:{}", free_ports(1)?[0]);
        let user =
            |key: &str| Endpoint { url: format!("http://{address}"), key: key.into(), secret: format!("{key}-secret") };
        let mut minio = Minio {
            programs: programs.to_owned(),
            directory: TempDir::with_prefix("weft-e2e-minio-")?,
            process: None,
            root: user("root"),
            append_only: user("append-only"),
            address,
        };
        minio.start().await?;

        let actions = ["s3:GetObject", "s3:PutObject", "s3:ListBucket"];
        let statement = json!({"Effect": "Allow", "Action": actions, "Resource": ["arn:aws:s3:::*"]});
        let policy = json!({"Version": "2012-10-17", "Statement": [statement]});
        fs::write(minio.directory.path().join("policy.json"), policy.to_string())?;
        let Endpoint { key, secret, .. } = &minio.append_only;
        minio.client(&["mb", BUCKET])?;
        minio.client(&["admin", "user", "add", "store", key, secret])?;
        minio.client(&["admin", "policy", "create", "store", "append-only", "policy.json"])?;
        minio.client(&["admin", "policy", "attach", "store", "append-only", "--user", key])?;
        Ok(minio)
    }

    /// Starts the server on its earlier data, and waits until it serves requests.
    pub(super) async fn start(&mut self) -> Result<()> {
        let log = self.directory.path().join("log");
        let mut command = self.command("minio");
        command.args(["server", "--quiet", "--address", &self.address, "data"]);
        command.env("MINIO_ROOT_USER", &self.root.key).env("MINIO_ROOT_PASSWORD", &self.root.secret);
        command.env("MINIO_UPDATE", "off").env("MINIO_BROWSER", "off");
        // The scanner measures the usage that quotas apply to.
        command.env("MINIO_SCANNER_SPEED", "fastest");
        let file = File::create(&log)?;
        self.process = Some(command.stdout(file.try_clone()?).stderr(file).spawn().context("start MinIO")?);

        let began = Instant::now();
        while std::net::TcpStream::connect(&self.address).is_err() || self.client(&["ls", "store"]).is_err() {
            let has_exited = self.process.as_mut().context("it was started")?.try_wait()?.is_some();
            ensure!(!has_exited && began.elapsed() < TIMEOUT, "MinIO did not start: {}", fs::read_to_string(&log)?);
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
        Ok(())
    }

    pub(super) fn kill(&mut self) {
        if let Some(mut process) = self.process.take() {
            let _ = process.kill();
            let _ = process.wait();
        }
    }

    /// Whether the bucket has an object below a prefix, according to the server's directory.
    pub(super) fn holds(&self, prefix: &str) -> bool {
        let directory = self.directory.path().join("data/backups").join(prefix);
        fs::read_dir(directory).is_ok_and(|mut entries| entries.next().is_some())
    }

    /// Runs `mc` as the root user, for whom the server is `store`. Returns its output.
    pub(super) fn client(&self, arguments: &[&str]) -> Result<String> {
        let url = format!("http://{}:{}@{}", self.root.key, self.root.secret, self.address);
        let output = self.command("mc").env("MC_HOST_store", url).arg("--quiet").args(arguments).output()?;
        ensure!(output.status.success(), "mc {arguments:?}: {}", String::from_utf8_lossy(&output.stderr));
        Ok(String::from_utf8_lossy(&output.stdout).into_owned())
    }

    /// Returns a command that sees none of this machine's settings or credentials.
    fn command(&self, program: &str) -> Command {
        let mut command = Command::new(self.programs.join(program));
        command.env_clear().env("HOME", self.directory.path()).current_dir(&self.directory).stdin(Stdio::null());
        command
    }
}

impl Drop for Minio {
    fn drop(&mut self) {
        self.kill();
    }
}
