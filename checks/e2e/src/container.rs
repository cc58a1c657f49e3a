//! Runs a pod's container as a process, with its own root, network, user, environment and files.

use std::fs::OpenOptions;
use std::net::{Ipv4Addr, SocketAddrV4};
use std::path::{Path, PathBuf};
use std::process::Stdio;

use anyhow::{Context, Result, ensure};
use serde_json::Value;
use tokio::process::{Child, Command};

/// The API server's address for pods: the first Service address.
pub const API_SERVICE: SocketAddrV4 = SocketAddrV4::new(Ipv4Addr::new(10, 97, 0, 1), 443);

/// The image of applications. Their arguments are a command of this machine, which runs in the pod's network.
const HOST_IMAGE: &str = "host";

/// The network, volumes and files that a pod's containers share.
pub struct Sandbox {
    /// The name of the pod's network namespace.
    pub network: String,
    pub address: Ipv4Addr,
    /// Each volume's name and directory.
    pub volumes: Vec<(String, PathBuf)>,
    pub directory: PathBuf,
    pub hosts: PathBuf,
    pub log: PathBuf,
}

/// A script that builds an in-memory root like the image's, with only the program and the libraries that a debug build
/// needs, and executes the program in it. Its arguments are root, hosts, program, user, groups and writable, then the
/// volumes up to `--`.
const ENTER: &str = r#"
set -e
root=$1 hosts=$2 program=$3 user=$4 groups=$5 writable=$6
shift 6
mkdir -p "$root"
mount -t tmpfs -o mode=755 tmpfs "$root"
mkdir "$root/usr" "$root/etc" "$root/proc" "$root/dev"
for folder in /lib /lib64; do
  if [ -L $folder ]; then cp -P $folder "$root$folder"; else mkdir "$root$folder"; mount --bind $folder "$root$folder"; fi
done
for folder in /usr /proc /dev; do mount --rbind $folder "$root$folder"; done
echo 'multi on' > "$root/etc/host.conf"
echo 'hosts: files' > "$root/etc/nsswitch.conf"
touch "$root/etc/hosts" "$root/weft"
mount --bind "$hosts" "$root/etc/hosts"
mount --bind "$program" "$root/weft"
while [ "$1" != -- ]; do
  mkdir -p "$root$2"
  mount --bind "$1" "$root$2"
  [ "$3" = rw ] || mount -o remount,bind,ro "$root$2"
  shift 3
done
shift
[ "$writable" = yes ] || mount -o remount,ro "$root"
exec chroot --userspec="$user" --groups="$groups" "$root" /weft "$@"
"#;

/// Starts a container's preStop hook, if it has one. A command has the same settings as the container's first process.
///
/// # Errors
/// The same as for `start`.
pub fn pre_stop(pod: &Value, container: &Value, sandbox: &Sandbox, program: &Path) -> Result<Option<Child>> {
    let Some(hook) = container.pointer("/lifecycle/preStop") else { return Ok(None) };
    if let Some(get) = hook.get("httpGet") {
        let url = format!("http://{}:{}{}", sandbox.address, get["port"], get["path"].as_str().unwrap_or("/"));
        return Ok(Some(Command::new("curl").args(["-sf", "--noproxy", "*", &url]).kill_on_drop(true).spawn()?));
    }
    let command = &hook["exec"]["command"];
    let (first, arguments) = command.as_array().and_then(|words| words.split_first()).context("a command has words")?;
    ensure!(*first == "weft", "the image has one program, weft, and no {first}");
    let mut process = container.clone();
    process["args"] = arguments.into();
    start(pod, &process, sandbox, program).map(Some)
}

/// Starts a container.
///
/// # Errors
/// The container uses a feature that this stub kubelet does not support.
pub fn start(pod: &Value, container: &Value, sandbox: &Sandbox, program: &Path) -> Result<Child> {
    let name = container["name"].as_str().context("a container has a name")?;
    ensure!(container["command"].is_null(), "{name}: the image has one program, and that is its entrypoint");
    ensure!(container["envFrom"].is_null(), "{name}: envFrom is not known here");
    let variables = variables(pod, container, sandbox)?;
    let log = OpenOptions::new().create(true).append(true).open(&sandbox.log)?;
    let mut command = Command::new("ip");
    command.args(["netns", "exec", &sandbox.network]);
    if container["image"] != HOST_IMAGE {
        enter_image(&mut command, pod, container, sandbox, program)?;
    }
    for argument in container["args"].as_array().into_iter().flatten() {
        command.arg(expand(argument.as_str().context("arguments are strings")?, &variables));
    }
    // `ip` and the shell need a path.
    command.env_clear().env("PATH", "/usr/sbin:/usr/bin:/sbin:/bin").envs(variables);
    command.stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log).kill_on_drop(true);
    command.spawn().with_context(|| format!("start {name}"))
}

/// Adds the arguments that run Weft's image, with the container's user and volumes.
fn enter_image(command: &mut Command, pod: &Value, container: &Value, sandbox: &Sandbox, program: &Path) -> Result<()> {
    let name = &container["name"];
    let security = |key: &str| container["securityContext"].get(key).unwrap_or(&pod["spec"]["securityContext"][key]);
    let id = |key: &str| security(key).as_u64().unwrap_or(0);
    let needs_root = security("capabilities")["add"].is_array();
    ensure!(*security("runAsNonRoot") == !needs_root && (id("runAsUser") == 0) == needs_root, "{name}: wrong user");
    let writable = if *security("readOnlyRootFilesystem") == true { "no" } else { "yes" };

    command.args(["unshare", "--mount", "sh", "-c", ENTER, "sh"]);
    command.arg(sandbox.directory.join("root")).arg(&sandbox.hosts).arg(program);
    command.args([format!("{}:{}", id("runAsUser"), id("runAsGroup")), id("fsGroup").to_string(), writable.into()]);
    for mount in container["volumeMounts"].as_array().into_iter().flatten() {
        let volume = sandbox.volumes.iter().find(|(volume, _)| mount["name"] == **volume);
        let (_, directory) = volume.with_context(|| format!("{name} mounts {}, which is no volume", mount["name"]))?;
        let at = mount["mountPath"].as_str().context("a mount has a path")?;
        command.arg(directory).args([at, if mount["readOnly"] == true { "ro" } else { "rw" }]);
    }
    command.arg("--");
    Ok(())
}

fn variables(pod: &Value, container: &Value, sandbox: &Sandbox) -> Result<Vec<(String, String)>> {
    let api = [
        ("KUBERNETES_SERVICE_HOST", API_SERVICE.ip().to_string()),
        ("KUBERNETES_SERVICE_PORT", API_SERVICE.port().to_string()),
    ];
    let mut known: Vec<(String, String)> = api.map(|(name, value)| (name.to_owned(), value)).into();
    for variable in container["env"].as_array().into_iter().flatten() {
        let name = variable["name"].as_str().context("a variable has a name")?;
        let value = match &variable["valueFrom"] {
            Value::Null => expand(variable["value"].as_str().unwrap_or_default(), &known),
            from => {
                field(pod, sandbox, from["fieldRef"]["fieldPath"].as_str().context("fieldRef alone is known here")?)?
            }
        };
        known.push((name.to_owned(), value));
    }
    Ok(known)
}

/// Resolves a field of the downward API.
fn field(pod: &Value, sandbox: &Sandbox, path: &str) -> Result<String> {
    if path == "status.podIP" {
        return Ok(sandbox.address.to_string());
    }
    Ok(pod_field(pod, path).with_context(|| format!("the pod has no {path}"))?.to_owned())
}

/// Resolves a field of the Pod object. A missing label or annotation is empty.
pub fn pod_field<'a>(pod: &'a Value, path: &str) -> Option<&'a str> {
    match path.strip_prefix("metadata.").and_then(|rest| rest.strip_suffix("']")?.split_once("['")) {
        Some((map, key)) => Some(pod["metadata"][map][key].as_str().unwrap_or_default()),
        None => pod.pointer(&format!("/{}", path.replace('.', "/")))?.as_str(),
    }
}

/// Replaces each `$(NAME)` with the variable's value. Unknown names are left unchanged.
fn expand(text: &str, variables: &[(String, String)]) -> String {
    variables.iter().fold(text.to_owned(), |text, (name, value)| text.replace(&format!("$({name})"), value))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use serde_json::json;

    use super::*;

    #[test]
    fn expands_variables_and_treats_missing_labels_as_empty() {
        let pod = json!({"metadata": {"name": "weft-0", "labels": {"a.b/c": "here"}}});
        let from = |path: &str| json!({"fieldRef": {"fieldPath": path}});
        let container = json!({"env": [
            {"name": "POD", "valueFrom": from("metadata.name")},
            {"name": "HERE", "valueFrom": from("metadata.labels['a.b/c']")},
            {"name": "GONE", "valueFrom": from("metadata.labels['zone']")},
            {"name": "BOTH", "value": "$(POD).$(HERE):$(NONE)"},
        ]});
        let sandbox = Sandbox {
            network: String::new(),
            address: Ipv4Addr::LOCALHOST,
            volumes: Vec::new(),
            directory: PathBuf::new(),
            hosts: PathBuf::new(),
            log: PathBuf::new(),
        };
        let found: BTreeMap<String, String> =
            variables(&pod, &container, &sandbox).expect("known").into_iter().collect();
        assert_eq!(found["BOTH"], "weft-0.here:$(NONE)");
        assert_eq!(found["GONE"], "");
        assert!(field(&pod, &sandbox, "spec.nodeName").is_err());
    }
}
