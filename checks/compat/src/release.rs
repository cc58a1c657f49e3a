//! The releases: their directories in `checks/compat/releases`, the names of their files, and their binaries.

use std::path::{Path, PathBuf};
use std::str::FromStr;
use std::{fmt, fs};

use anyhow::{Context, Result};

use crate::scenario::Scenario;

pub(crate) const COMMIT: &str = "commit.txt";
pub(crate) const SCENARIO: &str = "scenario.txt";
pub(crate) const DATA: &str = "data.tar.zst";
pub(crate) const DATA_EXPECTED: &str = "data-expected.txt";
pub(crate) const BACKUP: &str = "backup.tar.zst";
pub(crate) const BACKUP_EXPECTED: &str = "backup-expected.txt";
pub(crate) const DESCRIPTORS: &str = "descriptors.binpb";
pub(crate) const GOLDEN_BYTES: &str = "golden-bytes.txt";

/// A recorded release. Releases are numbered from 1.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Release(pub(crate) u32);

/// The root of the repository.
pub(crate) fn repository() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../..")
}

/// Returns the path of a file or directory in `checks/compat`.
pub(crate) fn gate_path(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join(name)
}

impl Release {
    /// All recorded releases, oldest first.
    pub(crate) fn all() -> Result<Vec<Release>> {
        let mut releases = Vec::new();
        for entry in fs::read_dir(gate_path("releases"))? {
            releases.push(Release(entry?.file_name().to_string_lossy().parse().context("parse a release number")?));
        }
        releases.sort();
        Ok(releases)
    }

    pub(crate) fn last() -> Result<Release> {
        Release::all()?.pop().context("checks/compat/releases is empty")
    }

    pub(crate) fn path(self, file: &str) -> PathBuf {
        gate_path("releases").join(self.0.to_string()).join(file)
    }

    /// Returns the commands with which the release was recorded.
    pub(crate) fn scenario(self) -> Result<Scenario> {
        Scenario::read(&self.path(SCENARIO), self)
    }

    /// Each release has added one feature level.
    pub(crate) fn feature_level(self) -> u32 {
        self.0
    }

    /// Release 1 has no `weft backup`.
    pub(crate) fn has_backup(self) -> bool {
        self.0 > 1
    }

    /// Releases 1 and 2 have no Kafka listener.
    pub(crate) fn has_kafka(self) -> bool {
        self.0 > 2
    }

    /// Releases 1 to 3 have no idempotency keys or queued calls.
    pub(crate) fn has_durable_calls(self) -> bool {
        self.0 > 3
    }
}

impl fmt::Display for Release {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "release {}", self.0)
    }
}

/// The `weft` binary of a release, written as `NUMBER=FILE`.
#[derive(Clone)]
pub(crate) struct ReleasedBinary {
    pub(crate) release: Release,
    pub(crate) path: PathBuf,
}

impl FromStr for ReleasedBinary {
    type Err = anyhow::Error;

    fn from_str(text: &str) -> Result<ReleasedBinary> {
        let (number, file) = text.split_once('=').context("expected NUMBER=FILE")?;
        Ok(ReleasedBinary { release: Release(number.parse()?), path: Path::new(file).canonicalize()? })
    }
}

/// The released binaries that the command line names.
pub(crate) struct Binaries(pub(crate) Vec<ReleasedBinary>);

impl Binaries {
    pub(crate) fn of(&self, release: Release) -> Result<&Path> {
        let binary = self.0.iter().find(|binary| binary.release == release);
        Ok(&binary.with_context(|| format!("the binary of {release} is needed: add {}=FILE", release.0))?.path)
    }
}
