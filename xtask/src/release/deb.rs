//! The Debian package: an `ar` archive of two `tar` archives. See deb(5).

use std::fs;
use std::io::Write;
use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use flate2::{Compression, GzBuilder};

use super::binary::Pages;
use super::{empty_directory, version};
use crate::commands::{run, target_directory};

/// Debian's name for this machine's architecture.
fn architecture() -> &'static str {
    match std::env::consts::ARCH {
        "x86_64" => "amd64",
        "aarch64" => "arm64",
        other => other,
    }
}

/// The package's file name, in the form that `apt` expects.
pub(super) fn file_name() -> String {
    format!("weft_{}_{}.deb", version(), architecture())
}

/// A file in an archive, owned by root.
struct File {
    /// The absolute path, without the leading slash.
    path: String,
    mode: u32,
    bytes: Vec<u8>,
}

impl File {
    fn new(path: impl Into<String>, mode: u32, bytes: impl Into<Vec<u8>>) -> File {
        File { path: path.into(), mode, bytes: bytes.into() }
    }
}

/// Builds the package. `root` is the repository root, and `time` the modification time of every file.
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

/// Unpacks the package in `target/dist` with dpkg-deb, runs its binary, and checks its units with `systemd-analyze`.
pub(crate) fn verify() -> Result<()> {
    let directory = empty_directory("unpacked")?;
    run(Command::new("dpkg-deb")
        .arg("--extract")
        .arg(target_directory().join("dist").join(file_name()))
        .arg(&directory))?;
    let weft = directory.join("usr/bin/weft");
    run(Command::new(&weft).arg("--version"))?;
    // Without HOME, a user who is not in /etc/passwd must not be looked up in the other sources of /etc/nsswitch.conf.
    run(Command::new("unshare").args(["--map-user=54321", "env", "-i"]).arg(&weft).args(["context", "list"]))?;
    for name in ["weft.service", "weft-agent.service", "weft-agent-rules.service"] {
        // systemd checks that the unit's executable exists, so the unit must point to the unpacked one.
        let unit = directory.join("usr/lib/systemd/system").join(name);
        let text = fs::read_to_string(&unit).with_context(|| format!("read the package's {name}"))?;
        fs::write(&unit, text.replace("=/usr/bin/weft ", &format!("={} ", weft.display())))?;
        let verified = Command::new("systemd-analyze").args(["verify", "--man=no"]).arg(&unit).output()?;
        // An unknown key causes only a warning, not a failure status.
        let warnings = String::from_utf8_lossy(&verified.stderr);
        ensure!(verified.status.success() && !warnings.contains(name), "systemd-analyze verify: {warnings}");
    }
    Ok(())
}

/// The files that the package installs.
fn files(weft: &[u8], pages: &Pages, root: &Path) -> Result<Vec<File>> {
    let read = |path: &str| fs::read(root.join(path)).with_context(|| format!("read {path}"));
    let mut files = vec![
        File::new("usr/bin/weft", 0o755, weft),
        File::new("etc/weft/weft.toml", 0o644, read("deploy/weft.toml")?),
        File::new("usr/lib/systemd/system/weft.service", 0o644, read("deploy/weft.service")?),
        File::new("etc/default/weft-agent", 0o644, read("deploy/deb/weft-agent.default")?),
        File::new("usr/lib/systemd/system/weft-agent.service", 0o644, read("deploy/weft-agent.service")?),
        File::new("usr/lib/systemd/system/weft-agent-rules.service", 0o644, read("deploy/weft-agent-rules.service")?),
        File::new("usr/lib/systemd/system/weft-agent-rules.socket", 0o644, read("deploy/weft-agent-rules.socket")?),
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

/// The control files: metadata, the list of configuration files, and the maintainer scripts.
fn control(files: &[File], root: &Path) -> Result<Vec<File>> {
    let kib: usize = files.iter().map(|file| file.bytes.len().div_ceil(1024)).sum();
    let version = version();
    let fields = format!(
        "Package: weft
Version: {version}
Architecture: {architecture}
Maintainer: Weft contributors <contributors@weft.invalid>
Installed-Size: {kib}
Depends: systemd | systemd-standalone-sysusers | systemd-sysusers
Section: net
Priority: optional
Description: service mesh and event bus in one binary
 A Weft cluster routes calls to healthy service instances, and stores and
 delivers events. It needs no external database or coordinator.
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

/// Builds a tar archive of the files and their parent directories.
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
    let mut directories = vec![String::new()];
    for file in files {
        for (at, _) in file.path.match_indices('/') {
            let directory = &file.path[..=at];
            if !directories.iter().any(|known| known == directory) {
                append(directory, tar::EntryType::Directory, 0o755, &[])?;
                directories.push(directory.to_owned());
            }
        }
        append(&file.path, tar::EntryType::Regular, file.mode, &file.bytes).with_context(|| file.path.clone())?;
    }
    Ok(archive.into_inner()?)
}

/// Compresses like `gzip -n`, without a file name or timestamp.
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
    fn package_is_reproducible_and_complete() {
        let pages =
            Pages { manual: vec![("weft.1".into(), b"page".to_vec())], completions: vec![("bash", b"b".to_vec())] };
        let package = package(b"the binary", &pages, root(), 7).expect("a package");
        assert_eq!(
            package,
            super::package(b"the binary", &pages, root(), 7).expect("another"),
            "the package is reproducible"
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
        assert_eq!(control["conffiles"].1, b"/etc/default/weft-agent\n/etc/weft/weft.toml\n");
        for script in ["postinst", "prerm", "postrm"] {
            assert!(control[script].0 == 0o755 && control[script].1.starts_with(b"#!/bin/sh\nset -e\n"), "{script}");
        }
        let fields = String::from_utf8(control["control"].1.clone()).expect("text");
        assert!(fields.contains(&format!("\nVersion: {}\n", version())) && fields.ends_with('\n'), "{fields}");
        // The unit runs the installed binary as the user that the package creates.
        let text = |path: &str| String::from_utf8(data[path].1.clone()).expect("text");
        let unit = text("usr/lib/systemd/system/weft.service");
        assert!(unit.contains("\nExecStart=/usr/bin/weft start --config /etc/weft/weft.toml\n"), "{unit}");
        assert!(unit.contains("\nUser=weft\n") && text("usr/lib/sysusers.d/weft.conf").contains("\nu weft "));
        assert!(text("usr/lib/systemd/system/weft-agent.service").contains("\nUser=weft-agent\n"));
        assert!(text("usr/lib/sysusers.d/weft.conf").contains("\nu weft-agent "));
        // Served ports are closed before the network is up, and again after each start of the firewall.
        let rules = text("usr/lib/systemd/system/weft-agent-rules.service");
        for line in ["\nBefore=network-pre.target ", "\nPartOf=nftables.service\n", "\nWantedBy=nftables.service\n"] {
            assert!(rules.contains(line), "{line}");
        }
        assert!(text("usr/lib/systemd/system/weft-agent.service").contains("\nAlso=weft-agent-rules.service\n"));
    }
}
