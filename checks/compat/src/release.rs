//! The directories in `checks/compat/releases`, and the names of their files.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};

use crate::facts::Facts;

pub(crate) const COMMIT: &str = "commit.txt";
pub(crate) const SCENARIO: &str = "scenario.txt";
pub(crate) const DATA: &str = "data.tar.zst";
pub(crate) const DATA_EXPECTED: &str = "data-expected.txt";
pub(crate) const BACKUP: &str = "backup.tar.zst";
pub(crate) const BACKUP_EXPECTED: &str = "backup-expected.txt";
pub(crate) const CONFIGURATION: &str = "weft.toml";
pub(crate) const KEYS: &str = "keys.txt";
pub(crate) const FLAGS: &str = "flags.txt";
pub(crate) const ROUTES: &str = "routes.txt";
pub(crate) const METRICS: &str = "metrics.txt";
pub(crate) const JSON_FIELDS: &str = "json-fields.txt";
pub(crate) const DESCRIPTORS: &str = "descriptors.binpb";
pub(crate) const PEER_MESSAGES: &str = "peer-messages.txt";
pub(crate) const GOLDEN_BYTES: &str = "golden-bytes.txt";
pub(crate) const KAFKA_VERSIONS: &str = "kafka-versions.txt";
pub(crate) const SDK_PROGRAM: &str = "sdk_program.rs";
pub(crate) const SDK_SIGNATURES: &str = "sdk_signatures.rs";

/// A recorded release. Releases are numbered from 1.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Release(pub(crate) u32);

/// The root of the repository.
pub(crate) fn repository() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../..")
}

impl Release {
    /// All recorded releases, oldest first.
    pub(crate) fn all() -> Result<Vec<Release>> {
        let mut releases = Vec::new();
        for entry in fs::read_dir(repository().join("checks/compat/releases"))? {
            releases.push(Release(entry?.file_name().to_string_lossy().parse().context("parse a release number")?));
        }
        releases.sort();
        Ok(releases)
    }

    pub(crate) fn path(self, file: &str) -> PathBuf {
        repository().join("checks/compat/releases").join(self.0.to_string()).join(file)
    }

    pub(crate) fn read(self, file: &str) -> Result<String> {
        fs::read_to_string(self.path(file)).with_context(|| format!("read {file} of release {}", self.0))
    }

    /// Reads a list. An empty one is an error, because a comparison with it could not fail.
    pub(crate) fn read_facts(self, file: &str) -> Result<Facts> {
        let facts: Facts = self.read(file)?.lines().map(str::to_owned).collect();
        ensure!(!facts.is_empty(), "{file} of release {} is empty", self.0);
        Ok(facts)
    }

    pub(crate) fn write_facts(self, file: &str, facts: &Facts) -> Result<()> {
        let lines: Vec<&str> = facts.iter().map(String::as_str).collect();
        Ok(fs::write(self.path(file), lines.join("\n") + "\n")?)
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
}
