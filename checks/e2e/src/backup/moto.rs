//! moto, a third-party S3 server that verifies signatures, in its own Python environment.

use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::{Child, Command, Stdio};

use anyhow::{Context, Result};
use weft_e2e::machine::{in_target, run};

use super::Endpoint;

/// A running moto server. Dropping it kills the process.
pub(super) struct Moto(Child);

impl Moto {
    /// Installs moto in the target directory if necessary, and starts it with this bucket.
    pub(super) fn start(bucket: &str) -> Result<(Moto, Endpoint)> {
        let directory = in_target("e2e-moto")?;
        let programs = Path::new(env!("CARGO_MANIFEST_DIR")).join("python");
        let python = directory.join("bin/python");
        if !python.exists() {
            run(Command::new("python3").args(["-m", "venv"]).arg(&directory))?;
        }
        let pip = ["-m", "pip", "install", "--quiet", "--disable-pip-version-check", "--no-compile", "-r"];
        run(Command::new(&python).args(pip).arg(programs.join("requirements-s3.txt")))?;
        let mut command = Command::new(python);
        command.arg(programs.join("s3_server.py")).arg(bucket).stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut moto = Moto(command.spawn().context("start moto")?);
        let mut line = String::new();
        BufReader::new(moto.0.stdout.take().context("stdout is piped")?).read_line(&mut line)?;
        Ok((moto, serde_json::from_str(&line).context("moto did not start")?))
    }
}

impl Drop for Moto {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}
