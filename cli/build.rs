//! Passes the commit of the sources to the compiler, as `WEFT_BUILD_COMMIT`, and identifies the profile `quick`.
//!
//! The variable can also be set for the build, which is the only source outside a Git checkout.

use std::path::Path;
use std::process::Command;

const VARIABLE: &str = "WEFT_BUILD_COMMIT";
const DIGITS: usize = 8;

fn main() -> Result<(), String> {
    println!("cargo::rerun-if-env-changed={VARIABLE}");
    let configured = std::env::var(VARIABLE).ok().filter(|commit| !commit.is_empty());
    let commit = configured.or_else(checked_out_commit).unwrap_or_default();
    if !commit.chars().all(|digit| digit.is_ascii_hexdigit()) {
        return Err(format!("{VARIABLE} must be a commit hash, but is {commit:?}"));
    }
    println!("cargo::rustc-env={VARIABLE}={}", commit.get(..DIGITS).unwrap_or(&commit));

    // Cargo reports only the profile that a custom one inherits from.
    let has = |name, value| std::env::var(name).is_ok_and(|found| found == value);
    println!("cargo::rustc-check-cfg=cfg(quick_build)");
    if has("PROFILE", "release") && has("OPT_LEVEL", "0") {
        println!("cargo::rustc-cfg=quick_build");
    }
    Ok(())
}

fn checked_out_commit() -> Option<String> {
    // Sources that were unpacked inside another repository must not report its commit.
    git(&["ls-files", "--error-unmatch", "build.rs"])?;
    let branch = git(&["symbolic-ref", "--quiet", "HEAD"]);
    // A packed branch has no file of its own until its next commit, which the reflog records.
    for name in ["HEAD", "logs/HEAD"].into_iter().chain(branch.as_deref()) {
        let file = git(&["rev-parse", "--git-path", name])?;
        // Cargo would treat a missing file as changed in every build.
        if Path::new(&file).exists() {
            println!("cargo::rerun-if-changed={file}");
        }
    }
    git(&["rev-parse", "HEAD"])
}

fn git(args: &[&str]) -> Option<String> {
    let output = Command::new("git").args(args).output().ok().filter(|output| output.status.success())?;
    Some(String::from_utf8(output.stdout).ok()?.trim().to_owned())
}
