//! The contexts file. Each user has one, and only that user can read it.

use std::collections::BTreeMap;
use std::fs::{self, DirBuilder, OpenOptions};
use std::io::{self, ErrorKind, Write};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use crate::args::TargetFlags;
use crate::failure::Failure;

/// The file's path within the user's configuration directory.
const FILE: &str = "weft/contexts.toml";

/// The contents of the contexts file.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Contexts {
    /// The file's path. Empty if the user has no configuration directory.
    #[serde(skip)]
    file: PathBuf,
    /// The context that commands use by default.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub current: Option<String>,
    /// All contexts, by name.
    pub contexts: BTreeMap<String, TargetFlags>,
}

impl Contexts {
    /// Reads the user's contexts file. A missing file means that there are no contexts.
    ///
    /// # Errors
    /// Names the file and the problem.
    pub fn open() -> Result<Contexts, Failure> {
        default_path().map_or_else(|| Ok(Contexts::default()), Contexts::read)
    }

    /// Reads `file`.
    pub(super) fn read(file: PathBuf) -> Result<Contexts, Failure> {
        let text = match fs::read(&file) {
            Ok(bytes) => weft_common::text::decode(&bytes).map_err(|error| file_error(&file, error))?,
            Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => String::new(),
            Err(error) => return Err(file_error(&file, error)),
        };
        // Report only the message, because the full error quotes the line, which may contain a token.
        let read = toml::from_str::<Contexts>(&text).map_err(|error| file_error(&file, error.message()));
        Ok(Contexts { file, ..read? })
    }

    /// Returns the settings of the context `name`.
    ///
    /// # Errors
    /// Fails if it does not exist, and lists the available contexts.
    pub fn get(&self, name: &str) -> Result<&TargetFlags, Failure> {
        self.contexts.get(name).ok_or_else(|| {
            let known: Vec<&str> = self.contexts.keys().map(String::as_str).collect();
            Failure::invalid(match known.is_empty() {
                true => format!("context {name:?} does not exist; create it with `weft context add`"),
                false => format!("context {name:?} does not exist; available contexts: {}", known.join(", ")),
            })
        })
    }

    /// Rewrites the file.
    ///
    /// # Errors
    /// Names the file and why it cannot be written.
    pub fn save(&self) -> Result<(), Failure> {
        let Some(directory) = self.file.parent() else {
            return Err(Failure::failed("cannot locate the contexts file; set HOME or XDG_CONFIG_HOME"));
        };
        let text = toml::to_string(self).map_err(|error| file_error(&self.file, error))?;
        self.replace(directory, &text).map_err(|error| file_error(&self.file, error))
    }

    /// Replaces the file atomically, so that a concurrent reader sees either the complete old file or the complete new
    /// one.
    fn replace(&self, directory: &Path, text: &str) -> io::Result<()> {
        DirBuilder::new().recursive(true).mode(0o700).create(directory)?;
        let new = self.file.with_extension(format!("{}.new", std::process::id()));
        // A file left behind by an earlier process with the same ID may have other permissions.
        match fs::remove_file(&new) {
            Err(error) if error.kind() != ErrorKind::NotFound => return Err(error),
            _ => {}
        }
        let mut file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(&new)?;
        file.write_all(text.as_bytes())?;
        file.sync_all()?;
        fs::rename(&new, &self.file)
    }
}

/// Returns the path of the user's contexts file. Follows the XDG Base Directory Specification, which ignores relative
/// paths.
fn default_path() -> Option<PathBuf> {
    let configured = std::env::var_os("XDG_CONFIG_HOME").map(PathBuf::from).filter(|directory| directory.is_absolute());
    let home = || std::env::home_dir().filter(|directory| directory.is_absolute());
    Some(configured.or_else(|| Some(home()?.join(".config")))?.join(FILE))
}

fn file_error(file: &Path, why: impl std::fmt::Display) -> Failure {
    Failure::failed(format!("{}: {why}", file.display()))
}
