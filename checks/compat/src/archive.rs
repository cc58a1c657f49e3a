//! Directories as `.tar.zst` files. Journal files are mostly zeros, so a data directory shrinks to a few kilobytes.

use std::fs::File;
use std::path::Path;

use anyhow::{Context, Result};

const COMPRESSION_LEVEL: i32 = 9;

pub(crate) fn pack(directory: &Path, archive: &Path) -> Result<()> {
    let mut tar = tar::Builder::new(zstd::Encoder::new(File::create(archive)?, COMPRESSION_LEVEL)?);
    tar.mode(tar::HeaderMode::Deterministic);
    tar.sparse(false);
    tar.append_dir_all(".", directory).with_context(|| format!("pack {}", directory.display()))?;
    tar.into_inner()?.finish()?;
    Ok(())
}

pub(crate) fn unpack(archive: &Path, directory: &Path) -> Result<()> {
    let file = File::open(archive).with_context(|| format!("open {}", archive.display()))?;
    tar::Archive::new(zstd::Decoder::new(file)?)
        .unpack(directory)
        .with_context(|| format!("unpack {}", archive.display()))
}
