//! `cargo xtask release` and `cargo xtask image`: the release artifacts, built with only Rust and a C compiler.
//!
//! The builds are reproducible: no artifact depends on the time or the directory of the build.

mod binary;
mod deb;
mod image;
mod pgo;
mod previous;
mod sbom;
mod timings;

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use data_encoding::HEXLOWER;
use sha2::{Digest, Sha256};

pub(crate) use deb::verify as verify_package;
pub(crate) use image::{build as image, build_twice as image_twice, is_installed};
pub(crate) use pgo::record as record_profile;
pub(crate) use previous::{binary_of, released_commits, with_checkout};

use crate::commands::{output, root, target_directory};

/// Returns the version of the release, which is that of the `weft` executable.
fn version() -> String {
    let manifest: toml::Table = include_str!("../../../cli/Cargo.toml").parse().expect("Cargo has parsed it");
    manifest["package"]["version"].as_str().expect("the executable has its own version").to_owned()
}

/// Builds all artifacts into `target/dist`, and prints their sizes.
pub(crate) fn release() -> Result<()> {
    let dist = empty_directory("dist")?;
    let time = build_time()?;
    let weft = binary::build(&dist)?;
    let pages = binary::Pages::of(&weft, &dist)?;
    sbom::write(&dist.join("weft.cdx.json"), time)?;
    let package = deb::package(&fs::read(&weft)?, &pages, root(), time)?;
    fs::write(dist.join(deb::file_name()), package).context("write the package")?;
    write_sums(&dist)?;
    for name in files(&dist)? {
        let bytes = fs::metadata(dist.join(&name))?.len();
        println!("{:>9.1} MB  {}", bytes as f64 / 1e6, dist.join(name).display());
    }
    Ok(())
}

/// Creates a subdirectory of the target directory, and deletes any previous contents.
fn empty_directory(name: &str) -> Result<PathBuf> {
    let directory = target_directory().join(name);
    if directory.exists() {
        fs::remove_dir_all(&directory).with_context(|| format!("remove {}", directory.display()))?;
    }
    fs::create_dir_all(&directory).with_context(|| format!("create {}", directory.display()))?;
    Ok(directory)
}

/// The timestamp of all artifacts, in Unix seconds: `SOURCE_DATE_EPOCH`, or the time of the last commit.
fn build_time() -> Result<u64> {
    let text = match std::env::var("SOURCE_DATE_EPOCH") {
        Ok(text) => text,
        Err(_) => output("git", &["log", "-1", "--format=%ct"]).context("outside git, set SOURCE_DATE_EPOCH")?,
    };
    text.trim().parse().with_context(|| format!("SOURCE_DATE_EPOCH or the time of the last commit is {text:?}"))
}

/// Writes `SHA256SUMS` in the format of `sha256sum --check`.
fn write_sums(dist: &Path) -> Result<()> {
    let mut sums = String::new();
    for name in files(dist)? {
        let digest = Sha256::digest(fs::read(dist.join(&name))?);
        sums.push_str(&format!("{}  {name}\n", HEXLOWER.encode(&digest)));
    }
    fs::write(dist.join("SHA256SUMS"), sums).context("write the checksums")
}

/// The sorted names of the files in a directory.
fn files(directory: &Path) -> Result<Vec<String>> {
    let entries = fs::read_dir(directory).with_context(|| format!("list {}", directory.display()))?;
    let mut names = Vec::new();
    for entry in entries {
        let entry = entry?;
        if entry.file_type()?.is_file() {
            names.push(entry.file_name().to_string_lossy().into_owned());
        }
    }
    names.sort();
    Ok(names)
}
