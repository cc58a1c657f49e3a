//! `cargo xtask release` and `cargo xtask image`: all that users are given, from Rust and a C compiler alone.
//!
//! Nothing in them depends on the moment or the folder of the build: two builds of one commit are the same bytes.

mod binary;
mod deb;
mod image;
mod previous;
mod sbom;
mod timings;

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use sha2::{Digest, Sha256};

pub(crate) use deb::verify as verify_package;
pub(crate) use image::{build as image, build_twice as image_twice, is_installed};
pub(crate) use previous::{binary_of, previous_all, with_checkout};

use crate::commands::{output, root, target_directory};

/// The version of everything in this workspace.
const VERSION: &str = env!("CARGO_PKG_VERSION");

/// Builds everything into `dist` of the target folder, and says what it is.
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

/// A folder of the target folder, with nothing in it.
fn empty_directory(name: &str) -> Result<PathBuf> {
    let folder = target_directory().join(name);
    if folder.exists() {
        fs::remove_dir_all(&folder).with_context(|| format!("remove {}", folder.display()))?;
    }
    fs::create_dir_all(&folder).with_context(|| format!("make {}", folder.display()))?;
    Ok(folder)
}

/// Seconds since 1970 that stand for the time of the build: `SOURCE_DATE_EPOCH`, or the time of the last commit.
fn build_time() -> Result<u64> {
    let text = match std::env::var("SOURCE_DATE_EPOCH") {
        Ok(text) => text,
        Err(_) => output("git", &["log", "-1", "--format=%ct"]).context("outside git, set SOURCE_DATE_EPOCH")?,
    };
    text.trim().parse().with_context(|| format!("SOURCE_DATE_EPOCH or the time of the last commit is {text:?}"))
}

/// `SHA256SUMS`, as `sha256sum --check` reads it.
fn write_sums(dist: &Path) -> Result<()> {
    let mut sums = String::new();
    for name in files(dist)? {
        let digest = Sha256::digest(fs::read(dist.join(&name))?);
        sums.push_str(&format!("{}  {name}\n", hex(&digest)));
    }
    fs::write(dist.join("SHA256SUMS"), sums).context("write the checksums")
}

/// Formats bytes as lowercase hexadecimal digits.
pub(crate) fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

/// The names of the files in a folder, sorted.
fn files(folder: &Path) -> Result<Vec<String>> {
    let entries = fs::read_dir(folder).with_context(|| format!("list {}", folder.display()))?;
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
