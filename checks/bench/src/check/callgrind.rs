//! Valgrind's callgrind, which counts the instructions that a program runs.

use std::fs;
use std::path::PathBuf;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use tempfile::TempDir;
use weft_e2e::machine::{in_ci, in_target, unpack};

use super::pieces::{COUNTED, PIECES, TURNS};
use super::{Measurement, stdout_of};

/// A working Callgrind installation.
pub(crate) struct Callgrind {
    /// Where its package is unpacked, if it is not installed.
    unpacked: Option<PathBuf>,
}

impl Callgrind {
    /// Finds Valgrind on this machine. If there is none and this is CI, unpacks Debian's package. A full install would
    /// also pull in debug symbols and debuggers, which Callgrind does not need.
    ///
    /// # Errors
    /// Fails if no working Valgrind is available.
    pub(crate) fn find() -> Result<Callgrind> {
        let directory = in_target("bench-valgrind")?;
        let own = || Callgrind { unpacked: Some(directory.clone()) };
        if let Some(found) = [own(), Callgrind { unpacked: None }].into_iter().find(|it| it.version().is_some()) {
            return Ok(found);
        }
        ensure!(in_ci(), "valgrind is not installed; install the package `valgrind`");
        unpack("valgrind", &directory)
            .context("valgrind is not installed, and Debian's package could not be unpacked")?;
        own().version().context("Debian's valgrind does not start here")?;
        Ok(own())
    }

    /// Returns `None` if Valgrind does not start.
    pub(super) fn version(&self) -> Option<String> {
        stdout_of(self.command().arg("--version"))
    }

    /// Runs all pieces in one process. With `slower`, each runs 10% more iterations than its count is divided by.
    pub(super) fn count(&self, slower: bool) -> Result<Measurement> {
        let directory = TempDir::with_prefix("weft-bench-check-").context("create a directory for the counts")?;
        let turns = if slower { TURNS + TURNS / 10 } else { TURNS };
        let mut command = self.command();
        // Count only inside that function and on its thread, and write one file each time it returns.
        command.args([format!("--toggle-collect={COUNTED}"), format!("--dump-after={COUNTED}")]);
        command.arg(format!("--callgrind-out-file={}", directory.path().join("counts").display()));
        let executable = std::env::current_exe().context("find this executable")?;
        command
            .args(["--compress-strings=no", "--compress-pos=no"])
            .arg(&executable)
            .args(["pieces", &turns.to_string()]);
        let output = command.output().context("start valgrind")?;
        let stderr = String::from_utf8_lossy(&output.stderr);
        ensure!(output.status.success(), "the pieces ended with {}: {stderr}", output.status);
        let mut counts = Measurement::default();
        for ((name, _), part) in PIECES.iter().zip(1..) {
            let dump = fs::read_to_string(directory.path().join(format!("counts.{part}")));
            let dump = dump.with_context(|| format!("read the count of {name}"))?;
            let total = total(&dump).with_context(|| format!("nothing of {name} was counted"))?;
            let own = in_object(&dump, &executable.to_string_lossy());
            ensure!((1..=total).contains(&own), "{name}: {own} of {total} instructions are in the executable");
            counts.total.insert((*name).to_owned(), total / TURNS);
            counts.own.insert((*name).to_owned(), own / TURNS);
        }
        Ok(counts)
    }

    /// Returns the path of one of Valgrind's programs.
    pub(crate) fn program(&self, name: &str) -> PathBuf {
        self.unpacked.as_ref().map_or(name.into(), |directory| directory.join("usr/bin").join(name))
    }

    /// Returns the command line that runs Callgrind, to which options and a program are appended.
    pub(crate) fn wrapper(&self) -> Vec<String> {
        let mut words = vec!["env".to_owned()];
        words.extend(
            self.unpacked.iter().map(|directory| format!("VALGRIND_LIB={}/usr/libexec/valgrind", directory.display())),
        );
        words.extend([self.program("valgrind").display().to_string(), "--tool=callgrind".into(), "--quiet".into()]);
        words
    }

    fn command(&self) -> Command {
        let words = self.wrapper();
        let mut command = Command::new(&words[0]);
        command.args(&words[1..]);
        command
    }
}

/// Returns the total in a Callgrind output file, or `None` if it is missing or zero.
fn total(dump: &str) -> Option<u64> {
    dump.lines().find_map(|line| line.strip_prefix("totals:"))?.trim().parse().ok().filter(|total| *total > 0)
}

/// The instructions that ran in the code of one executable or library, according to an uncompressed callgrind file.
fn in_object(dump: &str, object: &str) -> u64 {
    let mut current = "";
    let mut sum = 0;
    let mut lines = dump.lines();
    while let Some(line) = lines.next() {
        if let Some(path) = line.strip_prefix("ob=") {
            current = path;
        } else if line.starts_with("calls=") {
            // The next line is the inclusive cost of the call, which the callee's own lines repeat.
            lines.next();
        } else if current == object && line.starts_with(|first: char| first.is_ascii_digit()) {
            sum += line.split(' ').nth(1).and_then(|count| count.parse::<u64>().ok()).unwrap_or(0);
        }
    }
    sum
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn attributes_instructions_to_the_object_that_ran_them() {
        let dump = "ob=/bin/bench\nfn=main\n3 10\ncob=/lib/libc.so.6\ncfn=malloc\ncalls=1 0\n4 500\n5 2\n\n\
                    ob=/lib/libc.so.6\nfn=malloc\n0 500\n\ntotals: 512\n";
        assert_eq!(in_object(dump, "/bin/bench"), 12);
        assert_eq!(in_object(dump, "/lib/libc.so.6"), 500);
    }

    #[test]
    fn zero_total_is_none() {
        assert_eq!(total("events: Ir\nfn=(1) main\n0 12\n\ntotals: 4711\n"), Some(4_711));
        assert_eq!(total("events: Ir\n\ntotals: 0\n"), None);
    }
}
