//! Runs client programs in the background. Each job's output goes to files, which remain if the check fails.

use std::cell::{Cell, RefCell};
use std::fs::{self, File};
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::rc::Rc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use clap::ValueEnum;
use rustix::process::{Pid, Signal, kill_process};
use serde::de::DeserializeOwned;
use serde_json::Value;
use tokio::time::sleep;

/// The longest that a job may run, or a condition may take.
pub(super) const TIMEOUT: Duration = Duration::from_secs(120);
const STATUS_INTERVAL: Duration = Duration::from_millis(25);
const RETRY_INTERVAL: Duration = Duration::from_millis(250);
/// How much of a failed job's output is quoted.
const QUOTED_CHARACTERS_MAX: usize = 1_500;

/// Returns the path of a file in `checks/e2e/kafka`.
pub(super) fn source_file(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("kafka").join(name)
}

/// Returns a command of the script that installs and runs the clients.
pub(super) fn script(subcommand: &str) -> Command {
    let mut command = Command::new(source_file("ci.sh"));
    command.arg(subcommand);
    command
}

/// Repeats `attempt` until it succeeds. After [`TIMEOUT`], returns its last error.
pub(super) async fn eventually<T>(attempt: impl AsyncFn() -> Result<T>) -> Result<T> {
    let deadline = Instant::now() + TIMEOUT;
    loop {
        match attempt().await {
            Err(_) if Instant::now() < deadline => sleep(RETRY_INTERVAL).await,
            outcome => return outcome,
        }
    }
}

/// A child process that is killed when dropped.
struct Process(Child);

impl Drop for Process {
    fn drop(&mut self) {
        // Both fail only if the process is already gone.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// The `group.protocol` of a consumer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(super) enum GroupProtocol {
    Classic,
    Consumer,
}

impl GroupProtocol {
    pub(super) fn name(self) -> &'static str {
        match self {
            GroupProtocol::Classic => "classic",
            GroupProtocol::Consumer => "consumer",
        }
    }
}

/// Starts jobs. All Java jobs share one JVM, and run until they finish or this value and their [`Job`]s are dropped.
pub(super) struct JobRunner {
    /// Applies to the jobs that name none.
    pub(super) protocol: GroupProtocol,
    directory: PathBuf,
    started: Cell<u32>,
    jvm: Rc<RefCell<Process>>,
}

impl JobRunner {
    pub(super) fn new(directory: &Path, protocol: GroupProtocol) -> Result<JobRunner> {
        let log = File::create(directory.join("jvm.log"))?;
        let mut command = script("java");
        command.arg("JobServer").stdin(Stdio::piped()).stdout(log.try_clone()?).stderr(log);
        let jvm = Process(command.spawn().context("start the JVM")?);
        Ok(JobRunner {
            protocol,
            directory: directory.to_owned(),
            started: Cell::new(0),
            jvm: Rc::new(RefCell::new(jvm)),
        })
    }

    /// Returns the path of a file in the directory of the jobs' output.
    pub(super) fn path(&self, name: &str) -> String {
        self.directory.join(name).display().to_string()
    }

    /// Writes a file for jobs to read, and returns its path.
    pub(super) fn write_file(&self, name: &str, text: &str) -> Result<String> {
        let path = self.path(name);
        fs::write(&path, text).with_context(|| format!("write {path}"))?;
        Ok(path)
    }

    /// Starts a process, which is killed when its job is dropped.
    pub(super) fn spawn(&self, name: &str, command: &mut Command) -> Result<Job> {
        let path = self.next_path(name);
        command.stdin(Stdio::null());
        command.stdout(File::create(format!("{path}.out"))?).stderr(File::create(format!("{path}.err"))?);
        let process = Process(command.spawn().with_context(|| format!("start {name}"))?);
        Ok(Job { path, process: Rc::new(RefCell::new(process)), is_in_jvm: false })
    }

    /// Starts a job of `JobServer.java`.
    pub(super) fn spawn_in_jvm(&self, name: &str, mut request: Value) -> Result<Job> {
        let path = self.next_path(name);
        request["output"] = path.as_str().into();
        let mut jvm = self.jvm.borrow_mut();
        let input = jvm.0.stdin.as_mut().context("the JVM has no standard input")?;
        input.write_all(format!("{request}\n").as_bytes()).context("send a job to the JVM")?;
        Ok(Job { path, process: self.jvm.clone(), is_in_jvm: true })
    }

    /// Runs `weft` against a node, and returns its standard output.
    pub(super) async fn weft(&self, server: &str, args: &[&str]) -> Result<String> {
        self.spawn_weft(server, args)?.output().await
    }

    pub(super) fn spawn_weft(&self, server: &str, args: &[&str]) -> Result<Job> {
        let mut command = weft_e2e::cluster::command()?;
        self.spawn("weft", command.args(["--server", server]).args(args))
    }

    fn next_path(&self, name: &str) -> String {
        self.started.set(self.started.get() + 1);
        self.path(&format!("{:03}-{name}", self.started.get()))
    }
}

/// A job that has started.
pub(super) struct Job {
    /// The path of its files, without the extension.
    path: String,
    process: Rc<RefCell<Process>>,
    is_in_jvm: bool,
}

impl Job {
    /// Waits until the job succeeds, and returns its standard output.
    pub(super) async fn output(&self) -> Result<String> {
        ensure!(self.wait(TIMEOUT).await?, "{}", self.describe("failed"));
        Ok(self.read("out"))
    }

    /// Waits until the job fails, and returns its standard output and standard error.
    pub(super) async fn failure(&self, timeout: Duration) -> Result<String> {
        ensure!(!self.wait(timeout).await?, "{}", self.describe("succeeded, but should have failed"));
        Ok(self.read("out") + &self.log())
    }

    /// Returns the job's standard error so far.
    pub(super) fn log(&self) -> String {
        self.read("err")
    }

    /// Parses the complete lines that the job has printed so far.
    pub(super) fn json_lines<T: DeserializeOwned>(&self) -> Result<Vec<T>> {
        let output = self.read("out");
        let complete = output.split_inclusive('\n').filter(|line| line.ends_with('\n'));
        let parse = |line| serde_json::from_str(line).with_context(|| format!("{} printed {line:?}", self.path));
        complete.map(parse).collect()
    }

    /// Fails if a job that should keep running has exited.
    pub(super) fn check_running(&self) -> Result<()> {
        ensure!(self.status()?.is_none(), "{}", self.describe("exited"));
        Ok(())
    }

    /// Sends a signal to a job that has its own process.
    pub(super) fn signal(&self, signal: Signal) -> Result<()> {
        kill_process(Pid::from_child(&self.process.borrow().0), signal).with_context(|| format!("send {signal:?}"))
    }

    /// Sends SIGTERM to a job or, in the JVM, creates its stop file, and waits until it exits.
    pub(super) async fn terminate(&self) -> Result<()> {
        match self.is_in_jvm {
            true => fs::write(format!("{}.stop", self.path), "")?,
            false => self.signal(Signal::TERM)?,
        }
        self.wait(TIMEOUT).await.map(drop)
    }

    /// Waits until the job exits, and returns whether it succeeded.
    pub(super) async fn wait(&self, timeout: Duration) -> Result<bool> {
        let deadline = Instant::now() + timeout;
        loop {
            match self.status()? {
                Some(succeeded) => return Ok(succeeded),
                None if Instant::now() < deadline => sleep(STATUS_INTERVAL).await,
                None => bail!("{}", self.describe(&format!("still runs after {timeout:?}"))),
            }
        }
    }

    fn status(&self) -> Result<Option<bool>> {
        let exited = self.process.borrow_mut().0.try_wait()?;
        if !self.is_in_jvm {
            return Ok(exited.map(|status| status.success()));
        }
        ensure!(exited.is_none(), "the JVM has exited; see jvm.log");
        Ok(self.read("status").strip_suffix('\n').map(|code| code == "0"))
    }

    /// The JVM creates a job's files when it starts the job, so a missing file counts as empty.
    fn read(&self, extension: &str) -> String {
        String::from_utf8_lossy(&fs::read(format!("{}.{extension}", self.path)).unwrap_or_default()).into_owned()
    }

    fn describe(&self, outcome: &str) -> String {
        let output = self.log() + &self.read("out");
        let lines = output.lines().filter(|line| !line.starts_with("\tat "));
        let quoted: String = lines.collect::<Vec<_>>().join("\n").chars().take(QUOTED_CHARACTERS_MAX).collect();
        format!("job {} {outcome}: {quoted}", self.path)
    }
}
