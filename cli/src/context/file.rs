//! The file of contexts: one for each user, which nobody else can read.

use std::collections::BTreeMap;
use std::fs::{self, DirBuilder, OpenOptions};
use std::io::{self, ErrorKind, Write};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use crate::args::TargetFlags;
use crate::failure::Failure;

/// The file's place in the folder of the user's configuration.
const FILE: &str = "weft/contexts.toml";

/// What the file holds.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Contexts {
    /// Where it is read from; empty: this user has no folder for it.
    #[serde(skip)]
    file: PathBuf,
    /// The context that commands take which name none.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) current: Option<String>,
    /// All of them, by their names.
    pub(crate) contexts: BTreeMap<String, TargetFlags>,
}

impl Contexts {
    /// Reads the user's own file. Without one there are no contexts.
    ///
    /// # Errors
    /// Names the file and what is wrong with it.
    pub(crate) fn open() -> Result<Contexts, Failure> {
        place().map_or_else(|| Ok(Contexts::default()), Contexts::read)
    }

    /// Reads `file`.
    pub(super) fn read(file: PathBuf) -> Result<Contexts, Failure> {
        let text = match fs::read(&file) {
            Ok(bytes) => weft_common::text::decode(&bytes).map_err(|error| wrong(&file, error))?,
            Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => String::new(),
            Err(error) => return Err(wrong(&file, error)),
        };
        // The error itself would show the line, which may have a token.
        let read = toml::from_str::<Contexts>(&text).map_err(|error| wrong(&file, error.message()));
        Ok(Contexts { file, ..read? })
    }

    /// What the context of this name says.
    ///
    /// # Errors
    /// Names those that are there.
    pub(crate) fn get(&self, name: &str) -> Result<&TargetFlags, Failure> {
        self.contexts.get(name).ok_or_else(|| {
            let known: Vec<&str> = self.contexts.keys().map(String::as_str).collect();
            Failure::invalid(match known.is_empty() {
                true => format!("context {name:?} does not exist; create it with `weft context add`"),
                false => format!("context {name:?} does not exist; available contexts: {}", known.join(", ")),
            })
        })
    }

    /// Writes the file anew.
    ///
    /// # Errors
    /// Names the file and why it cannot be written.
    pub(crate) fn save(&self) -> Result<(), Failure> {
        let Some(folder) = self.file.parent() else {
            return Err(Failure::failed("cannot locate the contexts file; set HOME or XDG_CONFIG_HOME"));
        };
        let text = toml::to_string(self).map_err(|error| wrong(&self.file, error))?;
        self.replace(folder, &text).map_err(|error| wrong(&self.file, error))
    }

    /// Whoever reads it meanwhile sees the old file or the new one, and all of it.
    fn replace(&self, folder: &Path, text: &str) -> io::Result<()> {
        DirBuilder::new().recursive(true).mode(0o700).create(folder)?;
        let new = self.file.with_extension(format!("{}.new", std::process::id()));
        // One that was left by a process of the same number may have another mode.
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

/// Where the user's file is. Source: XDG Base Directory Specification, which ignores paths that are not absolute.
fn place() -> Option<PathBuf> {
    let configured = std::env::var_os("XDG_CONFIG_HOME").map(PathBuf::from).filter(|folder| folder.is_absolute());
    let home = || std::env::home_dir().filter(|folder| folder.is_absolute());
    Some(configured.or_else(|| Some(home()?.join(".config")))?.join(FILE))
}

fn wrong(file: &Path, why: impl std::fmt::Display) -> Failure {
    Failure::failed(format!("{}: {why}", file.display()))
}
