//! The stages of `cargo xtask test`, and the commands that share them.
//!
//! Executables are built with `--workspace`, so that every command shares one set of features and artifacts,
//! and are then started from the target folder.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Instant;

use anyhow::{Context, Result, bail};

use crate::{release, walls};

/// Seeds that CI runs.
const SEEDS_CI: &str = "0..20";
/// Seeds that `proof` runs.
const SEEDS_PROOF: &str = "0..500";
/// The end-to-end checks, each with the ways to break it; each of those must make it fail.
const CHECKS: [(&str, &[&str]); 20] = [
    ("flights", &["drop", "swap", "duplicate"]),
    ("grpc", &["twice", "metadata", "data"]),
    ("json", &["data"]),
    ("thrift", &["twice", "data", "others", "tls", "limits", "api"]),
    ("http", &["data", "resume", "webhook"]),
    ("web", &["twice", "data"]),
    ("tls", &["authority"]),
    ("access", &["open"]),
    ("backup", &["flip"]),
    ("stories", &["hello", "ping", "balance", "upload", "observers", "formats", "cart", "ticker", "capacity"]),
    ("console", &["live", "foreign", "label"]),
    ("observe", &["silent"]),
    ("drain", &["abrupt"]),
    ("grow", &["abrupt"]),
    ("full", &["stay"]),
    ("retention", &["keep"]),
    (
        "work",
        &[
            "handle", "double", "tick", "ttl", "outcome", "ids", "push", "filter", "observe", "reply", "schema",
            "compress",
        ],
    ),
    ("faults", &[]),
    ("chart", &[]),
    ("command-line", &[]),
];
/// Those that only `proof` runs: Go builds their programs for minutes. The release is one of the two versions that Kubernetes gets.
const LONG_CHECKS: [(&str, &[&str]); 2] = [("interop", &["unregistered"]), ("kubernetes", &["volumes"])];

/// What CI runs, stage by stage; stops at the first that fails.
pub(crate) fn test() -> Result<()> {
    let mut report = Report::default();
    report.stage("fmt", || cargo(&["fmt", "--all", "--check"]))?;
    report.stage("clippy", || cargo(&["clippy", "--workspace", "--all-targets", "--", "-D", "warnings"]))?;
    // The crates of tests bring features of libraries along that the program must not need.
    report.stage("check of the program alone", || cargo(&["check", "--package", "weft-cli"]))?;
    report.stage("walls", walls::check)?;
    report.stage("build", build_all)?;
    // It mostly waits for the network.
    let tools = std::thread::spawn(|| run_check("tools", &[]));
    report.stage("unit tests", unit_tests)?;
    report.stage("scenarios", || cargo(&["test", "--workspace", "--test", "*"]))?;
    // Comments of generated code hold examples in other languages.
    report.stage("examples in docs", || cargo(&["test", "--workspace", "--doc", "--", "--skip", "opentelemetry"]))?;
    report.stage("sim seeds", || run_built("weft-sim", "debug", &["run", "--seeds", SEEDS_CI]))?;
    report.stage("sim meta", || run_built("weft-sim", "debug", &["meta", "--seed", "1"]))?;
    report.check("e2e tools", || tools.join().expect("nothing panics there"))?;
    // Not before: one `apt-get update` at a time.
    report.check("bench check", || count_instructions(&[]))?;
    for (check, _) in CHECKS {
        // A third of the flights takes a third of the time, and both nodes still die under them. `proof` has all.
        let less: &[&str] = if check == "flights" { &["--rows", "120000"] } else { &[] };
        report.check(&format!("e2e {check}"), || run_check(check, less))?;
    }
    report.print("test");
    Ok(())
}

/// The largest crates are not optimised for their unit tests: these take seconds to run, and optimising them many minutes.
fn unit_tests() -> Result<()> {
    let quickly_built = ["weft-cluster", "weft-node", "weft-raft", "weft-sdk", "weft-storage"]
        .map(|package| format!("--config=profile.dev.package.{package}.opt-level=0"));
    let mut command = cargo_command(&["test", "--workspace", "--lib", "--bins"]);
    run(command.args(quickly_built))
}

/// The long versions of the checks.
pub(crate) fn proof() -> Result<()> {
    let mut report = Report::default();
    report.stage("build", build_all)?;
    report.with_breaks("bench check", &["slower"], count_instructions)?;
    report.stage("sim scenarios", || {
        run(cargo_command(&["test", "--workspace", "--test", "sim", "--", "--include-ignored"])
            .env("WEFT_SIM_SEEDS", "all"))
    })?;
    report.stage("sim seeds", || run_built("weft-sim", "debug", &["run", "--seeds", SEEDS_PROOF]))?;
    report.stage("sim meta", || run_built("weft-sim", "debug", &["meta", "--seed", "7"]))?;
    for (check, breaks) in CHECKS {
        report.with_breaks(&format!("e2e {check}"), breaks, |rest| run_check(check, rest))?;
    }
    report.check("e2e http with 1 GiB", || run_check("http", &["--upload-mib", "1024"]))?;
    report.check("e2e backup --moto", || run_check("backup", &["--moto"]))?;
    report.check("book", book)?;
    report.stage("release", release::release)?;
    report.check("package", package)?;
    report.stage("image twice", release::image_twice)?;
    for (check, breaks) in LONG_CHECKS {
        report.with_breaks(&format!("e2e {check}"), breaks, |rest| run_check(check, rest))?;
    }
    report.with_breaks("e2e containers", &["abrupt"], containers)?;
    report.with_breaks("e2e upgrade", &["abrupt"], upgrade)?;
    for long in ["damaged-folder-all", "flood-long", "neighbours-many", "silent-observers-many"] {
        report.stage(&format!("e2e faults {long}"), || run_built("weft-e2e", "debug", &["faults", "--only", long]))?;
    }
    report.print("proof");
    Ok(())
}

/// `weft-sim run` with `rest`.
pub(crate) fn sim(rest: &[String]) -> Result<()> {
    build_bins()?;
    let mut args = vec!["run"];
    args.extend(rest.iter().map(String::as_str));
    run_built("weft-sim", "debug", &args)
}

/// `weft-e2e` with `rest`.
pub(crate) fn e2e(rest: &[String]) -> Result<()> {
    build_bins()?;
    let rest: Vec<&str> = rest.iter().map(String::as_str).collect();
    match rest.split_first().context("name a check")? {
        (&"containers", rest) => containers(rest),
        (&"upgrade", rest) => upgrade(rest),
        (check, rest) => run_check(check, rest),
    }
    .map(drop)
}

/// `weft-bench` with `rest`, on a release build or on the node that `WEFT_BIN` names. `check` counts the build that CI has.
pub(crate) fn bench(rest: &[String]) -> Result<()> {
    let rest: Vec<&str> = rest.iter().map(String::as_str).collect();
    if let ["check", rest @ ..] = &rest[..] {
        build_all()?;
        return count_instructions(rest).map(drop);
    }
    // Only what is measured: a release build of everything takes many minutes.
    let mut build = vec!["build", "--release", "--bins", "--package", "weft-bench"];
    if std::env::var_os("WEFT_BIN").is_none() {
        build.extend(["--package", "weft-cli"]);
    }
    cargo(&build)?;
    run_built("weft-bench", "release", &rest)
}

/// The decoders' tests, for so long each. They print the seed of what panics.
pub(crate) fn fuzz(seconds: u64) -> Result<()> {
    let now = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH).context("a clock after 1970")?;
    let seed = now.as_secs().to_string();
    println!("seed {seed}");
    let mut command = cargo_command(&["test", "--workspace", "--lib", "--bins", "fuzz_"]);
    run(command.env("WEFT_FUZZ_SEED", seed).env("WEFT_FUZZ_SECONDS", seconds.to_string()))
}

/// Writes the hook that runs before each commit.
pub(crate) fn hooks() -> Result<()> {
    let output = Command::new("git").args(["rev-parse", "--git-path", "hooks"]).current_dir(root()).output()?;
    let folder = root().join(String::from_utf8(output.stdout)?.trim());
    std::fs::create_dir_all(&folder).with_context(|| format!("make {}", folder.display()))?;
    let hook = folder.join("pre-commit");
    std::fs::write(&hook, "#!/bin/sh\nset -e\ncargo fmt --all --check\ncargo xtask walls\n")
        .with_context(|| format!("write {}", hook.display()))?;
    #[cfg(unix)]
    std::fs::set_permissions(&hook, std::os::unix::fs::PermissionsExt::from_mode(0o755))?;
    println!("{} runs before each commit", hook.display());
    Ok(())
}

/// The tests bring features of libraries along, so the executables are not quite those of `build_bins`.
fn build_all() -> Result<()> {
    cargo(&["build", "--workspace", "--bins", "--test", "*"])
}

fn build_bins() -> Result<()> {
    cargo(&["build", "--quiet", "--workspace", "--bins"])
}

fn run_built(name: &str, profile: &str, args: &[&str]) -> Result<()> {
    let mut command = Command::new(target_folder().join(profile).join(name));
    run(command.args(args).current_dir(root()))
}

pub(crate) fn cargo(args: &[&str]) -> Result<()> {
    run(&mut cargo_command(args))
}

/// Without what `cargo run` tells this program of its own package: build scripts would run again for it, and all that needs
/// them would be built anew.
pub(crate) fn cargo_command(args: &[&str]) -> Command {
    let mut command = Command::new(std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into()));
    command.args(args).current_dir(root());
    for (name, _) in std::env::vars_os() {
        if name.to_str().is_some_and(|name| name.starts_with("CARGO_PKG_") || name.starts_with("CARGO_MANIFEST_")) {
            command.env_remove(name);
        }
    }
    command
}

pub(crate) fn run(command: &mut Command) -> Result<()> {
    let status = command.status().with_context(|| format!("start {:?}", command.get_program()))?;
    if !status.success() {
        bail!("{:?} {:?} ended with {status}", command.get_program(), command.get_args().collect::<Vec<_>>());
    }
    Ok(())
}

/// What a program prints.
pub(crate) fn output(program: &str, args: &[&str]) -> Result<String> {
    let mut command = Command::new(program);
    let output = command.args(args).current_dir(root()).stderr(Stdio::inherit()).output();
    let output = output.with_context(|| format!("start {program}"))?;
    if !output.status.success() {
        bail!("{program} {args:?} ended with {}", output.status);
    }
    String::from_utf8(output.stdout).with_context(|| format!("{program} prints UTF-8"))
}

/// The workspace's folder.
pub(crate) fn root() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR")).parent().expect("xtask is a folder of the workspace")
}

pub(crate) fn target_folder() -> PathBuf {
    match std::env::var_os("CARGO_TARGET_DIR") {
        Some(folder) => root().join(folder),
        None => root().join("target"),
    }
}

/// The exit code of a check that could not run on this machine.
const SKIPPED: i32 = 77;

/// How a stage that has not failed ended.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Ended {
    Passed,
    /// It could not run here, and has said why.
    Skipped,
}

/// `weft-e2e` with one check.
fn run_check(check: &str, rest: &[&str]) -> Result<Ended> {
    run_skippable("weft-e2e", check, rest)
}

/// The instructions of the hot pieces against their baseline.
fn count_instructions(rest: &[&str]) -> Result<Ended> {
    run_skippable("weft-bench", "check", rest)
}

fn run_skippable(program: &str, check: &str, rest: &[&str]) -> Result<Ended> {
    let mut command = Command::new(target_folder().join("debug").join(program));
    let status = command.arg(check).args(rest).current_dir(root()).status();
    let status = status.with_context(|| format!("start {program}"))?;
    match status.code() {
        Some(0) => Ok(Ended::Passed),
        Some(SKIPPED) => Ok(Ended::Skipped),
        _ => bail!("{program} {check} {rest:?} ended with {status}"),
    }
}

/// Builds the docs as a book.
fn book() -> Result<Ended> {
    if !release::is_there("mdbook") {
        eprintln!("SKIPPED: there is no mdbook: `cargo install mdbook`");
        return Ok(Ended::Skipped);
    }
    let output = Command::new("mdbook").args(["build", "docs"]).current_dir(root()).output().context("start mdbook")?;
    // It ends well over a file that it cannot include, and over text that it takes for HTML.
    let said = String::from_utf8_lossy(&output.stderr);
    if !output.status.success() || said.contains("ERROR") || said.contains("WARN") {
        bail!("mdbook ended with {}: {said}", output.status);
    }
    Ok(Ended::Passed)
}

/// The check of the release's package, by the tools of the systems that it is for.
fn package() -> Result<Ended> {
    if let Some(missing) = ["dpkg-deb", "systemd-analyze"].into_iter().find(|tool| !release::is_there(tool)) {
        eprintln!("SKIPPED: there is no {missing}");
        return Ok(Ended::Skipped);
    }
    release::verify_package().map(|()| Ended::Passed)
}

/// The check of containers, with an image of what is here. That needs a release build, too long for every day.
fn containers(rest: &[&str]) -> Result<Ended> {
    // The check itself says what a machine lacks.
    if release::is_there("podman") {
        release::image("weft:latest")?;
    }
    run_check("containers", rest)
}

/// The check of an upgrade, from the previous version: it is built, which takes minutes the first time, unless `rest` names one.
fn upgrade(rest: &[&str]) -> Result<Ended> {
    if rest.iter().any(|argument| argument.starts_with("--previous")) {
        return run_check("upgrade", rest);
    }
    let previous = release::previous()?;
    let previous = previous.to_str().context("a target folder with a plain name")?;
    run_check("upgrade", &[&["--previous", previous], rest].concat())
}

/// Seconds per stage, printed as each ends and once more at the end.
#[derive(Default)]
struct Report {
    stages: Vec<(String, f64, Ended)>,
}

impl Report {
    fn stage(&mut self, name: &str, work: impl FnOnce() -> Result<()>) -> Result<()> {
        self.check(name, || work().map(|()| Ended::Passed))
    }

    /// A stage that this machine may not be able to run.
    fn check(&mut self, name: &str, work: impl FnOnce() -> Result<Ended>) -> Result<()> {
        println!("== {name}");
        let started = Instant::now();
        let result = work();
        let seconds = started.elapsed().as_secs_f64();
        let word = match &result {
            Ok(Ended::Passed) => "passed",
            Ok(Ended::Skipped) => "SKIPPED",
            Err(_) => "FAILED",
        };
        println!("== {name}: {word} in {seconds:.1} s");
        let ended = result.with_context(|| format!("stage {name}"))?;
        self.stages.push((name.to_owned(), seconds, ended));
        Ok(())
    }

    /// A check as it is, and with each way to break it: then it must fail.
    fn with_breaks(&mut self, check: &str, breaks: &[&str], run: impl Fn(&[&str]) -> Result<Ended>) -> Result<()> {
        self.check(check, || run(&[]))?;
        for name in breaks {
            self.check(&format!("{check} --break {name}"), || match run(&["--break", name]) {
                Ok(Ended::Passed) => bail!("the check passed although its input was broken"),
                Ok(Ended::Skipped) => Ok(Ended::Skipped),
                Err(_) => Ok(Ended::Passed),
            })?;
        }
        Ok(())
    }

    fn print(&self, what: &str) {
        println!("{}", self.summary(what));
    }

    /// One line: how many passed, how many could not run and which, and how long each took.
    fn summary(&self, what: &str) -> String {
        let total: f64 = self.stages.iter().map(|(_, seconds, _)| seconds).sum();
        let each: Vec<String> = self.stages.iter().map(|(name, seconds, _)| format!("{name} {seconds:.1} s")).collect();
        let skipped: Vec<&str> =
            self.stages.iter().filter(|(.., ended)| *ended == Ended::Skipped).map(|(name, ..)| name.as_str()).collect();
        let passed = self.stages.len() - skipped.len();
        let names = if skipped.is_empty() { String::new() } else { format!(" ({})", skipped.join(", ")) };
        let skipped = skipped.len();
        format!("{what}: {passed} stages passed, {skipped} skipped{names}, in {total:.1} s ({})", each.join(", "))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_was_skipped_is_not_called_passed() {
        let mut report = Report::default();
        report.stage("fmt", || Ok(())).expect("it passes");
        report.check("e2e grpc", || Ok(Ended::Skipped)).expect("it is skipped");
        let summary = report.summary("test");
        assert!(summary.starts_with("test: 1 stages passed, 1 skipped (e2e grpc), in "), "{summary}");
        assert!(report.check("e2e full", || bail!("no")).is_err());
    }
}
