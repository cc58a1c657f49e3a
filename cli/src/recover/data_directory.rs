//! A data folder that is worked on as a copy, which then takes its place.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use weft_storage::RECOVERING;

/// What was there before.
const KEPT: &str = "before-recovery";
/// The copy until it is whole.
const DRAFT: &str = "recovering.tmp";
/// In the copy: the names of what takes the place of what is there.
const NAMES: &str = "NAMES";
/// What belongs to no state of the node: the lock, the ballast, and what some file systems have at their root.
const LEFT: [&str; 6] = ["LOCK", "BALLAST", "lost+found", KEPT, DRAFT, RECOVERING];

/// A data folder whose lock is held.
pub(super) struct Folder {
    dir: PathBuf,
}

impl Folder {
    pub(super) fn new(dir: &Path) -> Folder {
        Folder { dir: dir.to_owned() }
    }

    /// Where the former state is kept.
    pub(super) fn kept(&self) -> PathBuf {
        self.dir.join(KEPT)
    }

    /// Whether a copy has begun to take the folder's place, and was cut short.
    pub(super) fn is_unfinished(&self) -> bool {
        self.dir.join(RECOVERING).exists()
    }

    /// Makes a copy to work on. Segments are linked, not copied: what counts of them never changes.
    pub(super) fn draft(&self) -> io::Result<PathBuf> {
        let draft = self.dir.join(DRAFT);
        self.discard()?;
        fs::create_dir(&draft)?;
        for name in names(&self.dir)?.iter().filter(|name| !LEFT.contains(&name.as_str())) {
            copy(&self.dir.join(name), &draft.join(name))?;
        }
        Ok(draft)
    }

    /// Removes the copy.
    pub(super) fn discard(&self) -> io::Result<()> {
        match fs::remove_dir_all(self.dir.join(DRAFT)) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
            _ => Ok(()),
        }
    }

    /// The copy takes the place of what is there, which is kept. After a crash `finish` goes on with it.
    pub(super) fn adopt(&self) -> io::Result<()> {
        let draft = self.dir.join(DRAFT);
        let new: Vec<String> = names(&draft)?.into_iter().filter(|name| !LEFT.contains(&name.as_str())).collect();
        let list = draft.join(NAMES);
        fs::write(&list, new.join("\n"))?;
        File::open(&list)?.sync_all()?;
        sync(&draft)?;
        fs::create_dir(self.kept())?;
        fs::rename(&draft, self.dir.join(RECOVERING))?;
        sync(&self.dir)?;
        self.finish()
    }

    /// Moves what is there away and the copy in, each entry in an order that tells what has been done.
    pub(super) fn finish(&self) -> io::Result<()> {
        let from = self.dir.join(RECOVERING);
        let kept = self.kept();
        let new = fs::read_to_string(from.join(NAMES))?;
        let new: Vec<&str> = new.lines().collect();
        for name in names(&self.dir)?.iter().filter(|name| !LEFT.contains(&name.as_str())) {
            // One that has been replaced already is in the copy no more.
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
    let is_segment = from.extension().is_some_and(|extension| extension == "seg");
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

    fn folder() -> tempfile::TempDir {
        let dir = tempfile::tempdir().expect("a temporary folder");
        for (name, text) in
            [("FORMAT", "old"), ("MANIFEST-1", "old"), ("journal/J-0.wal", "old"), ("s/a.seg", "old"), ("LOCK", "")]
        {
            let path = dir.path().join(name);
            fs::create_dir_all(path.parent().expect("it has one")).expect("a folder");
            fs::write(path, text).expect("a file");
        }
        dir
    }

    fn read(path: PathBuf) -> Option<String> {
        fs::read_to_string(path).ok()
    }

    fn change(folder: &Folder) {
        let draft = folder.draft().expect("a copy");
        fs::write(draft.join("FORMAT"), "new").expect("written");
        fs::write(draft.join("MANIFEST-2"), "new").expect("written");
        let old = draft.join("MANIFEST-1");
        assert!(!old.exists() || fs::remove_file(old).is_ok());
    }

    fn check(dir: &Path) {
        let there = |name: &str| read(dir.join(name));
        assert_eq!((there("FORMAT"), there("MANIFEST-2")), (Some("new".into()), Some("new".into())));
        assert_eq!((there("MANIFEST-1"), there("s/a.seg")), (None, Some("old".into())));
        let kept = |name: &str| read(dir.join(KEPT).join(name));
        assert_eq!(
            (kept("FORMAT"), kept("MANIFEST-1"), kept("journal/J-0.wal")),
            (Some("old".into()), Some("old".into()), Some("old".into()))
        );
        assert_eq!((kept("MANIFEST-2"), dir.join(RECOVERING).exists()), (None, false));
    }

    #[test]
    fn a_copy_takes_the_folders_place_and_what_was_there_is_kept() {
        let dir = folder();
        let folder = Folder::new(dir.path());
        change(&folder);
        folder.adopt().expect("it takes the place");
        check(dir.path());
        change(&folder);
        assert!(folder.adopt().is_err(), "what was kept once is not written over");
    }

    /// Each step is a rename: whatever was done before the crash, the rest follows.
    #[test]
    fn a_change_that_was_cut_short_comes_to_its_end() {
        for moved_away in 0..=4 {
            for moved_in in 0..=4 {
                let dir = folder();
                let folder = Folder::new(dir.path());
                change(&folder);
                let draft = dir.path().join(DRAFT);
                let new = ["FORMAT", "MANIFEST-2", "journal", "s"];
                fs::write(draft.join(NAMES), new.join("\n")).expect("written");
                fs::create_dir(folder.kept()).expect("a folder");
                fs::rename(&draft, dir.path().join(RECOVERING)).expect("renamed");
                let old = ["FORMAT", "MANIFEST-1", "journal", "s"];
                for name in &old[..moved_away] {
                    fs::rename(dir.path().join(name), folder.kept().join(name)).expect("moved away");
                }
                // Nothing comes in before all is away.
                for name in &new[..if moved_away == 4 { moved_in } else { 0 }] {
                    fs::rename(dir.path().join(RECOVERING).join(name), dir.path().join(name)).expect("moved in");
                }
                assert!(folder.is_unfinished());
                folder.finish().expect("it goes on");
                check(dir.path());
            }
        }
    }
}
