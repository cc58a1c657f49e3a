//! The programs of a control plane, built once from their Go modules and cached outside the target directory.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result};
use serde_json::Value;

use crate::go::{self, Source, build, cache};
use crate::python::Python;

/// Since 1.35, pods get the zone label of their machine.
pub(super) const KUBERNETES: &str = "1.35.4";
const ETCD: &str = "3.6.5";
const HELM: &str = "3.20.2";

/// The paths of the programs.
pub(super) struct Programs {
    pub(super) etcd: PathBuf,
    pub(super) api_server: PathBuf,
    pub(super) controllers: PathBuf,
    pub(super) scheduler: PathBuf,
    pub(super) kubectl: PathBuf,
    pub(super) helm: PathBuf,
}

impl Programs {
    /// Finds the programs, and builds any that are missing.
    ///
    /// # Errors
    /// A build fails, for example because Go or a module is unavailable.
    pub(super) fn find() -> Result<Programs> {
        let cache = cache()?;
        let kubernetes = cache.join(format!("kubernetes-v{KUBERNETES}"));
        let parts = Programs {
            etcd: cache.join(format!("etcd-v{ETCD}/etcd")),
            api_server: kubernetes.join("kube-apiserver"),
            controllers: kubernetes.join("kube-controller-manager"),
            scheduler: kubernetes.join("kube-scheduler"),
            kubectl: kubernetes.join("kubectl"),
            helm: helm_in(&cache),
        };
        for program in [&parts.api_server, &parts.controllers, &parts.scheduler, &parts.kubectl] {
            build(program, || kubernetes_source(program))?;
        }
        let etcd = "go.etcd.io/etcd/server/v3";
        build(&parts.etcd, || Ok(Source::of(&format!("{etcd} v{ETCD}"), etcd)))?;
        build_helm(&cache)?;
        Ok(parts)
    }
}

fn build_helm(cache: &Path) -> Result<()> {
    build(&helm_in(cache), || Ok(Source::of(&format!("helm.sh/helm/v3 v{HELM}"), "helm.sh/helm/v3/cmd/helm")))
}

fn helm_in(cache: &Path) -> PathBuf {
    cache.join(format!("helm-v{HELM}/helm"))
}

/// Finds `helm` in the cache, on the `PATH` or in a package, or else builds it. Returns `None` if that would need Go
/// and Go is not installed.
///
/// # Errors
/// The build fails.
pub(crate) fn helm(python: &Python) -> Result<Option<PathBuf>> {
    let cache = cache()?;
    let search_path = std::env::var_os("PATH").unwrap_or_default();
    let on_path = |name: &str| {
        std::env::split_paths(&search_path).map(|directory| directory.join(name)).find(|path| path.exists())
    };
    let kept = helm_in(&cache);
    if kept.exists() {
        return Ok(Some(kept));
    }
    if let Some(helm) = on_path("helm") {
        return Ok(Some(helm));
    }
    // The packaged version is Helm 4 and the built one Helm 3. The chart supports both.
    let packaged = cache.join("helm-packaged/helm");
    if packaged.exists() {
        return Ok(Some(packaged));
    }
    if cfg!(all(target_os = "linux", target_arch = "x86_64")) {
        match python.helm(&packaged) {
            Ok(()) => return Ok(Some(packaged)),
            Err(error) => eprintln!("cannot install a packaged helm: {error:#}"),
        }
    }
    if on_path("go").is_none() {
        return Ok(None);
    }
    build_helm(&cache)?;
    Ok(Some(kept))
}

/// `k8s.io/kubernetes` takes its staging modules from its own repository, so replace them with their published
/// versions.
fn kubernetes_source(program: &Path) -> Result<Source> {
    let name = program.file_name().context("a program has a name")?.display();
    let mut command = Command::new("go");
    command.args(["mod", "download", "-json", &format!("k8s.io/kubernetes@v{KUBERNETES}")]);
    let output = command.output().context(go::MISSING)?;
    let download: Value = serde_json::from_slice(&output.stdout).unwrap_or_default();
    let path =
        download["GoMod"].as_str().with_context(|| format!("no module k8s.io/kubernetes: {}", download["Error"]))?;
    let theirs = fs::read_to_string(path).with_context(|| format!("read {path}"))?;
    let (major, version) = KUBERNETES.split_once('.').context("a version has dots")?;
    let go = theirs.lines().find(|line| line.starts_with("go ")).context("a module names its Go")?;
    let staged = theirs.lines().filter_map(|line| line.trim().split_once(" => ./staging/"));
    let replaced: String = staged.map(|(part, _)| format!("replace {part} => {part} v0.{version}\n")).collect();
    // Kubernetes gets its version from linker flags, and charts check it.
    let minor = version.split_once('.').map_or(version, |(minor, _)| minor);
    let variables = [("gitVersion", format!("v{KUBERNETES}")), ("gitMajor", major.into()), ("gitMinor", minor.into())];
    Ok(Source {
        module: format!("{go}\n\nrequire k8s.io/kubernetes v{KUBERNETES}\n\n{replaced}"),
        package: format!("k8s.io/kubernetes/cmd/{name}"),
        linked: variables.map(|(name, value)| format!("-X k8s.io/component-base/version.{name}={value}")).join(" "),
    })
}
