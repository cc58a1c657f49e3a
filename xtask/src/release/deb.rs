//! The package for Debian and its kin: an `ar` archive of two `tar` archives (deb(5)).

use std::fs;
use std::io::Write;
use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use flate2::{Compression, GzBuilder};

use super::binary::Pages;
use super::{VERSION, empty_directory};
use crate::commands::{run, target_directory};

/// How Debian calls this machine's processor.
fn architecture() -> &'static str {
    match std::env::consts::ARCH {
        "x86_64" => "amd64",
        "aarch64" => "arm64",
        other => other,
    }
}

/// As `apt` expects it.
pub(super) fn file_name() -> String {
    format!("weft_{VERSION}_{}.deb", architecture())
}

/// A file of an archive, which belongs to root.
struct File {
    /// From the root folder, without it.
    path: String,
    mode: u32,
    bytes: Vec<u8>,
}

impl File {
    fn new(path: impl Into<String>, mode: u32, bytes: impl Into<Vec<u8>>) -> File {
        File { path: path.into(), mode, bytes: bytes.into() }
    }
}

/// The package. `root`: the repository; `time`: of all its files.
pub(super) fn package(weft: &[u8], pages: &Pages, root: &Path, time: u64) -> Result<Vec<u8>> {
    let files = files(weft, pages, root)?;
    let control = control(&files, root)?;
    let mut archive = ar::Builder::new(Vec::new());
    for (name, bytes) in [
        ("debian-binary", b"2.0\n".to_vec()),
        ("control.tar.gz", compressed(&tar(&control, time)?)?),
        ("data.tar.gz", compressed(&tar(&files, time)?)?),
    ] {
        let mut header = ar::Header::new(name.into(), bytes.len() as u64);
        header.set_mode(0o100_644);
        header.set_mtime(time);
        archive.append(&header, &*bytes)?;
    }
    Ok(archive.into_inner()?)
}

/// Unpacks the package of the last release with dpkg-deb, runs its program, and has systemd judge its unit.
pub(crate) fn verify() -> Result<()> {
    let folder = empty_directory("unpacked")?;
    run(Command::new("dpkg-deb").arg("--extract").arg(target_directory().join("dist").join(file_name())).arg(&folder))?;
    let (weft, unit) = (folder.join("usr/bin/weft"), folder.join("usr/lib/systemd/system/weft.service"));
    run(Command::new(&weft).arg("--version"))?;
    // systemd looks for the unit's program, which is not installed.
    let text = fs::read_to_string(&unit).context("read the package's unit")?;
    fs::write(&unit, text.replace("=/usr/bin/weft ", &format!("={} ", weft.display())))?;
    let verified = Command::new("systemd-analyze").args(["verify", "--man=no"]).arg(&unit).output()?;
    // Of a key that it does not know it only warns.
    let said = String::from_utf8_lossy(&verified.stderr);
    ensure!(verified.status.success() && !said.contains("weft.service"), "systemd-analyze verify: {said}");
    Ok(())
}

/// What is installed.
fn files(weft: &[u8], pages: &Pages, root: &Path) -> Result<Vec<File>> {
    let read = |path: &str| fs::read(root.join(path)).with_context(|| format!("read {path}"));
    let mut files = vec![
        File::new("usr/bin/weft", 0o755, weft),
        File::new("etc/weft/weft.toml", 0o644, read("deploy/weft.toml")?),
        File::new("usr/lib/systemd/system/weft.service", 0o644, read("deploy/weft.service")?),
        File::new("usr/lib/sysusers.d/weft.conf", 0o644, read("deploy/deb/sysusers.conf")?),
        File::new("usr/share/doc/weft/copyright", 0o644, read("deploy/deb/copyright")?),
        File::new("usr/share/doc/weft/changelog.gz", 0o644, compressed(&read("CHANGELOG.md")?)?),
        File::new("usr/share/doc/weft/install.md", 0o644, read("docs/deploy/install.md")?),
    ];
    for (name, page) in &pages.manual {
        files.push(File::new(format!("usr/share/man/man1/{name}.gz"), 0o644, compressed(page)?));
    }
    for (shell, script) in &pages.completions {
        let path = match *shell {
            "zsh" => "usr/share/zsh/vendor-completions/_weft",
            "fish" => "usr/share/fish/vendor_completions.d/weft.fish",
            _ => "usr/share/bash-completion/completions/weft",
        };
        files.push(File::new(path, 0o644, script.clone()));
    }
    files.sort_by(|one, other| one.path.cmp(&other.path));
    Ok(files)
}

/// What the package manager reads and runs.
fn control(files: &[File], root: &Path) -> Result<Vec<File>> {
    let kib: usize = files.iter().map(|file| file.bytes.len().div_ceil(1024)).sum();
    let fields = format!(
        "Package: weft
Version: {VERSION}
Architecture: {architecture}
Maintainer: Weft contributors <contributors@weft.invalid>
Installed-Size: {kib}
Depends: systemd | systemd-standalone-sysusers | systemd-sysusers
Section: net
Priority: optional
Description: service mesh and event bus in one binary
 A few machines with Weft are a cluster that forwards calls to live instances
 of services, and keeps and delivers events, with nothing to run beside it.
",
        architecture = architecture(),
    );
    let conffiles: String =
        files.iter().filter(|file| file.path.starts_with("etc/")).map(|file| format!("/{}\n", file.path)).collect();
    let mut control = vec![File::new("control", 0o644, fields), File::new("conffiles", 0o644, conffiles)];
    for script in ["postinst", "prerm", "postrm"] {
        let bytes = fs::read(root.join("deploy/deb").join(script)).with_context(|| format!("read {script}"))?;
        control.push(File::new(script, 0o755, bytes));
    }
    Ok(control)
}

/// An archive of files and the folders that they are in.
fn tar(files: &[File], time: u64) -> Result<Vec<u8>> {
    let mut archive = tar::Builder::new(Vec::new());
    let mut append = |path: &str, kind: tar::EntryType, mode: u32, bytes: &[u8]| {
        let mut header = tar::Header::new_gnu();
        header.set_entry_type(kind);
        header.set_mode(mode);
        header.set_mtime(time);
        header.set_uid(0);
        header.set_gid(0);
        header.set_username("root")?;
        header.set_groupname("root")?;
        header.set_size(bytes.len() as u64);
        archive.append_data(&mut header, path, bytes)
    };
    let mut folders = vec![String::new()];
    for file in files {
        for (at, _) in file.path.match_indices('/') {
            let folder = &file.path[..=at];
            if !folders.iter().any(|known| known == folder) {
                append(folder, tar::EntryType::Directory, 0o755, &[])?;
                folders.push(folder.to_owned());
            }
        }
        append(&file.path, tar::EntryType::Regular, file.mode, &file.bytes).with_context(|| file.path.clone())?;
    }
    Ok(archive.into_inner()?)
}

/// As `gzip -n` has it: no name, no time.
fn compressed(bytes: &[u8]) -> Result<Vec<u8>> {
    let mut writer = GzBuilder::new().write(Vec::new(), Compression::best());
    writer.write_all(bytes)?;
    Ok(writer.finish()?)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::io::Read;

    use super::*;
    use crate::commands::root;

    /// Files by path, with their modes and contents.
    type Found = BTreeMap<String, (u32, Vec<u8>)>;

    fn unpacked(compressed: &[u8]) -> Found {
        let mut archive = tar::Archive::new(flate2::read::GzDecoder::new(compressed));
        let mut found = Found::new();
        for entry in archive.entries().expect("an archive") {
            let mut entry = entry.expect("an entry");
            let mode = entry.header().mode().expect("a mode");
            let mut bytes = Vec::new();
            assert_eq!((entry.header().uid().expect("a user"), entry.header().mtime().expect("a time")), (0, 7));
            entry.read_to_end(&mut bytes).expect("its bytes");
            found.insert(entry.path().expect("a path").to_string_lossy().into_owned(), (mode, bytes));
        }
        found
    }

    #[test]
    fn the_package_holds_what_a_machine_needs() {
        let pages =
            Pages { manual: vec![("weft.1".into(), b"page".to_vec())], completions: vec![("bash", b"b".to_vec())] };
        let package = package(b"the binary", &pages, root(), 7).expect("a package");
        assert_eq!(
            package,
            super::package(b"the binary", &pages, root(), 7).expect("another"),
            "both are the same bytes"
        );
        let mut parts = BTreeMap::new();
        let mut archive = ar::Archive::new(&*package);
        while let Some(part) = archive.next_entry() {
            let mut part = part.expect("a part");
            let mut bytes = Vec::new();
            part.read_to_end(&mut bytes).expect("its bytes");
            parts.insert(String::from_utf8_lossy(part.header().identifier()).into_owned(), bytes);
        }
        assert_eq!(parts["debian-binary"], b"2.0\n");

        let data = unpacked(&parts["data.tar.gz"]);
        assert_eq!(data["usr/bin/weft"], (0o755, b"the binary".to_vec()));
        for path in ["usr/share/man/man1/weft.1.gz", "usr/share/bash-completion/completions/weft", "etc/weft/"] {
            assert!(data.contains_key(path), "{path} is not in {:?}", data.keys());
        }
        let control = unpacked(&parts["control.tar.gz"]);
        assert_eq!(control["conffiles"].1, b"/etc/weft/weft.toml\n");
        for script in ["postinst", "prerm", "postrm"] {
            assert!(control[script].0 == 0o755 && control[script].1.starts_with(b"#!/bin/sh\nset -e\n"), "{script}");
        }
        let fields = String::from_utf8(control["control"].1.clone()).expect("text");
        assert!(fields.contains(&format!("\nVersion: {VERSION}\n")) && fields.ends_with('\n'), "{fields}");
        // The unit runs what the package installs, as the user that it makes.
        let text = |path: &str| String::from_utf8(data[path].1.clone()).expect("text");
        let unit = text("usr/lib/systemd/system/weft.service");
        assert!(unit.contains("\nExecStart=/usr/bin/weft start --config /etc/weft/weft.toml\n"), "{unit}");
        assert!(unit.contains("\nUser=weft\n") && text("usr/lib/sysusers.d/weft.conf").contains("\nu weft "));
    }
}
