//! The container image: prepares the build context of `deploy/Dockerfile`, and runs an image builder.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context, Result, bail, ensure};
use data_encoding::HEXLOWER;
use pem::{EncodeConfig, LineEnding, Pem};
use sha2::{Digest, Sha256};

use super::{binary, build_time, empty_directory};
use crate::commands::{cargo, output, root, run};

/// The limit on the total size of the image's files.
const BYTES_MAX: u64 = 65_000_000;
/// Both accept the same arguments. buildah is preferred because it has fewer system requirements.
const BUILDERS: [&str; 2] = ["buildah", "podman"];

/// Builds and tags the image, and returns its ID.
pub(crate) fn build(tag: &str) -> Result<String> {
    let context = prepare()?;
    let builder = BUILDERS.into_iter().find(|name| is_installed(name));
    let Some(builder) = builder else {
        bail!(
            "neither buildah nor podman is installed. With Docker, run: docker build --tag {tag} --file deploy/Dockerfile {}",
            context.display()
        );
    };
    let file = root().join("deploy/Dockerfile");
    let time = build_time()?.to_string();
    let mut command = Command::new(builder);
    // The Dockerfile runs no commands, so the build needs neither a container nor the privileges to start one.
    command.args(["build", "--isolation", "chroot", "--no-cache", "--timestamp", &time, "--tag", tag, "--file"]);
    run(command.arg(file).arg(&context).stdout(Stdio::null()))?;
    let id = output(builder, &["images", "--no-trunc", "--quiet", tag])?.trim().to_owned();
    println!("{tag} is {id}");
    Ok(id)
}

/// Checks reproducibility: builds the image twice, recompiling `weft-cli` in between, and compares the IDs. Without an
/// image builder, it compares the binaries.
pub(crate) fn build_twice() -> Result<()> {
    let can_build = BUILDERS.into_iter().any(is_installed);
    let once = || -> Result<String> { if can_build { build("weft:twice") } else { digest(&prepare()?) } };
    let first = once()?;
    cargo(&["clean", "--profile", binary::PROFILE, "--package", "weft-cli", "--target", &binary::target()])?;
    let second = once()?;
    ensure!(first == second, "two builds of one commit are different: {first} and {second}");
    Ok(())
}

/// The SHA-256 digest of the binary in a build context.
fn digest(context: &Path) -> Result<String> {
    Ok(HEXLOWER.encode(&Sha256::digest(fs::read(context.join("root/usr/bin/weft")).context("read the binary")?)))
}

/// Whether a program can be started.
pub(crate) fn is_installed(program: &str) -> bool {
    let status = Command::new(program).arg("--version").stdout(Stdio::null()).stderr(Stdio::null()).status();
    status.is_ok_and(|status| status.success())
}

/// Creates the Dockerfile's build context, and returns its path.
fn prepare() -> Result<PathBuf> {
    let weft = binary::build(&empty_directory("image-binary")?)?;
    let context = empty_directory("image")?;
    fill(&context, &fs::read(weft).context("read the binary")?)?;
    let bytes = bytes_in(&context)?;
    ensure!(bytes <= BYTES_MAX, "the image has {bytes} bytes; the limit is {BYTES_MAX}");
    println!("the image has {:.1} MB", bytes as f64 / 1e6);
    Ok(context)
}

/// The total size of the files in a directory and its subdirectories.
fn bytes_in(directory: &Path) -> Result<u64> {
    let mut bytes = 0;
    for entry in fs::read_dir(directory).with_context(|| format!("list {}", directory.display()))? {
        let (path, metadata) = entry.and_then(|entry| Ok((entry.path(), entry.metadata()?)))?;
        bytes += if metadata.is_dir() { bytes_in(&path)? } else { metadata.len() };
    }
    Ok(bytes)
}

/// Writes the image's files. Modes are set explicitly, so that the image does not depend on the umask.
fn fill(context: &Path, weft: &[u8]) -> Result<()> {
    let directory = |path: &str| -> Result<()> {
        let path = context.join(path);
        fs::create_dir(&path).with_context(|| format!("create {}", path.display()))?;
        Ok(fs::set_permissions(&path, fs::Permissions::from_mode(0o755))?)
    };
    let file = |path: &str, mode: u32, bytes: &[u8]| -> Result<()> {
        let path = context.join(path);
        fs::write(&path, bytes).with_context(|| format!("write {}", path.display()))?;
        Ok(fs::set_permissions(&path, fs::Permissions::from_mode(mode))?)
    };
    for path in ["own", "root", "root/etc", "root/etc/ssl", "root/etc/ssl/certs", "root/usr", "root/usr/bin"] {
        directory(path)?;
    }
    file("root/usr/bin/weft", 0o755, weft)?;
    file("root/etc/ssl/certs/ca-certificates.crt", 0o644, authorities().as_bytes())
}

/// Mozilla's root CA certificates as a PEM bundle.
fn authorities() -> String {
    let certificates = webpki_root_certs::TLS_SERVER_ROOT_CERTS.iter().map(|der| Pem::new("CERTIFICATE", der.to_vec()));
    certificates.map(|pem| pem::encode_config(&pem, EncodeConfig::new().set_line_ending(LineEnding::LF))).collect()
}
