//! The programs of this folder in Python and Node.js: ordinary servers and clients of gRPC and Thrift.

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

/// How long a client that goes on may take to say what is waited for.
const SAID_MAX: Duration = Duration::from_secs(120);
/// What the programs import.
const IMPORTS: &str = "import cloudevents, grpc, grpc_status, grpc_health, grpc_reflection, grpc_tools, gunicorn, kubernetes_validate, openapi_spec_validator, schemathesis, thrift, thriftpy2, websockets";

/// A Python that has what the programs need.
pub(crate) struct Python(PathBuf);

impl Python {
    /// Finds one, or makes a virtual environment in the target folder.
    ///
    /// # Errors
    /// It can neither be found nor made: why.
    pub(crate) fn find() -> Result<Python> {
        let folder = own_folder()?;
        let own = folder.join("bin/python");
        let theirs = PathBuf::from("python3");
        let whole = folder.join("whole.txt");
        // To import everything takes seconds, for each check.
        if fs::read_to_string(&whole).is_ok_and(|made| made_of(&own).is_ok_and(|now| made == now)) {
            return Ok(Python(own));
        }
        if fits(&theirs) {
            return Ok(Python(theirs));
        }
        eprintln!("no Python with gRPC and Thrift is here: making one in {}", folder.display());
        install().context("install Python's gRPC and Thrift")?;
        ensure!(fits(&own), "{} was installed, but cannot `{IMPORTS}`", own.display());
        fs::write(&whole, made_of(&own)?)?;
        Ok(Python(own))
    }

    fn command(&self, program: &str) -> Result<Command> {
        let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("python");
        let mut command = Command::new(&self.0);
        command.arg("-B").arg(folder.join(program));
        Ok(command)
    }

    /// Starts the server; it notes its calls in `directory/calls-NAME`.
    pub(crate) fn server(&self, name: &str, directory: &Path, spoil: &str) -> Result<Server> {
        self.server_on("127.0.0.1", name, directory, spoil)
    }

    /// The same, on another of this machine's addresses.
    pub(crate) fn server_on(&self, host: &str, name: &str, directory: &Path, spoil: &str) -> Result<Server> {
        self.start("server.py", name, directory, spoil, &["--host", host])
    }

    /// Starts a server program with more arguments; without a `--host` it listens on 127.0.0.1.
    pub(crate) fn start(
        &self,
        program: &str,
        name: &str,
        directory: &Path,
        spoil: &str,
        more: &[&str],
    ) -> Result<Server> {
        let log = File::create(directory.join(format!("server-{name}.log")))?;
        let host = if let ["--host", host] = more { *host } else { "127.0.0.1" };
        let mut command = self.command(program)?;
        command
            .arg("--calls")
            .arg(directory.join(format!("calls-{name}")))
            .args(["--name", name, "--spoil", spoil])
            .args(more);
        let mut process = command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(log).spawn()?;
        let mut port = String::new();
        BufReader::new(process.stdout.take().context("its stdout")?).read_line(&mut port)?;
        let port: u16 = port.trim().parse().with_context(|| format!("server {name} did not start"))?;
        Ok(Server { address: format!("{host}:{port}"), process })
    }

    /// Checks Kubernetes objects, as YAML, against the schemas of a version; returns how many there were, and what is wrong.
    pub(crate) fn manifests(&self, yaml: &str, kubernetes: &str) -> Result<(usize, Vec<String>)> {
        let mut command = self.command("manifests.py")?;
        let mut process = command.arg(kubernetes).stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?;
        process.stdin.take().context("its stdin")?.write_all(yaml.as_bytes())?;
        let output = process.wait_with_output()?;
        ensure!(output.status.success(), "manifests.py ended with {}", output.status);
        let mut lines: Vec<String> = String::from_utf8(output.stdout)?.lines().map(str::to_owned).collect();
        let count = lines.pop().context("it counts them")?.parse()?;
        Ok((count, lines))
    }

    /// Puts a `helm` into this file, for Linux on x86-64.
    pub(crate) fn helm(&self, file: &Path) -> Result<()> {
        run(self.command("helm.py")?.arg(file))
    }

    /// Tells a story of `examples` with the programs that are built, on the ports from `first` on; `without`: leaving out the
    /// commands that have these words.
    ///
    /// # Errors
    /// A promise of it did not hold.
    pub(crate) fn story(&self, story: &str, first: u16, without: Option<&str>) -> Result<()> {
        let built = std::env::current_exe().context("find this executable")?.with_file_name("");
        let mut command = Command::new(&self.0);
        command.arg("-B").arg(repository().join("examples/run.py")).args([
            story,
            "--port",
            &first.to_string(),
            "--bin",
        ]);
        command.arg(built).args(without.map(|words| format!("--without={words}"))).stdin(Stdio::null());
        let mut process = command.stdout(Stdio::piped()).spawn().context("start the story")?;
        let mut violated = None;
        for line in BufReader::new(process.stdout.take().context("its stdout")?).lines().map_while(Result::ok) {
            println!("{line}");
            violated = violated.or(line.strip_prefix("✗ ").map(str::to_owned));
        }
        let status = process.wait()?;
        if let Some(guarantee) = violated {
            bail!("a guarantee does not hold: {guarantee}");
        }
        ensure!(status.success(), "it ended with {status}");
        Ok(())
    }

    /// Installs the packages that a story lists in `PACKAGES`.
    pub(crate) fn install_story_packages(&self, story: &str) -> Result<()> {
        const LIST_PACKAGES: &str = "import runpy, sys; print(*runpy.run_path(sys.argv[1]).get('PACKAGES', []))";
        let mut command = Command::new(&self.0);
        command
            .args(["-B", "-c", LIST_PACKAGES, &format!("{story}/story.py")])
            .current_dir(repository().join("examples"));
        let output = command.stderr(Stdio::inherit()).output().context("start Python")?;
        ensure!(output.status.success(), "cannot list the packages of the story {story}: {}", output.status);
        let packages = String::from_utf8(output.stdout)?;
        self.node_tools(&packages.split_whitespace().collect::<Vec<_>>()).map(drop)
    }

    /// Starts the client with these arguments.
    pub(crate) fn client(&self, arguments: &[&str]) -> Result<Client> {
        self.program("client.py", arguments)
    }

    /// Starts a program of `e2e/node`, with what `examples/tools.py` finds or installs for it.
    pub(crate) fn node(&self, program: &str, arguments: &[&str]) -> Result<Client> {
        self.node_with(&[], program, arguments)
    }

    /// The same, for a program that needs these packages of npm, too.
    pub(crate) fn node_with(&self, packages: &[&str], program: &str, arguments: &[&str]) -> Result<Client> {
        let mut command = Command::new("node");
        command.arg(repository().join("e2e/node").join(program)).args(arguments).envs(self.node_tools(packages)?);
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::inherit());
        Ok(Client { process: command.spawn().context("start node")? })
    }

    /// Finds or installs what programs in Node.js need, with these packages of npm, too; returns the variables that lead there.
    pub(crate) fn node_tools(&self, packages: &[&str]) -> Result<HashMap<String, String>> {
        let target = std::env::current_exe().context("find this executable")?.with_file_name("..");
        let mut tools = Command::new(&self.0);
        tools.arg("-B").arg(repository().join("examples/tools.py")).arg(target).args(packages);
        let output = tools.stderr(Stdio::inherit()).output().context("start examples/tools.py")?;
        ensure!(output.status.success(), "examples/tools.py ended with {}", output.status);
        serde_json::from_slice(&output.stdout).context("read its variables")
    }

    /// Starts a client program with these arguments.
    pub(crate) fn program(&self, program: &str, arguments: &[&str]) -> Result<Client> {
        let mut command = self.command(program)?;
        command.args(arguments).stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::inherit());
        Ok(Client { process: command.spawn().context("start the client")? })
    }
}

/// A server that runs; dropped, it is killed.
pub(crate) struct Server {
    /// Where it listens.
    pub(crate) address: String,
    process: Child,
}

impl Server {
    /// kill -9.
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

/// A client that runs; dropped, it is killed.
pub(crate) struct Client {
    process: Child,
}

/// One call of the client's load.
#[derive(Debug, Deserialize)]
pub(crate) struct Call {
    pub(crate) id: String,
    /// A gRPC status by name.
    pub(crate) status: String,
    /// Weft's error code, or what the status says.
    pub(crate) detail: String,
    /// When it ended, in milliseconds since 1970.
    pub(crate) at_ms: u64,
    pub(crate) took_ms: f64,
}

impl Client {
    /// Reads what it prints as it comes: it goes on until its stdin is closed.
    pub(crate) fn running<T: DeserializeOwned + Send + 'static>(mut self) -> Result<Running<T>> {
        let stdin = self.process.stdin.take().context("its stdin")?;
        let lines = Arc::new(Mutex::new(Vec::new()));
        let mut client = self;
        let said = lines.clone();
        let reading = tokio::task::spawn_blocking(move || client.read_into(&said));
        Ok(Running { stdin, lines, reading })
    }

    fn read_into<T: DeserializeOwned>(&mut self, said: &Mutex<Vec<T>>) -> Result<()> {
        for line in BufReader::new(self.process.stdout.take().context("its stdout is read once")?).lines() {
            let line = line?;
            let line = serde_json::from_str(&line).with_context(|| format!("read {line:?}"))?;
            said.lock().expect("nothing panics while it holds the lines").push(line);
        }
        let status = self.process.wait()?;
        ensure!(status.success(), "the client ended with {status}");
        Ok(())
    }

    /// The first lines of a program that runs on.
    pub(crate) fn first_lines<T: DeserializeOwned>(&mut self, count: usize) -> Result<Vec<T>> {
        let output = BufReader::new(self.process.stdout.take().context("its stdout is read once")?);
        let lines: Vec<T> =
            output.lines().take(count).map(|line| Ok(serde_json::from_str(&line?)?)).collect::<Result<_>>()?;
        ensure!(lines.len() == count, "it ended after {} of {count} lines", lines.len());
        Ok(lines)
    }

    /// Waits for its end and reads the lines that it has printed.
    pub(crate) fn lines<T: DeserializeOwned>(mut self) -> Result<Vec<T>> {
        let mut text = String::new();
        self.process.stdout.take().context("its stdout is read once")?.read_to_string(&mut text)?;
        let status = self.process.wait()?;
        ensure!(status.success(), "the client ended with {status}");
        text.lines().map(|line| serde_json::from_str(line).with_context(|| format!("read {line:?}"))).collect()
    }
}

impl Drop for Client {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

/// A client that goes on until it is told to end; dropped, it is told.
pub(crate) struct Running<T> {
    stdin: ChildStdin,
    lines: Arc<Mutex<Vec<T>>>,
    reading: JoinHandle<Result<()>>,
}

impl<T> Running<T> {
    fn lines(&self) -> MutexGuard<'_, Vec<T>> {
        self.lines.lock().expect("nothing panics while it holds the lines")
    }

    /// Waits until the lines that it has printed are as they should be.
    ///
    /// # Errors
    /// They are not in time, or it has ended.
    pub(crate) async fn until(&self, what: &str, holds: impl Fn(&[T]) -> bool) -> Result<()> {
        let began = Instant::now();
        while !holds(self.lines().as_slice()) {
            ensure!(!self.reading.is_finished(), "a client has ended before {what}");
            ensure!(began.elapsed() < SAID_MAX, "after {SAID_MAX:?} a client does not say that {what}");
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        Ok(())
    }

    /// Has it end, and returns all that it has printed.
    pub(crate) async fn end(self) -> Result<Vec<T>> {
        let Running { stdin, lines, reading } = self;
        drop(stdin);
        reading.await??;
        let lines = std::mem::take(&mut *lines.lock().expect("nothing panics while it holds the lines"));
        Ok(lines)
    }
}

/// The repository's folder.
fn repository() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("..")
}

fn fits(python: &Path) -> bool {
    let mut command = Command::new(python);
    let status = command.args(["-c", IMPORTS]).stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
    status.status().is_ok_and(|status| status.success())
}

/// A virtual environment in the target folder.
fn own_folder() -> Result<PathBuf> {
    in_target("e2e-python")
}

/// What a virtual environment is made of: a version of Python, and packages.
fn made_of(python: &Path) -> Result<String> {
    let version = Command::new(python).arg("--version").output().context("start Python")?;
    Ok(String::from_utf8(version.stdout)? + &fs::read_to_string(requirements())?)
}

fn requirements() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("python/requirements.txt")
}

fn install() -> Result<()> {
    let folder = own_folder()?;
    let make = |folder: &Path| run(Command::new("python3").args(["-m", "venv", "--clear"]).arg(folder));
    if let Err(error) = make(&folder) {
        // Debian's python3 comes without venv. Packages of a person's own machine are not ours to change.
        if !in_ci() {
            return Err(error.context("make a virtual environment: python3 with its venv is needed"));
        }
        run(Command::new("apt-get").args(["-q", "update"]))?;
        let packages = ["install", "-q", "-y", "--no-install-recommends", "python3", "python3-venv"];
        run(Command::new("apt-get").env("DEBIAN_FRONTEND", "noninteractive").args(packages))?;
        make(&folder)?;
    }
    let pip = ["-m", "pip", "install", "--quiet", "--disable-pip-version-check", "-r"];
    run(Command::new(folder.join("bin/python")).args(pip).arg(requirements()))
}
