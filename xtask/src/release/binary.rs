//! The binary: really static, without symbols; these lie beside it.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Instant;

use anyhow::{Context, Result, bail, ensure};

use crate::commands::{cargo, output, root, run, target_directory};

/// The binary may have so many bytes.
const BYTES_MAX: u64 = 60_000_000;

/// The Cargo profile. It is not called `dist`, because Cargo would then build into the output directory `target/dist`.
pub(super) const PROFILE: &str = "distribution";

/// The platform that is built for: this machine's, with glibc.
pub(super) fn target() -> String {
    format!("{}-unknown-linux-gnu", std::env::consts::ARCH)
}

/// Builds `weft` and `weft.debug` into `dist`; returns where the binary is.
pub(super) fn build(dist: &Path) -> Result<PathBuf> {
    let target = target();
    let flags = format!("build.rustflags={}", serde_json::to_string(&rust_flags()?)?);
    let resolver = format!("-Clink-arg={}", resolver(dist)?.display());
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
        "--features",
        "kubernetes",
        // Named, so that the flags are not for what runs while building.
        "--target",
        &target,
        "--config",
        &flags,
        "--",
        &resolver,
    ];
    // Rust links with lld there; GNU ld, which it takes elsewhere, cannot fold identical code.
    if cfg!(target_arch = "x86_64") {
        arguments.push("-Clink-arg=-Wl,--icf=all");
    }
    // Packing saves about 2 MB of relocations, which every process would also read at startup.
    if supports_packed_relocations(&output("getconf", &["GNU_LIBC_VERSION"])?) {
        arguments.push("-Clink-arg=-Wl,-z,pack-relative-relocs");
    }
    let began = Instant::now();
    cargo(&arguments)?;
    super::timings::print(began.elapsed());
    let built = target_directory().join(&target).join(PROFILE).join("weft");
    let binary = dist.join("weft");
    let symbols = dist.join("weft.debug");
    // Whoever sees an address in a trace finds its line with the second file; debuggers find that by themselves.
    run(Command::new("objcopy").arg("--only-keep-debug").arg(&built).arg(&symbols))?;
    let link = format!("--add-gnu-debuglink={}", symbols.display());
    run(Command::new("objcopy").args(["--strip-all", &link]).arg(&built).arg(&binary))?;
    let bytes = fs::read(&binary).context("read the binary")?;
    ensure!(is_static(&bytes)?, "{} needs libraries of the machine that it runs on", binary.display());
    ensure!(bytes.len() as u64 <= BYTES_MAX, "the binary has {} bytes, and may have {BYTES_MAX}", bytes.len());
    Ok(binary)
}

/// Whether a C library such as "glibc 2.36" applies `DT_RELR` relocations. With an older one, a static binary would link and then
/// crash at startup.
fn supports_packed_relocations(libc: &str) -> bool {
    let version = libc.trim().trim_start_matches("glibc ").split('.').map_while(|part| part.parse::<u32>().ok());
    version.ge([2, 36])
}

/// Compiles what keeps glibc from loading libraries after all.
fn resolver(dist: &Path) -> Result<PathBuf> {
    let object = dist.with_file_name("resolver.o");
    let compiler = std::env::var_os("CC").unwrap_or_else(|| "cc".into());
    let source = Path::new(env!("CARGO_MANIFEST_DIR")).join("src/release/resolver.c");
    run(Command::new(compiler).args(["-O2", "-fPIC", "-c", "-o"]).arg(&object).arg(source))?;
    Ok(object)
}

/// Those of the workspace come with them. Paths of the machine that builds are left out of the binary.
fn rust_flags() -> Result<Vec<String>> {
    let home = match std::env::var_os("CARGO_HOME") {
        Some(home) => PathBuf::from(home),
        None => std::env::home_dir().context("a home folder")?.join(".cargo"),
    };
    let mut flags = vec!["-Ctarget-feature=+crt-static".to_owned()];
    for registry in fs::read_dir(home.join("registry/src")).into_iter().flatten() {
        flags.push(format!("--remap-path-prefix={}=crates", registry?.path().display()));
    }
    flags.push(format!("--remap-path-prefix={}=weft", root().display()));
    Ok(flags)
}

/// Whether a 64-bit ELF file asks for no dynamic loader.
fn is_static(elf: &[u8]) -> Result<bool> {
    const PT_INTERP: u32 = 3;
    let number = |at: usize, size: usize| -> Result<usize> {
        let bytes = elf.get(at..at + size).context("the ELF file is cut off")?;
        Ok(bytes.iter().rev().fold(0, |number, byte| number << 8 | usize::from(*byte)))
    };
    if !elf.starts_with(b"\x7fELF\x02\x01") {
        bail!("this is no little-endian 64-bit ELF file");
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

/// What the binary says of itself.
pub(super) struct Pages {
    /// File names and contents of the manual.
    pub(super) manual: Vec<(String, Vec<u8>)>,
    /// Shells and their completion scripts.
    pub(super) completions: Vec<(&'static str, Vec<u8>)>,
}

impl Pages {
    /// Asks a binary; the manual is left in `man` of `dist`, the completions in `completions`.
    pub(super) fn of(weft: &Path, dist: &Path) -> Result<Pages> {
        let man = dist.join("man");
        let completions = dist.join("completions");
        let weft = weft.to_str().context("a plain path")?;
        output(weft, &["man", man.to_str().context("a plain path")?])?;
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
    fn a_binary_that_needs_a_loader_is_found() {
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
