//! `cargo xtask install-check`: installs Weft and uses its Rust SDK from a git URL, as a user without a checkout does.
//!
//! It checks the last commit, not the working tree. The first run is a cold build and reports its cost. Later runs reuse
//! the dependencies in `target/install-check`.

use std::fs::{self, File};
use std::net::{Ipv4Addr, TcpListener, UdpSocket};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use procfs_core::FromRead;
use procfs_core::process::Stat;

use crate::commands::{cargo_command, output, root, run, target_directory};

/// The Cargo profile of the README's first command.
pub(crate) const QUICK_PROFILE: &str = "quick";
/// The size limit of an optimised binary.
const BINARY_BYTES_MAX: u64 = 80_000_000;
/// How long the cluster may take to start, and the SDK example to finish.
const TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// `weft dev` runs three nodes, ten ports apart.
const DEV_PORTS: u16 = 30;
/// Prefixes of environment variables that would make the build differ from a user's.
const BUILD_SETTINGS: [&str; 6] = [
    "RUSTC_WORKSPACE_WRAPPER",
    "CARGO_PROFILE_",
    "CARGO_RESOLVER_",
    "CARGO_UNSTABLE_",
    "CARGO_INCREMENTAL",
    "RUSTFLAGS",
];

/// Installs `weft`, starts `weft dev`, and runs the SDK's quick start against it from a separate project.
pub(crate) fn check(profile: &str) -> Result<()> {
    // Outside the checkout, neither the workspace nor its `.cargo/config.toml` applies.
    let outside = tempfile::tempdir().context("create a temporary directory")?;
    let source = GitSource {
        url: format!("file://{}", root().display()),
        commit: output("git", &["rev-parse", "HEAD"])?.trim().to_owned(),
    };
    let target = target_directory().join("install-check");

    install(&source, profile, outside.path(), &target)?;
    build_sdk_project(&source, &outside.path().join("project"), &target)?;
    run_against_dev_cluster(outside.path(), &target.join("debug/sdk-user"))?;
    let warns = fs::read_to_string(outside.path().join("dev.log"))?.contains("not for production");
    ensure!(
        warns == (profile == QUICK_PROFILE),
        "exactly the profile {QUICK_PROFILE} must warn that it is not for production"
    );
    println!("commit {} installs from git, and a separate project uses its SDK", source.commit);
    Ok(())
}

struct GitSource {
    url: String,
    commit: String,
}

fn install(source: &GitSource, profile: &str, outside: &Path, target: &Path) -> Result<()> {
    let mut command = cargo(&["install", "--locked", "--git", &source.url, "weft-cli"], outside, target);
    command.args(["--rev", &source.commit, "--profile", profile, "--timings", "--root"]).arg(outside);
    let kind = if target.join(profile).exists() { "warm" } else { "cold" };
    // Cargo assumes that files in its git cache never change, so it would install the crates that it built for another commit.
    run(&mut cargo(&["clean", "--locked", "--profile", profile, "--workspace"], root(), target))?;
    let cpu_before = children_cpu_time()?;
    let start = Instant::now();
    run(&mut command)?;

    let minutes = start.elapsed().as_secs_f64() / 60.0;
    let cpu_minutes = (children_cpu_time()? - cpu_before).as_secs_f64() / 60.0;
    let bytes = fs::metadata(outside.join("bin/weft")).context("find the installed binary")?.len();
    println!(
        "{kind} {profile} build: {minutes:.1} minutes, {cpu_minutes:.1} CPU minutes, {:.1} MB",
        bytes as f64 / 1e6
    );
    println!("time per crate: {}", target.join("cargo-timings/cargo-timing.html").display());
    ensure!(
        profile == QUICK_PROFILE || bytes <= BINARY_BYTES_MAX,
        "the installed binary has {bytes} bytes; the limit is {BINARY_BYTES_MAX}"
    );
    Ok(())
}

/// Builds the quick start without Weft's lock file, patches or build flags, and without features that other crates enable.
fn build_sdk_project(GitSource { url, commit }: &GitSource, project: &Path, target: &Path) -> Result<()> {
    let manifest = format!(
        r#"[package]
name = "sdk-user"
edition = "2024"

[dependencies]
anyhow = "1"
tokio = {{ version = "1", features = ["macros", "rt-multi-thread"] }}
weft-sdk = {{ git = {url:?}, rev = "{commit}" }}

[profile.dev]
debug = false
"#
    );
    let main = output("git", &["show", &format!("{commit}:examples/quickstart-rust/src/main.rs")])?;
    fs::create_dir_all(project.join("src")).context("create the project")?;
    fs::write(project.join("Cargo.toml"), manifest).context("write the project's manifest")?;
    fs::write(project.join("src/main.rs"), main).context("write the project's source")?;
    run(&mut cargo(&["build"], project, target))
}

fn run_against_dev_cluster(outside: &Path, sdk_user: &Path) -> Result<()> {
    let port = free_port_range()?;
    let command = |program: &Path| {
        let mut command = Command::new(program);
        // An empty environment keeps the developer's contexts and settings out.
        command.env_clear().env("HOME", outside).env("WEFT_SERVER", format!("127.0.0.1:{port}"));
        command.current_dir(outside).stdin(Stdio::null());
        command
    };
    let weft = outside.join("bin/weft");
    let dev_log = outside.join("dev.log");
    let arguments = ["dev", "--dir", "data", "--port", &port.to_string()];
    let mut dev = Process::spawn(command(&weft).args(arguments).stderr(File::create(&dev_log)?))?;
    wait_until("weft dev did not become ready", || {
        if let Some(status) = dev.0.try_wait()? {
            bail!("weft dev exited with {status}:\n{}", fs::read_to_string(&dev_log)?);
        }
        Ok(command(&weft).args(["topic", "list"]).output()?.status.success())
    })?;

    let log = outside.join("sdk-user.log");
    let mut example = Process::spawn(command(sdk_user).stdout(File::create(&log)?))?;
    wait_until("the SDK example did not finish", || Ok(example.0.try_wait()?.is_some()))?;
    let status = example.0.wait()?;
    let printed = fs::read_to_string(&log)?;
    ensure!(status.success(), "the SDK example exited with {status}:\n{printed}");
    ensure!(printed.contains("handled order 9"), "the SDK example did not receive its events:\n{printed}");
    Ok(())
}

fn cargo(args: &[&str], directory: &Path, target: &Path) -> Command {
    let mut command = cargo_command(args);
    command.current_dir(directory).arg("--target-dir").arg(target);
    for (name, _) in std::env::vars_os() {
        if BUILD_SETTINGS.iter().any(|prefix| name.to_string_lossy().starts_with(prefix)) {
            command.env_remove(name);
        }
    }
    command
}

/// The user and system CPU time of all child processes that have exited.
fn children_cpu_time() -> Result<Duration> {
    let stat = Stat::from_file("/proc/self/stat").context("read /proc/self/stat")?;
    // A tick is 10 ms.
    Ok(Duration::from_millis(u64::try_from(stat.cutime + stat.cstime)? * 10))
}

/// The first of [`DEV_PORTS`] free ports, above the range that Linux uses for outgoing connections.
fn free_port_range() -> Result<u16> {
    let is_free = |port| {
        let address = (Ipv4Addr::LOCALHOST, port);
        TcpListener::bind(address).is_ok() && UdpSocket::bind(address).is_ok()
    };
    let mut bases = (64_000..65_000).step_by(DEV_PORTS.into());
    bases.find(|base| (*base..base + DEV_PORTS).all(is_free)).context("no free ports from 64000 to 65000")
}

fn wait_until(failure: &str, mut is_done: impl FnMut() -> Result<bool>) -> Result<()> {
    let deadline = Instant::now() + TIMEOUT;
    while !is_done()? {
        ensure!(Instant::now() < deadline, "{failure} within {TIMEOUT:?}");
        std::thread::sleep(POLL_INTERVAL);
    }
    Ok(())
}

/// A child process that is killed when dropped.
struct Process(Child);

impl Process {
    fn spawn(command: &mut Command) -> Result<Process> {
        command.spawn().map(Process).with_context(|| format!("start {:?}", command.get_program()))
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        // Both fail only if the process is already gone.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}
