//! Builds the statically linked, stripped binary, and a separate file with its debug information.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Instant;

use anyhow::{Context, Result, bail, ensure};

use super::pgo::Profile;
use crate::commands::{cargo, output, root, run, target_directory};

/// The size limit of the stripped binary.
const BYTES_MAX: u64 = 60_000_000;

/// The Cargo profile. It is not called `dist`, because Cargo would then build into the output directory `target/dist`.
pub(super) const PROFILE: &str = "distribution";

/// The target triple: this machine's architecture, with glibc.
pub(super) fn target() -> String {
    format!("{}-unknown-linux-gnu", std::env::consts::ARCH)
}

/// Builds `weft` and `weft.debug` into `dist`, and returns the path of `weft`.
pub(super) fn build(dist: &Path) -> Result<PathBuf> {
    let profile = Profile::load()?;
    let built = compile(profile.iter().flat_map(Profile::flags))?;
    match profile {
        Some(profile) => profile.report(&fs::read(&built).context("read the binary")?),
        None => println!("there is no execution profile for {}; `cargo xtask pgo` records one", target()),
    }
    let binary = dist.join("weft");
    let symbols = dist.join("weft.debug");
    // `weft.debug` maps the addresses in a backtrace to source lines. Debuggers find it through the debug link.
    run(Command::new("objcopy").arg("--only-keep-debug").arg(&built).arg(&symbols))?;
    let link = format!("--add-gnu-debuglink={}", symbols.display());
    run(Command::new("objcopy").args(["--strip-all", &link]).arg(&built).arg(&binary))?;
    let bytes = fs::read(&binary).context("read the binary")?;
    ensure!(is_static(&bytes)?, "{} is not statically linked", binary.display());
    ensure!(bytes.len() as u64 <= BYTES_MAX, "the binary has {} bytes; the limit is {BYTES_MAX}", bytes.len());
    Ok(binary)
}

/// Compiles `weft` with additional compiler flags for all crates, and returns its path.
pub(super) fn compile(extra_flags: impl IntoIterator<Item = String>) -> Result<PathBuf> {
    let target = target();
    let mut flags = rust_flags()?;
    flags.extend(extra_flags);
    let flags = format!("build.rustflags={}", serde_json::to_string(&flags)?);
    let resolver = format!("-Clink-arg={}", resolver()?.display());
    let mut arguments = vec![
        "rustc",
        "--timings",
        "--profile",
        PROFILE,
        "--locked",
        "--package",
        "weft-cli",
        "--bin",
        "weft",
        // With an explicit target, the flags do not apply to build scripts and procedural macros.
        "--target",
        &target,
        "--config",
        &flags,
        "--",
        &resolver,
        // Inlining a larger function across crates saves little time, even at a hot call. LLVM's defaults are 3,000 and 525.
        "-Cllvm-args=-hot-callsite-threshold=600 -locally-hot-callsite-threshold=100",
    ];
    // Rust links with lld on x86-64. Elsewhere it uses GNU ld, which cannot fold identical code.
    if cfg!(target_arch = "x86_64") {
        arguments.push("-Clink-arg=-Wl,--icf=all");
    }
    // Packing saves about 2 MB of relocations, which every process would also read at startup.
    if supports_packed_relocations(&output("getconf", &["GNU_LIBC_VERSION"])?) {
        arguments.push("-Clink-arg=-Wl,-z,pack-relative-relocs");
    }
    let start = Instant::now();
    cargo(&arguments)?;
    super::timings::print(start.elapsed());
    Ok(target_directory().join(&target).join(PROFILE).join("weft"))
}

/// Whether a C library such as "glibc 2.36" applies `DT_RELR` relocations. With an older one, a static binary would link and then
/// crash at startup.
fn supports_packed_relocations(libc: &str) -> bool {
    let version = libc.trim().trim_start_matches("glibc ").split('.').map_while(|part| part.parse::<u32>().ok());
    version.ge([2, 36])
}

/// Compiles `resolver.c`, which keeps the static glibc from loading shared libraries to look up hosts and users.
fn resolver() -> Result<PathBuf> {
    let object = target_directory().join("resolver.o");
    let compiler = std::env::var_os("CC").unwrap_or_else(|| "cc".into());
    let source = Path::new(env!("CARGO_MANIFEST_DIR")).join("src/release/resolver.c");
    run(Command::new(compiler).args(["-O2", "-fPIC", "-c", "-o"]).arg(&object).arg(source))?;
    Ok(object)
}

/// The compiler flags for a static binary that contains no paths of the build machine.
fn rust_flags() -> Result<Vec<String>> {
    let home = match std::env::var_os("CARGO_HOME") {
        Some(home) => PathBuf::from(home),
        None => std::env::home_dir().context("find the home directory")?.join(".cargo"),
    };
    let mut flags = vec!["-Ctarget-feature=+crt-static".to_owned()];
    for registry in fs::read_dir(home.join("registry/src")).into_iter().flatten() {
        flags.push(format!("--remap-path-prefix={}=crates", registry?.path().display()));
    }
    flags.push(format!("--remap-path-prefix={}=weft", root().display()));
    Ok(flags)
}

/// Whether a 64-bit ELF file runs without a dynamic loader.
fn is_static(elf: &[u8]) -> Result<bool> {
    const PT_INTERP: u32 = 3;
    let number = |at: usize, size: usize| -> Result<usize> {
        let bytes = elf.get(at..at + size).context("the ELF file is truncated")?;
        Ok(bytes.iter().rev().fold(0, |number, byte| number << 8 | usize::from(*byte)))
    };
    if !elf.starts_with(b"\x7fELF\x02\x01") {
        bail!("the file is not a little-endian 64-bit ELF file");
    }
    let table = number(32, 8)?;
    let size = number(54, 2)?;
    let count = number(56, 2)?;
    for index in 0..count {
        if number(table + index * size, 4)? == PT_INTERP as usize {
            return Ok(false);
        }
    }
    Ok(true)
}

/// The man pages and shell completions that the binary generates.
pub(super) struct Pages {
    /// The file name and contents of each man page.
    pub(super) manual: Vec<(String, Vec<u8>)>,
    /// Shells and their completion scripts.
    pub(super) completions: Vec<(&'static str, Vec<u8>)>,
}

impl Pages {
    /// Runs the binary to generate the pages, and also writes them to `man` and `completions` in `dist`.
    pub(super) fn of(weft: &Path, dist: &Path) -> Result<Pages> {
        let man = dist.join("man");
        let completions = dist.join("completions");
        let weft = weft.to_str().context("the path is not UTF-8")?;
        output(weft, &["man", man.to_str().context("the path is not UTF-8")?])?;
        let mut manual = Vec::new();
        for name in super::files(&man)? {
            let page = fs::read(man.join(&name))?;
            manual.push((name, page));
        }
        fs::create_dir_all(&completions)?;
        let mut scripts = Vec::new();
        for shell in ["bash", "zsh", "fish"] {
            let script = output(weft, &["completion", shell])?.into_bytes();
            fs::write(completions.join(format!("weft.{shell}")), &script)?;
            scripts.push((shell, script));
        }
        Ok(Pages { manual, completions: scripts })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn relocations_are_packed_from_glibc_2_36() {
        for libc in ["glibc 2.36\n", "glibc 2.41.9000", "glibc 3.0"] {
            assert!(supports_packed_relocations(libc), "{libc}");
        }
        for libc in ["glibc 2.35\n", "glibc 2.4", ""] {
            assert!(!supports_packed_relocations(libc), "{libc}");
        }
    }

    #[test]
    fn detects_dynamically_linked_binary() {
        let this = std::env::current_exe().and_then(fs::read).expect("this test's binary");
        assert!(!is_static(&this).expect("it is an ELF file"));
        // A header whose table has one entry, of the type PT_LOAD.
        let mut other = this[..64].to_vec();
        other[32..40].copy_from_slice(&64_u64.to_le_bytes());
        other[56..58].copy_from_slice(&1_u16.to_le_bytes());
        other.extend(1_u32.to_le_bytes());
        assert!(is_static(&other).expect("it is an ELF file"));
        assert!(is_static(&other[..66]).is_err());
        assert!(is_static(b"#!/bin/sh").is_err());
    }
}
