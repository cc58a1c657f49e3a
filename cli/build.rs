//! Passes the commit of the sources to the compiler, as `WEFT_BUILD_COMMIT`, identifies the profile `quick`, and shrinks the
//! binary of the profile `release`.
//!
//! The variable can also be set for the build, which is the only source outside a Git checkout.

use std::path::{Path, PathBuf};
use std::process::Command;

const VARIABLE: &str = "WEFT_BUILD_COMMIT";
const DIGITS: usize = 8;
/// Linker options that save 3 MB each, and keep the symbols for backtraces: merging identical functions, and packing relocations.
const SHRINKING_OPTIONS: [&str; 2] = ["-Wl,--icf=all", "-Wl,-z,pack-relative-relocs"];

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
    if has("PROFILE", "release") && has("OPT_LEVEL", "s") {
        for option in SHRINKING_OPTIONS.into_iter().filter(|option| runs_with(option) == Some(true)) {
            println!("cargo::rustc-link-arg-bins={option}");
        }
    }
    Ok(())
}

/// Returns whether an empty program links with `option` and runs here, which depends on the linker and the C library.
fn runs_with(option: &str) -> Option<bool> {
    let variable = |name| std::env::var(name).ok();
    let directory = PathBuf::from(variable("OUT_DIR")?);
    let source = directory.join("probe.rs");
    let program = directory.join("probe");
    std::fs::write(&source, "fn main() {}").ok()?;

    let mut rustc = Command::new(variable("RUSTC")?);
    rustc.args(variable("CARGO_ENCODED_RUSTFLAGS")?.split('\x1f').filter(|flag| !flag.is_empty()));
    rustc.args(variable("RUSTC_LINKER").map(|linker| format!("-Clinker={linker}")));
    rustc.args(["--target", &variable("TARGET")?, &format!("-Clink-arg={option}"), "-o"]).arg(&program).arg(&source);
    Some(rustc.output().ok()?.status.success() && Command::new(program).output().ok()?.status.success())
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
