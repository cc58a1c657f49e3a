//! Adds the plugin to a machine's network configuration, and removes it.

use std::fs;
use std::io::{self, Write};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use weft_cli_base::args::CNI_PROGRAM;

use super::plugin::ANNOTATIONS_CAPABILITY;

/// The program stays after an uninstall, because some runtimes run it again when they delete a pod.
pub(super) fn copy_program(directory: &Path) -> io::Result<()> {
    let own = std::env::current_exe()?;
    replace(&directory.join(CNI_PROGRAM), &mut fs::File::open(&own)?, own.metadata()?.permissions())
}

/// Makes the plugin a part of the network that the runtime uses, which is the first one by name.
pub(super) fn chain(directory: &Path) -> Result<()> {
    let networks = networks(directory)?;
    let file = networks.first().with_context(|| format!("{} has none yet", directory.display()))?;
    let changed = edit_plugins(file, |plugins| {
        if !plugins.iter().any(is_own) {
            plugins.push(json!({"type": CNI_PROGRAM, "capabilities": {ANNOTATIONS_CAPABILITY: true}}));
        }
    });
    changed.with_context(|| file.display().to_string())
}

pub(super) fn unchain(directory: &Path) -> Result<()> {
    for file in networks(directory)? {
        if fs::read_to_string(&file).is_ok_and(|text| text.contains(CNI_PROGRAM)) {
            edit_plugins(&file, |plugins| plugins.retain(|it| !is_own(it)))
                .with_context(|| file.display().to_string())?;
        }
    }
    Ok(())
}

fn is_own(plugin: &Value) -> bool {
    plugin["type"] == CNI_PROGRAM
}

fn networks(directory: &Path) -> io::Result<Vec<PathBuf>> {
    let mut files = fs::read_dir(directory)?.map(|entry| Ok(entry?.path())).collect::<io::Result<Vec<_>>>()?;
    files.retain(|file| file.extension().is_some_and(|it| it == "conflist" || it == "conf" || it == "json"));
    files.sort();
    Ok(files)
}

fn edit_plugins(file: &Path, edit: impl FnOnce(&mut Vec<Value>)) -> Result<()> {
    let metadata = file.symlink_metadata()?;
    ensure!(metadata.is_file(), "it is not a regular file");
    let stored: Value = serde_json::from_slice(&fs::read(file)?)?;
    let mut network = stored.clone();
    edit(network.get_mut("plugins").and_then(Value::as_array_mut).context("it has no list of plugins")?);
    if network != stored {
        replace(file, &mut format!("{network:#}\n").as_bytes(), metadata.permissions())?;
        tracing::info!(file = %file.display(), "updated the network's plugins");
    }
    Ok(())
}

/// A partial file would keep every pod of the machine from starting, also after a power failure.
fn replace(target: &Path, contents: &mut impl io::Read, permissions: fs::Permissions) -> io::Result<()> {
    let temporary = target.with_extension("weft-new");
    let mut file = fs::File::create(&temporary)?;
    file.set_permissions(permissions)?;
    io::copy(contents, &mut file)?;
    file.flush()?;
    file.sync_all()?;
    // A program that is open for writing cannot be run.
    drop(file);
    fs::rename(temporary, target)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn changes_only_the_first_network_and_restores_it() {
        let directory = tempfile::tempdir().unwrap();
        let network = json!({"name": "pods", "futureField": 1, "plugins": [{"type": "ptp"}]});
        let read = |name| serde_json::from_slice::<Value>(&fs::read(directory.path().join(name)).unwrap()).unwrap();
        chain(directory.path()).unwrap_err();
        for name in ["0-kubeconfig", "10-pods.conflist", "20-other.conflist"] {
            fs::write(directory.path().join(name), network.to_string()).unwrap();
        }

        for _ in 0..2 {
            chain(directory.path()).unwrap();
            assert_eq!(read("10-pods.conflist")["plugins"].as_array().unwrap().len(), 2);
            assert_eq!([read("0-kubeconfig"), read("20-other.conflist")], [network.clone(), network.clone()]);
        }

        // A single plugin has no chain to join.
        fs::write(directory.path().join("05-single.conf"), r#"{"type": "ptp"}"#).unwrap();
        chain(directory.path()).unwrap_err();
        unchain(directory.path()).unwrap();
        assert_eq!([read("05-single.conf"), read("10-pods.conflist")], [json!({"type": "ptp"}), network]);
    }
}
