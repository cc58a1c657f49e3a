//! Valgrind's callgrind, which counts the instructions that a program runs.

use std::fs;
use std::path::PathBuf;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use weft_e2e::machine::{in_ci, in_target, unpack};

/// The environment variables that affect code generation, with their values when this binary was built.
const SETTINGS: [(&str, Option<&str>); 5] = [
    ("CARGO_INCREMENTAL", option_env!("CARGO_INCREMENTAL")),
    ("CARGO_PROFILE_DEV_CODEGEN_UNITS", option_env!("CARGO_PROFILE_DEV_CODEGEN_UNITS")),
    ("CARGO_PROFILE_DEV_DEBUG", option_env!("CARGO_PROFILE_DEV_DEBUG")),
    ("CARGO_PROFILE_DEV_OPT_LEVEL", option_env!("CARGO_PROFILE_DEV_OPT_LEVEL")),
    ("RUSTFLAGS", option_env!("RUSTFLAGS")),
];

/// A working Callgrind installation.
pub(super) struct Callgrind {
    /// Where its package is unpacked, if it is not installed.
    unpacked: Option<PathBuf>,
}

impl Callgrind {
    /// Finds Valgrind on this machine. If there is none and this is CI, unpacks Debian's package. A full install would
    /// also pull in debug symbols and debuggers, which Callgrind does not need.
    ///
    /// # Errors
    /// Fails if no working Valgrind is available.
    pub(super) fn find() -> Result<Callgrind> {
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
    fn version(&self) -> Option<String> {
        stdout_of(self.command().arg("--version"))
    }

    /// Returns everything other than the code that affects the counts. This includes the CPU's features, by which the C
    /// library picks its allocation and copy routines.
    pub(super) fn conditions(&self) -> Value {
        let has_avx2 = fs::read_to_string("/proc/cpuinfo").is_ok_and(|flags| flags.contains(" avx2"));
        let mut conditions = json!({
            "architecture": format!("{}{}", std::env::consts::ARCH, if has_avx2 { " with AVX2" } else { "" }),
            "libc": stdout_of(Command::new("getconf").arg("GNU_LIBC_VERSION")),
            "profile": if cfg!(debug_assertions) { "dev" } else { "release" },
            "rustc": stdout_of(Command::new("rustc").arg("--version")),
            "valgrind": self.version(),
        });
        for (name, value) in SETTINGS {
            conditions[name] = json!(value.unwrap_or("not set"));
        }
        conditions
    }

    /// Returns the path of one of Valgrind's programs.
    pub(super) fn program(&self, name: &str) -> PathBuf {
        self.unpacked.as_ref().map_or(name.into(), |directory| directory.join("usr/bin").join(name))
    }

    /// Returns the command line that runs Callgrind, to which options and a program are appended.
    pub(super) fn wrapper(&self) -> Vec<String> {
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

/// Returns a command's trimmed stdout, or `None` if the command fails.
fn stdout_of(command: &mut Command) -> Option<String> {
    let output = command.output().ok().filter(|output| output.status.success())?;
    Some(String::from_utf8_lossy(&output.stdout).trim().to_owned())
}
