//! Crash-safe replacement of a data directory's contents with a modified working copy.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use weft_storage::RECOVERING;

/// Subdirectory that keeps the state from before the recovery.
const BACKUP: &str = "before-recovery";
/// Subdirectory for the working copy until it is complete.
const DRAFT: &str = "recovering.tmp";
/// File in the working copy that lists the entries to move into the data directory.
const NAMES: &str = "NAMES";
/// Entries that are not node state and are never copied or moved: the lock, the ballast, `lost+found` and the
/// recovery's own directories.
const IGNORED: [&str; 6] = ["LOCK", "BALLAST", "lost+found", BACKUP, DRAFT, RECOVERING];

/// A data directory whose lock the caller holds.
pub(super) struct DataDirectory {
    dir: PathBuf,
}

impl DataDirectory {
    pub(super) fn new(dir: &Path) -> DataDirectory {
        DataDirectory { dir: dir.to_owned() }
    }

    /// Returns the directory that keeps the state from before the recovery.
    pub(super) fn backup_dir(&self) -> PathBuf {
        self.dir.join(BACKUP)
    }

    /// Returns whether `adopt` was interrupted, so that `finish` must be called.
    pub(super) fn is_unfinished(&self) -> bool {
        self.dir.join(RECOVERING).exists()
    }

    /// Creates a working copy and returns its path. Segments are hard-linked, because their valid contents never
    /// change.
    pub(super) fn create_draft(&self) -> io::Result<PathBuf> {
        let draft = self.dir.join(DRAFT);
        self.discard()?;
        fs::create_dir(&draft)?;
        for name in names(&self.dir)?.iter().filter(|name| !IGNORED.contains(&name.as_str())) {
            copy(&self.dir.join(name), &draft.join(name))?;
        }
        Ok(draft)
    }

    /// Removes the working copy, if there is one.
    pub(super) fn discard(&self) -> io::Result<()> {
        match fs::remove_dir_all(self.dir.join(DRAFT)) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
            _ => Ok(()),
        }
    }

    /// Replaces the directory's contents with the working copy, and keeps the old contents as a backup. After a crash,
    /// `finish` completes the replacement.
    pub(super) fn adopt(&self) -> io::Result<()> {
        let draft = self.dir.join(DRAFT);
        let new: Vec<String> = names(&draft)?.into_iter().filter(|name| !IGNORED.contains(&name.as_str())).collect();
        let list = draft.join(NAMES);
        fs::write(&list, new.join("\n"))?;
        File::open(&list)?.sync_all()?;
        sync(&draft)?;
        fs::create_dir(self.backup_dir())?;
        fs::rename(&draft, self.dir.join(RECOVERING))?;
        sync(&self.dir)?;
        self.finish()
    }

    /// Moves the old entries to the backup, then moves the new ones in. Safe to repeat, because each entry's location
    /// shows how far it got.
    pub(super) fn finish(&self) -> io::Result<()> {
        let from = self.dir.join(RECOVERING);
        let kept = self.backup_dir();
        let new = fs::read_to_string(from.join(NAMES))?;
        let new: Vec<&str> = new.lines().collect();
        for name in names(&self.dir)?.iter().filter(|name| !IGNORED.contains(&name.as_str())) {
            // An entry that is listed but missing from the copy has already been replaced.
            if !new.contains(&name.as_str()) || from.join(name).exists() {
                fs::rename(self.dir.join(name), kept.join(name))?;
            }
        }
        sync(&kept)?;
        for name in new {
            if from.join(name).exists() {
                fs::rename(from.join(name), self.dir.join(name))?;
            }
        }
        sync(&self.dir)?;
        fs::remove_dir_all(&from)?;
        sync(&self.dir)
    }
}

/// Replaces the working copy's paths in a message with those of the original files.
pub(super) fn without_draft(message: &str) -> String {
    message.replace(&format!("{DRAFT}{}", std::path::MAIN_SEPARATOR), "")
}

fn names(dir: &Path) -> io::Result<Vec<String>> {
    let mut names = Vec::new();
    for entry in fs::read_dir(dir)? {
        let name = entry?.file_name();
        names.push(
            name.into_string().map_err(|name| {
                io::Error::other(format!("unexpected file {} in the data directory", name.display()))
            })?,
        );
    }
    names.sort();
    Ok(names)
}

fn copy(from: &Path, to: &Path) -> io::Result<()> {
    if from.is_dir() {
        fs::create_dir(to)?;
        for name in names(from)? {
            copy(&from.join(&name), &to.join(&name))?;
        }
        return sync(to);
    }
    let is_segment =
        from.extension().is_some_and(|extension| ["seg", "bodies", "idx", "keys"].iter().any(|it| extension == *it));
    if is_segment && fs::hard_link(from, to).is_ok() {
        return Ok(());
    }
    fs::copy(from, to)?;
    File::open(to)?.sync_all()
}

fn sync(dir: &Path) -> io::Result<()> {
    File::open(dir)?.sync_all()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn old_data_dir() -> tempfile::TempDir {
        let dir = tempfile::tempdir().expect("a temporary directory");
        for (name, text) in
            [("FORMAT", "old"), ("MANIFEST-1", "old"), ("journal/J-0.wal", "old"), ("s/a.seg", "old"), ("LOCK", "")]
        {
            let path = dir.path().join(name);
            fs::create_dir_all(path.parent().expect("a parent")).expect("a directory");
            fs::write(path, text).expect("a file");
        }
        dir
    }

    fn read(path: PathBuf) -> Option<String> {
        fs::read_to_string(path).ok()
    }

    fn change(data_dir: &DataDirectory) {
        let draft = data_dir.create_draft().expect("a copy");
        fs::write(draft.join("FORMAT"), "new").expect("written");
        fs::write(draft.join("MANIFEST-2"), "new").expect("written");
        let old = draft.join("MANIFEST-1");
        assert!(!old.exists() || fs::remove_file(old).is_ok());
    }

    fn check(dir: &Path) {
        let there = |name: &str| read(dir.join(name));
        assert_eq!((there("FORMAT"), there("MANIFEST-2")), (Some("new".into()), Some("new".into())));
        assert_eq!((there("MANIFEST-1"), there("s/a.seg")), (None, Some("old".into())));
        let kept = |name: &str| read(dir.join(BACKUP).join(name));
        assert_eq!(
            (kept("FORMAT"), kept("MANIFEST-1"), kept("journal/J-0.wal")),
            (Some("old".into()), Some("old".into()), Some("old".into()))
        );
        assert_eq!((kept("MANIFEST-2"), dir.join(RECOVERING).exists()), (None, false));
    }

    #[test]
    fn adopt_replaces_contents_and_keeps_backup() {
        let dir = old_data_dir();
        let data_dir = DataDirectory::new(dir.path());
        change(&data_dir);
        data_dir.adopt().expect("the copy is adopted");
        check(dir.path());
        change(&data_dir);
        assert!(data_dir.adopt().is_err(), "an existing backup must not be overwritten");
    }

    /// Each step is an atomic rename, so this covers every point at which a crash can occur.
    #[test]
    fn finish_completes_interrupted_adoption() {
        for moved_away in 0..=4 {
            for moved_in in 0..=4 {
                let dir = old_data_dir();
                let data_dir = DataDirectory::new(dir.path());
                change(&data_dir);
                let draft = dir.path().join(DRAFT);
                let new = ["FORMAT", "MANIFEST-2", "journal", "s"];
                fs::write(draft.join(NAMES), new.join("\n")).expect("written");
                fs::create_dir(data_dir.backup_dir()).expect("a directory");
                fs::rename(&draft, dir.path().join(RECOVERING)).expect("renamed");
                let old = ["FORMAT", "MANIFEST-1", "journal", "s"];
                for name in &old[..moved_away] {
                    fs::rename(dir.path().join(name), data_dir.backup_dir().join(name)).expect("moved away");
                }
                // New entries move in only after all old ones have moved out.
                for name in &new[..if moved_away == 4 { moved_in } else { 0 }] {
                    fs::rename(dir.path().join(RECOVERING).join(name), dir.path().join(name)).expect("moved in");
                }
                assert!(data_dir.is_unfinished());
                data_dir.finish().expect("the adoption completes");
                check(dir.path());
            }
        }
    }
}
