//! Profile-guided optimisation of the published binary.
//!
//! Two recordings of a profile always differ, so it is committed: a release then depends only on its commit. The compiler finds a
//! function in the profile by its symbol, and compiles a function that is missing or has changed as it would without a profile.

use std::collections::HashSet;
use std::fs::{self, File};
use std::io::{Read, Write};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context, Result, ensure};
use data_encoding::HEXLOWER;
use flate2::Compression;
use flate2::read::GzDecoder;
use flate2::write::GzEncoder;
use sha2::{Digest, Sha256};

use super::{binary, empty_directory, is_installed};
use crate::commands::{dev_binary, output, root, run, stdout_of, target_directory};
use crate::stages::build;

/// The training runs, as arguments for `weft-bench`. They cover every protocol, because a branch that no run takes is optimised for
/// size.
const TRAINING: [&str; 11] = [
    "kafka --rounds 1 --warm-up-rounds 0 --kills 0 --records 500000",
    "kafka --bytes",
    "http --quick --rounds 1",
    "calls --seconds 2 --rounds 1 --way Weft",
    "agents --quick --rounds 1",
    "thrift --quick --rounds 1 --way Weft",
    "access --quick --rounds 1",
    "work --quick --only handler",
    "work --quick --only request",
    "work --quick --only relay",
    "spine --quick --kills 0",
];

/// Symbols depend on the Cargo profile, so the instrumented build uses the same one, and turns off its slow parts with flags.
const INSTRUMENTED: [&str; 4] = ["-Cprofile-generate", "-Clto=off", "-Clinker-plugin-lto=no", "-Cdebuginfo=0"];

/// Limits inlining at calls that the profile does not show to be hot, to keep the binary small. LLVM's defaults are 250, 325 and 45.
/// Hot calls have their own, much higher limit.
const INLINING_LIMITS: [&str; 3] =
    ["-inline-threshold=25", "-inlinehint-threshold=50", "-inline-cold-callsite-threshold=15"];

/// Below this share of its functions in the binary, a profile is reported as outdated. A new one has about 50%, because functions that
/// are always inlined leave no symbol.
const MATCHED_PERCENT_MIN: usize = 25;

/// The committed profile of this machine's target, unpacked for the compiler.
pub(super) struct Profile {
    path: PathBuf,
    bytes: Vec<u8>,
}

impl Profile {
    /// Returns `None` if no profile has been recorded for the target.
    pub(super) fn load() -> Result<Option<Profile>> {
        let committed = committed_path();
        if !committed.exists() {
            return Ok(None);
        }
        let mut bytes = Vec::new();
        File::open(&committed)
            .and_then(|file| GzDecoder::new(file).read_to_end(&mut bytes))
            .with_context(|| format!("read {}", committed.display()))?;
        // Cargo rebuilds every crate when the file's name or modification time changes.
        let path = target_directory().join(format!("{}.profdata", &HEXLOWER.encode(&Sha256::digest(&bytes))[..16]));
        if fs::read(&path).ok().as_ref() != Some(&bytes) {
            fs::write(&path, &bytes).with_context(|| format!("write {}", path.display()))?;
        }
        Ok(Some(Profile { path, bytes }))
    }

    /// The compiler flags for a build with this profile.
    pub(super) fn flags(&self) -> [String; 2] {
        [format!("-Cprofile-use={}", self.path.display()), format!("-Cllvm-args={}", INLINING_LIMITS.join(" "))]
    }

    /// Prints how much of the profile applied to an unstripped binary.
    pub(super) fn report(&self, binary: &[u8]) {
        let percent = matched_percent(&self.bytes, binary);
        println!("the binary contains {percent}% of the functions in the execution profile");
        if percent < MATCHED_PERCENT_MIN {
            eprintln!("warning: the profile is outdated, so the binary is slower; record it with `cargo xtask pgo`");
        }
    }
}

/// Runs the benchmarks on an instrumented binary, and replaces the committed profile.
pub(crate) fn record() -> Result<()> {
    let profdata = find_llvm_profdata()?;
    let jars = ["--quiet", "--file", "checks/bench/kafka", "dependency:copy-dependencies"];
    run(Command::new("mvn").args(jars).current_dir(root()))?;
    build::binaries_of(&["weft-bench"])?;
    let instrumented = binary::compile(INSTRUMENTED.map(str::to_owned))?;

    let raw = empty_directory("pgo")?;
    for arguments in TRAINING {
        println!("training with {arguments}");
        let mut bench = Command::new(dev_binary("weft-bench"));
        // With `%m`, all processes add their counts to one file.
        bench.env("WEFT_BIN", &instrumented).env("LLVM_PROFILE_FILE", raw.join("%m.profraw"));
        run(bench.args(arguments.split(' ')).current_dir(root()).stdout(Stdio::null()))?;
    }

    // `--sparse` omits the functions that never ran. The compiler would otherwise optimise them for size.
    let merged = target_directory().join("merged.profdata");
    run(Command::new(profdata).args(["merge", "--sparse", "--output"]).arg(&merged).arg(&raw))?;
    let mut compressed = GzEncoder::new(Vec::new(), Compression::best());
    compressed.write_all(&fs::read(&merged).context("read the merged profile")?)?;
    let committed = committed_path();
    fs::write(&committed, compressed.finish()?).with_context(|| format!("write {}", committed.display()))?;
    println!("recorded {}", committed.display());
    Ok(())
}

fn committed_path() -> PathBuf {
    root().join(format!("xtask/pgo/{}.profdata.gz", binary::target()))
}

/// Finds the `llvm-profdata` of the compiler's LLVM version, which is the only one that reads its raw profiles.
fn find_llvm_profdata() -> Result<PathBuf> {
    let libraries = output("rustc", &["--print", "target-libdir"])?;
    let bundled = Path::new(libraries.trim()).with_file_name("bin/llvm-profdata");
    if bundled.exists() {
        return Ok(bundled);
    }
    let compiler = output("rustc", &["--version", "--verbose"])?;
    let version = compiler.lines().find_map(|line| line.strip_prefix("LLVM version: "));
    let major = version.and_then(|version| version.split('.').next()).context("rustc reports no LLVM version")?;
    ensure!(
        is_installed("llvm-profdata")
            && stdout_of(Command::new("llvm-profdata").arg("--version"))?.contains(&format!("version {major}.")),
        "llvm-profdata {major} is not in PATH; install it with `rustup component add llvm-tools`"
    );
    Ok("llvm-profdata".into())
}

/// The share of a profile's functions for which a binary has a symbol.
fn matched_percent(profile: &[u8], binary: &[u8]) -> usize {
    let profiled = rust_symbols(profile);
    100 * profiled.intersection(&rust_symbols(binary)).count() / profiled.len().max(1)
}

/// The mangled Rust symbols in a file. They change with the compiler, and with a crate's version and dependencies.
fn rust_symbols(file: &[u8]) -> HashSet<&[u8]> {
    let words = file.split(|byte| !byte.is_ascii_alphanumeric() && *byte != b'_');
    words.filter(|word| word.starts_with(b"_R")).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_function_matches_only_with_the_same_symbol() {
        let profile = b"\0_RNvCs4LtzJodz7tZ_4weft4read\x07weft.cgu.0;_RNvCs4LtzJodz7tZ_4weft5write";
        assert_eq!(matched_percent(profile, profile), 100);
        let rebuilt = b"_RNvCs4LtzJodz7tZ_4weft4read.llvm.1\0_RNvCs9mXbQ2e1a0c_4weft5write\0";
        assert_eq!(matched_percent(profile, rebuilt), 50);
        assert_eq!(matched_percent(b"not a symbol", b"not a symbol"), 0);
    }
}
