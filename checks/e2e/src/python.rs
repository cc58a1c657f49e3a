//! Runs the Python and Node.js programs of the checks, which are ordinary gRPC, Thrift and HTTP servers and clients.

use std::collections::HashMap;
use std::fs::{self, File};
use std::io::{BufRead, BufReader, Read, Write};
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdin, Command, Stdio};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use tokio::task::JoinHandle;
use weft_e2e::machine::{in_ci, in_target, run};

/// The longest wait for expected output from a running client.
const OUTPUT_TIMEOUT: Duration = Duration::from_secs(120);
/// The modules that the programs need.
const IMPORTS: &str = "import cloudevents, grpc, grpc_status, grpc_health, grpc_reflection, grpc_tools, gunicorn, hpack, kubernetes_validate, openapi_spec_validator, schemathesis, standardwebhooks, thrift, thriftpy2, websockets, xxhash";

/// A Python interpreter that has all required packages.
pub(crate) struct Python(PathBuf);

impl Python {
    /// Finds a suitable interpreter, or creates a virtual environment in the target directory.
    ///
    /// # Errors
    /// There is no suitable interpreter, and the installation failed.
    pub(crate) fn find() -> Result<Python> {
        let directory = venv_directory()?;
        let own = directory.join("bin/python");
        let system = PathBuf::from("python3");
        let stamp = directory.join("whole.txt");
        // The stamp file avoids importing all modules in every check, which takes seconds.
        if fs::read_to_string(&stamp).is_ok_and(|recorded| fingerprint(&own).is_ok_and(|current| recorded == current)) {
            return Ok(Python(own));
        }
        if has_packages(&system) {
            return Ok(Python(system));
        }
        eprintln!("found no Python with gRPC and Thrift: creating a virtual environment in {}", directory.display());
        install().context("install Python's gRPC and Thrift")?;
        ensure!(has_packages(&own), "{} was installed, but cannot `{IMPORTS}`", own.display());
        fs::write(&stamp, fingerprint(&own)?)?;
        Ok(Python(own))
    }

    /// Returns the command that runs a program of `checks/e2e/python`.
    pub(crate) fn command(&self, program: &str) -> Result<Command> {
        let directory = Path::new(env!("CARGO_MANIFEST_DIR")).join("python");
        let mut command = Command::new(&self.0);
        command.arg("-B").arg(directory.join(program));
        Ok(command)
    }

    /// Starts the gRPC server, which records its calls in `directory/calls-NAME`. `fault` is a fault to inject, or
    /// empty.
    pub(crate) fn server(&self, name: &str, directory: &Path, fault: &str) -> Result<Server> {
        self.server_on("127.0.0.1", name, directory, fault)
    }

    /// Like `server`, but listens on the local address `host`.
    pub(crate) fn server_on(&self, host: &str, name: &str, directory: &Path, fault: &str) -> Result<Server> {
        self.start("server.py", name, directory, fault, &["--host", host])
    }

    /// Starts a server program with extra arguments. Without `--host`, it listens on 127.0.0.1.
    pub(crate) fn start(
        &self,
        program: &str,
        name: &str,
        directory: &Path,
        fault: &str,
        arguments: &[&str],
    ) -> Result<Server> {
        let log = File::create(directory.join(format!("server-{name}.log")))?;
        let host = if let ["--host", host] = arguments { *host } else { "127.0.0.1" };
        let mut command = self.command(program)?;
        command
            .arg("--calls")
            .arg(directory.join(format!("calls-{name}")))
            .args(["--name", name, "--spoil", fault])
            .args(arguments);
        let mut process = command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(log).spawn()?;
        let mut port = String::new();
        BufReader::new(process.stdout.take().context("stdout is piped")?).read_line(&mut port)?;
        let port: u16 = port.trim().parse().with_context(|| format!("server {name} did not start"))?;
        Ok(Server { address: format!("{host}:{port}"), process })
    }

    /// Validates YAML manifests against the schemas of a Kubernetes version. Returns the number of objects and the
    /// errors.
    pub(crate) fn manifests(&self, yaml: &str, kubernetes: &str) -> Result<(usize, Vec<String>)> {
        let mut command = self.command("manifests.py")?;
        let mut process = command.arg(kubernetes).stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?;
        process.stdin.take().context("stdin is piped")?.write_all(yaml.as_bytes())?;
        let output = process.wait_with_output()?;
        ensure!(output.status.success(), "manifests.py failed with {}", output.status);
        let mut lines: Vec<String> = String::from_utf8(output.stdout)?.lines().map(str::to_owned).collect();
        let count = lines.pop().context("manifests.py printed no count")?.parse()?;
        Ok((count, lines))
    }

    /// Installs a `helm` binary for Linux on x86-64 as `file`.
    pub(crate) fn helm(&self, file: &Path) -> Result<()> {
        run(self.command("helm.py")?.arg(file))
    }

    /// Runs an example from `examples` with the built binaries, using the ports from `first` on. Commands that contain
    /// `without` are skipped.
    ///
    /// # Errors
    /// The example failed, or one of its guarantees did not hold.
    pub(crate) fn run_example(&self, example: &str, first: u16, without: Option<&str>) -> Result<()> {
        let built = std::env::current_exe().context("find this executable")?.with_file_name("");
        let mut command = Command::new(&self.0);
        command.arg("-B").arg(repository().join("examples/run.py")).args([
            example,
            "--port",
            &first.to_string(),
            "--bin",
        ]);
        command.arg(built).args(without.map(|words| format!("--without={words}"))).stdin(Stdio::null());
        let mut process = command.stdout(Stdio::piped()).spawn().context("start the example")?;
        let mut violated = None;
        for line in BufReader::new(process.stdout.take().context("stdout is piped")?).lines().map_while(Result::ok) {
            println!("{line}");
            violated = violated.or(line.strip_prefix("✗ ").map(str::to_owned));
        }
        let status = process.wait()?;
        if let Some(guarantee) = violated {
            bail!("a guarantee does not hold: {guarantee}");
        }
        ensure!(status.success(), "the example failed with {status}");
        Ok(())
    }

    /// Installs the npm packages that an example lists in `PACKAGES`.
    pub(crate) fn install_example_packages(&self, example: &str) -> Result<()> {
        const LIST_PACKAGES: &str = "import runpy, sys; print(*runpy.run_path(sys.argv[1]).get('PACKAGES', []))";
        let mut command = Command::new(&self.0);
        command
            .args(["-B", "-c", LIST_PACKAGES, &format!("{example}/story.py")])
            .current_dir(repository().join("examples"));
        let output = command.stderr(Stdio::inherit()).output().context("start Python")?;
        ensure!(output.status.success(), "cannot list the packages of the example {example}: {}", output.status);
        let packages = String::from_utf8(output.stdout)?;
        self.node_tools(&packages.split_whitespace().collect::<Vec<_>>()).map(drop)
    }

    /// Starts the gRPC client, `client.py`.
    pub(crate) fn client(&self, arguments: &[&str]) -> Result<Client> {
        self.program("client.py", arguments)
    }

    /// Starts a program from `checks/e2e/node`, with the dependencies that `examples/tools.py` finds or installs.
    pub(crate) fn node(&self, program: &str, arguments: &[&str]) -> Result<Client> {
        self.node_with(&[], program, arguments)
    }

    /// Like `node`, for a program that also needs the npm `packages`.
    pub(crate) fn node_with(&self, packages: &[&str], program: &str, arguments: &[&str]) -> Result<Client> {
        let mut command = Command::new("node");
        command
            .arg(repository().join("checks/e2e/node").join(program))
            .args(arguments)
            .envs(self.node_tools(packages)?);
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::inherit());
        Ok(Client { process: command.spawn().context("start node")? })
    }

    /// Finds or installs the dependencies of the Node.js programs, plus the npm `packages`. Returns the environment
    /// variables that locate them.
    pub(crate) fn node_tools(&self, packages: &[&str]) -> Result<HashMap<String, String>> {
        let target = std::env::current_exe().context("find this executable")?.with_file_name("..");
        let mut tools = Command::new(&self.0);
        tools.arg("-B").arg(repository().join("examples/tools.py")).arg(target).args(packages);
        let output = tools.stderr(Stdio::inherit()).output().context("start examples/tools.py")?;
        ensure!(output.status.success(), "examples/tools.py failed with {}", output.status);
        serde_json::from_slice(&output.stdout).context("read its variables")
    }

    /// Like [`Python::program`], under a command such as `unshare`.
    pub(crate) fn program_under(&self, wrapper: &[&str], program: &str, arguments: &[&str]) -> Result<Client> {
        let inner = self.command(program)?;
        let mut command = Command::new(wrapper[0]);
        command.args(&wrapper[1..]).arg(inner.get_program()).args(inner.get_args()).args(arguments);
        Ok(Client {
            process: command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().context("start the client")?,
        })
    }

    /// Starts a Python client program.
    pub(crate) fn program(&self, program: &str, arguments: &[&str]) -> Result<Client> {
        let mut command = self.command(program)?;
        command.args(arguments).stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::inherit());
        Ok(Client { process: command.spawn().context("start the client")? })
    }
}

/// A running server. Dropping it kills the process.
pub(crate) struct Server {
    /// The listen address.
    pub(crate) address: String,
    process: Child,
}

impl Server {
    /// Kills the process with SIGKILL, and reaps it.
    pub(crate) fn kill(&mut self) -> Result<()> {
        self.process.kill().context("kill a server")?;
        self.process.wait().context("reap a server")?;
        Ok(())
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        let _ = self.kill();
    }
}

/// A running client. Dropping it kills the process.
pub(crate) struct Client {
    process: Child,
}

/// One call of the client's load.
#[derive(Debug, Deserialize)]
pub(crate) struct Call {
    pub(crate) id: String,
    /// A gRPC status by name.
    pub(crate) status: String,
    /// Weft's error code, or else the status message.
    pub(crate) detail: String,
    /// The completion time, in milliseconds since the Unix epoch.
    pub(crate) at_ms: u64,
    /// The duration from the time at which the call was due, which includes the client's backlog.
    pub(crate) took_ms: f64,
    /// The duration from the call's actual start. Only clients that call at a fixed rate report it.
    #[serde(default)]
    pub(crate) own_ms: f64,
}

impl Client {
    /// Collects the client's JSON lines in the background. The client runs until its stdin is closed.
    pub(crate) fn running<T: DeserializeOwned + Send + 'static>(mut self) -> Result<RunningClient<T>> {
        let stdin = self.process.stdin.take().context("stdin is piped")?;
        let lines = Arc::new(Mutex::new(Vec::new()));
        let mut client = self;
        let output = lines.clone();
        let reading = tokio::task::spawn_blocking(move || client.read_into(&output));
        Ok(RunningClient { stdin, lines, reading })
    }

    fn read_into<T: DeserializeOwned>(&mut self, output: &Mutex<Vec<T>>) -> Result<()> {
        for line in BufReader::new(self.process.stdout.take().context("stdout was already taken")?).lines() {
            let line = line?;
            let line = serde_json::from_str(&line).with_context(|| format!("read {line:?}"))?;
            output.lock().expect("nothing panics while it holds the lines").push(line);
        }
        let status = self.process.wait()?;
        ensure!(status.success(), "the client failed with {status}");
        Ok(())
    }

    /// Reads the first `count` JSON lines, and leaves the program running.
    pub(crate) fn first_lines<T: DeserializeOwned>(&mut self, count: usize) -> Result<Vec<T>> {
        let output = BufReader::new(self.process.stdout.take().context("stdout was already taken")?);
        let lines: Vec<T> =
            output.lines().take(count).map(|line| Ok(serde_json::from_str(&line?)?)).collect::<Result<_>>()?;
        ensure!(lines.len() == count, "the output ended after {} of {count} lines", lines.len());
        Ok(lines)
    }

    /// Waits for the client to exit, and returns the JSON lines that it printed.
    pub(crate) fn lines<T: DeserializeOwned>(mut self) -> Result<Vec<T>> {
        let mut text = String::new();
        self.process.stdout.take().context("stdout was already taken")?.read_to_string(&mut text)?;
        let status = self.process.wait()?;
        ensure!(status.success(), "the client failed with {status}");
        text.lines().map(|line| serde_json::from_str(line).with_context(|| format!("read {line:?}"))).collect()
    }
}

impl Drop for Client {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

/// A client whose output is being collected. Dropping it closes the client's stdin, which makes it exit.
pub(crate) struct RunningClient<T> {
    stdin: ChildStdin,
    lines: Arc<Mutex<Vec<T>>>,
    reading: JoinHandle<Result<()>>,
}

impl<T> RunningClient<T> {
    fn lines(&self) -> MutexGuard<'_, Vec<T>> {
        self.lines.lock().expect("nothing panics while it holds the lines")
    }

    /// Waits until the lines printed so far satisfy `holds`.
    ///
    /// # Errors
    /// The wait timed out, or the client exited.
    pub(crate) async fn until(&self, what: &str, holds: impl Fn(&[T]) -> bool) -> Result<()> {
        let began = Instant::now();
        while !holds(self.lines().as_slice()) {
            ensure!(!self.reading.is_finished(), "a client exited before {what}");
            ensure!(began.elapsed() < OUTPUT_TIMEOUT, "timed out after {OUTPUT_TIMEOUT:?} waiting until {what}");
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        Ok(())
    }

    /// Stops the client, and returns all lines that it printed.
    pub(crate) async fn finish(self) -> Result<Vec<T>> {
        let RunningClient { stdin, lines, reading } = self;
        drop(stdin);
        reading.await??;
        let lines = std::mem::take(&mut *lines.lock().expect("nothing panics while it holds the lines"));
        Ok(lines)
    }
}

/// Returns the repository's root directory.
fn repository() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../..")
}

fn has_packages(python: &Path) -> bool {
    let mut command = Command::new(python);
    let status = command.args(["-c", IMPORTS]).stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
    status.status().is_ok_and(|status| status.success())
}

/// Returns the directory of the virtual environment.
fn venv_directory() -> Result<PathBuf> {
    in_target("e2e-python")
}

/// Returns the inputs of a virtual environment: the Python version and the requirements.
fn fingerprint(python: &Path) -> Result<String> {
    let version = Command::new(python).arg("--version").output().context("start Python")?;
    Ok(String::from_utf8(version.stdout)? + &fs::read_to_string(requirements())?)
}

fn requirements() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("python/requirements.txt")
}

fn install() -> Result<()> {
    let directory = venv_directory()?;
    let create = |directory: &Path| run(Command::new("python3").args(["-m", "venv", "--clear"]).arg(directory));
    if let Err(error) = create(&directory) {
        // Debian's python3 lacks venv. System packages are installed only in CI, never on a developer's machine.
        if !in_ci() {
            return Err(error.context("create a virtual environment: python3 with the venv module is required"));
        }
        run(Command::new("apt-get").args(["-q", "update"]))?;
        let packages = ["install", "-q", "-y", "--no-install-recommends", "python3", "python3-venv"];
        run(Command::new("apt-get").env("DEBIAN_FRONTEND", "noninteractive").args(packages))?;
        create(&directory)?;
    }
    let pip = ["-m", "pip", "install", "--quiet", "--disable-pip-version-check", "-r"];
    run(Command::new(directory.join("bin/python")).args(pip).arg(requirements()))
}
