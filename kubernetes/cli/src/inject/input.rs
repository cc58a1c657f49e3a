//! Reads the objects in manifest files, and the CA certificates for their agents.

use std::fs;
use std::io::{self, Read};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use serde_json::Value;
use weft_common::text::decode;
use weft_kubernetes_base::injection;
use weft_kubernetes_base::injection::object::{items, text};

use crate::yaml;

pub(super) fn objects(paths: &[PathBuf]) -> Result<Vec<Value>> {
    let mut objects = Vec::new();
    for path in paths {
        for file in files_at(path).with_context(|| path.display().to_string())? {
            objects.extend(read(&file).and_then(|text| parse(&text)).with_context(|| file.display().to_string())?);
        }
    }
    ensure!(!objects.is_empty(), "the input has no Kubernetes objects");
    // The files of a directory are in alphabetical order, but a namespace must exist before its objects.
    objects.sort_by_key(|object| object["kind"] != "Namespace");
    Ok(objects)
}

fn files_at(path: &Path) -> Result<Vec<PathBuf>> {
    if !path.is_dir() {
        return Ok(vec![path.to_owned()]);
    }
    let mut files = fs::read_dir(path)?.map(|entry| Ok(entry?.path())).collect::<Result<Vec<_>>>()?;
    files.retain(|file| file.extension().is_some_and(|it| it == "yaml" || it == "yml" || it == "json"));
    files.sort();
    let is_kustomized = files.iter().any(|file| file.file_stem().is_some_and(|name| name == "kustomization"));
    ensure!(!is_kustomized, "it has a kustomization; use `kubectl kustomize DIRECTORY | weft inject -`");
    Ok(files)
}

fn read(file: &Path) -> Result<String> {
    if file != Path::new("-") {
        return Ok(decode(&fs::read(file)?)?);
    }
    let mut bytes = Vec::new();
    io::stdin().read_to_end(&mut bytes)?;
    Ok(decode(&bytes)?)
}

pub(super) fn parse(text: &str) -> Result<Vec<Value>> {
    let mut objects = Vec::new();
    for (document, number) in yaml::documents(text)?.into_iter().zip(1..) {
        flatten(document, &mut objects).with_context(|| format!("document {number}"))?;
    }
    Ok(objects)
}

/// Adds an object, or the items of a list.
fn flatten(mut object: Value, objects: &mut Vec<Value>) -> Result<()> {
    ensure!(
        object["kind"].is_string() && object["apiVersion"].is_string(),
        "a Kubernetes object needs `kind` and `apiVersion`"
    );
    let has_items = object.get("items").is_some_and(|items| items.is_array() || items.is_null());
    if let Some(kind) = text(&object["kind"]).strip_suffix("List").filter(|_| has_items) {
        for mut item in items(&object["items"]).iter().filter(|item| !item.is_null()).cloned() {
            // The items of a `DeploymentList` do not repeat their type.
            if let Some(item) = item.as_object_mut().filter(|_| !kind.is_empty()) {
                item.entry("kind").or_insert(kind.into());
                item.entry("apiVersion").or_insert(object["apiVersion"].clone());
            }
            flatten(item, objects)?;
        }
        return Ok(());
    }

    // With this field of `kubectl get`, applying fails as soon as a controller has updated the object's status.
    if let Some(metadata) = object.get_mut("metadata").and_then(Value::as_object_mut) {
        metadata.remove("resourceVersion");
    }
    objects.push(object);
    Ok(())
}

pub(super) fn certificates(file: &Path) -> Result<String> {
    let pem = read(file).and_then(|pem| injection::certificates(&pem));
    pem.with_context(|| format!("--tls-ca {}", file.display()))
}
