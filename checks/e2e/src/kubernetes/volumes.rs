//! Mounts the volumes of pods, and provisions volumes for claims.

use std::fs;
use std::os::unix::fs::{PermissionsExt, chown};
use std::path::Path;

use anyhow::{Context, Result, bail};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use http::Method;
use serde_json::{Value, json};

use super::kubelet::Machines;
use weft_e2e::container::{Sandbox, pod_field};

/// The default storage class.
const CLASS: &str = "folders";

/// Prepares all volumes of a pod.
///
/// # Errors
/// A volume is not available yet: a Secret or ConfigMap is missing, or a claim is not bound.
pub(super) async fn mount(machines: &Machines, pod: &Value, sandbox: &mut Sandbox) -> Result<()> {
    sandbox.volumes.clear();
    let namespace = pod["metadata"]["namespace"].as_str().context("a pod has a namespace")?;
    let group = pod["spec"]["securityContext"]["fsGroup"].as_u64().and_then(|group| u32::try_from(group).ok());
    for volume in pod["spec"]["volumes"].as_array().into_iter().flatten() {
        let name = volume["name"].as_str().context("a volume has a name")?;
        let mut directory = sandbox.directory.join(name);
        if let Some(secret) = volume["secret"]["secretName"].as_str() {
            let path = format!("/api/v1/namespaces/{namespace}/secrets/{secret}");
            let found = machines.api.get(&path).await?.with_context(|| format!("there is no Secret {secret}"))?;
            fs::create_dir_all(&directory)?;
            let all = found["data"].as_object().into_iter().flatten().map(|(key, _)| json!({"key": key, "path": key}));
            for item in volume["secret"]["items"].as_array().cloned().unwrap_or_else(|| all.collect()) {
                let key = item["key"].as_str().unwrap_or_default();
                let file = item["path"].as_str().unwrap_or_default();
                let data = found["data"][key].as_str().with_context(|| format!("{secret} has no {key}"))?;
                let mode = volume["secret"]["defaultMode"].as_u64().and_then(|mode| u32::try_from(mode).ok());
                write_file(&directory.join(file), &STANDARD.decode(data)?, mode.unwrap_or(0o644), group)?;
            }
        } else if let Some(map) = volume["configMap"]["name"].as_str() {
            let path = format!("/api/v1/namespaces/{namespace}/configmaps/{map}");
            let found = machines.api.get(&path).await?.with_context(|| format!("there is no ConfigMap {map}"))?;
            fs::create_dir_all(&directory)?;
            for (file, text) in found["data"].as_object().into_iter().flatten() {
                write_file(&directory.join(file), text.as_str().unwrap_or_default().as_bytes(), 0o644, group)?;
            }
        } else if let Some(sources) = volume["projected"]["sources"].as_array() {
            fs::create_dir_all(&directory)?;
            for source in sources {
                project(machines, pod, source, &directory, group).await?;
            }
        } else if volume["emptyDir"].is_object() {
            fs::create_dir_all(&directory)?;
        } else if let Some(claim) = volume["persistentVolumeClaim"]["claimName"].as_str() {
            let path = format!("/api/v1/namespaces/{namespace}/persistentvolumeclaims/{claim}");
            let found = machines.api.get(&path).await?.with_context(|| format!("there is no claim {claim}"))?;
            let bound = found["spec"]["volumeName"].as_str().with_context(|| format!("{claim} has no volume yet"))?;
            directory = machines.directory.join("volumes").join(bound);
        } else {
            bail!("{name}: unsupported volume type");
        }
        chown(&directory, None, group)?;
        fs::set_permissions(&directory, fs::Permissions::from_mode(0o2775))?;
        sandbox.volumes.push((name.to_owned(), directory));
    }
    Ok(())
}

/// Writes one source of a projected volume: a token, a ConfigMap or fields of the pod.
async fn project(machines: &Machines, pod: &Value, source: &Value, directory: &Path, group: Option<u32>) -> Result<()> {
    let namespace = pod["metadata"]["namespace"].as_str().context("a pod has a namespace")?;
    if source["serviceAccountToken"].is_object() {
        let account = pod["spec"]["serviceAccountName"].as_str().context("the pod has a service account")?;
        let path = format!("/api/v1/namespaces/{namespace}/serviceaccounts/{account}/token");
        let owner =
            json!({"apiVersion": "v1", "kind": "Pod", "name": pod["metadata"]["name"], "uid": pod["metadata"]["uid"]});
        let mut request = json!({
            "apiVersion": "authentication.k8s.io/v1", "kind": "TokenRequest",
            "spec": {"expirationSeconds": source["serviceAccountToken"]["expirationSeconds"], "boundObjectRef": owner},
        });
        request["spec"]["audiences"] = source["serviceAccountToken"]["audience"].as_str().into_iter().collect();
        let (status, response) = machines.api.request(Method::POST, &path, Some(&request)).await?;
        let token =
            response["status"]["token"].as_str().with_context(|| format!("no token for {account}: {status}"))?;
        let file = source["serviceAccountToken"]["path"].as_str().context("a token has a path")?;
        return write_file(&directory.join(file), token.as_bytes(), if group.is_some() { 0o640 } else { 0o644 }, group);
    }
    let (items, found) = match source["configMap"]["name"].as_str() {
        Some(name) => {
            let path = format!("/api/v1/namespaces/{namespace}/configmaps/{name}");
            let found = machines.api.get(&path).await?.with_context(|| format!("there is no ConfigMap {name}"))?;
            (&source["configMap"]["items"], Some(found))
        }
        None => (&source["downwardAPI"]["items"], None),
    };
    for item in items.as_array().context("unsupported projected volume source")? {
        let value = match &found {
            Some(found) => found["data"][item["key"].as_str().unwrap_or_default()].as_str(),
            None => pod_field(pod, item["fieldRef"]["fieldPath"].as_str().unwrap_or_default()),
        };
        let value = value.with_context(|| format!("there is no {item}"))?;
        write_file(&directory.join(item["path"].as_str().unwrap_or_default()), value.as_bytes(), 0o644, group)?;
    }
    Ok(())
}

fn write_file(file: &Path, data: &[u8], mode: u32, group: Option<u32>) -> Result<()> {
    fs::write(file, data)?;
    chown(file, None, group)?;
    Ok(fs::set_permissions(file, fs::Permissions::from_mode(mode))?)
}

/// Creates the storage class that `provision` serves.
pub(super) async fn create_storage_class(machines: &Machines) -> Result<()> {
    let class = json!({
        "apiVersion": "storage.k8s.io/v1", "kind": "StorageClass", "provisioner": "weft.dev/e2e",
        "metadata": {"name": CLASS, "annotations": {"storageclass.kubernetes.io/is-default-class": "true"}},
    });
    machines.api.create("/apis/storage.k8s.io/v1/storageclasses", &class).await
}

/// Creates a volume with its own directory for each pending claim, and deletes released volumes.
pub(super) async fn provision(machines: &Machines) -> Result<()> {
    for claim in machines.api.list("/api/v1/persistentvolumeclaims").await? {
        let metadata = &claim["metadata"];
        let spec = &claim["spec"];
        if claim["status"]["phase"] != "Pending" || spec["storageClassName"] != CLASS {
            continue;
        }
        let name = format!("pvc-{}", metadata["uid"].as_str().context("a claim has an id")?);
        let directory = machines.directory.join("volumes").join(&name);
        fs::create_dir_all(&directory)?;
        let volume = json!({
            "apiVersion": "v1", "kind": "PersistentVolume", "metadata": {"name": name},
            "spec": {
                "capacity": spec["resources"]["requests"], "accessModes": spec["accessModes"], "storageClassName": CLASS,
                "persistentVolumeReclaimPolicy": "Retain", "hostPath": {"path": directory},
                "claimRef": {"namespace": metadata["namespace"], "name": metadata["name"], "uid": metadata["uid"]},
            },
        });
        machines.api.create("/api/v1/persistentvolumes", &volume).await?;
    }
    for volume in machines.api.list("/api/v1/persistentvolumes").await? {
        if volume["status"]["phase"] == "Released" && volume["metadata"]["deletionTimestamp"].is_null() {
            let name = volume["metadata"]["name"].as_str().context("a volume has a name")?;
            machines.api.delete(&format!("/api/v1/persistentvolumes/{name}"), &json!({})).await?;
            fs::remove_dir_all(machines.directory.join("volumes").join(name))?;
        }
    }
    Ok(())
}
