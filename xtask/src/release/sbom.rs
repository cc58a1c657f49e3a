//! The software bill of materials (SBOM) of the binary, in the CycloneDX format.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;
use std::time::{Duration, UNIX_EPOCH};

use anyhow::{Context, Result};
use serde_json::{Value, json};

use super::binary;
use crate::commands::{output, root};

/// The package of the binary.
const TOP: &str = "weft-cli";

/// Writes the SBOM of a build for this machine's platform.
pub(super) fn write(path: &Path, time: u64) -> Result<()> {
    let cargo = std::env::var("CARGO").unwrap_or_else(|_| "cargo".into());
    let metadata =
        output(&cargo, &["metadata", "--format-version", "1", "--locked", "--filter-platform", &binary::target()])?;
    let metadata = serde_json::from_str(&metadata).context("cargo metadata prints JSON")?;
    let lock = fs::read_to_string(root().join("Cargo.lock")).context("read Cargo.lock")?;
    let lock = lock.parse().context("Cargo.lock is TOML")?;
    let list = list(&metadata, &checksums(&lock), time)?;
    fs::write(path, serde_json::to_string_pretty(&list)?).context("write the SBOM")
}

/// The SHA-256 checksums in `Cargo.lock`, by package name and version.
fn checksums(lock: &toml::Table) -> BTreeMap<(&str, &str), &str> {
    fn sum(package: &toml::Value) -> Option<((&str, &str), &str)> {
        let text = |key: &str| package.get(key)?.as_str();
        Some(((text("name")?, text("version")?), text("checksum")?))
    }
    lock.get("package").and_then(toml::Value::as_array).into_iter().flatten().filter_map(sum).collect()
}

fn list(metadata: &Value, sums: &BTreeMap<(&str, &str), &str>, time: u64) -> Result<Value> {
    let all = |key: &str, of: &Value| of[key].as_array().cloned().with_context(|| format!("cargo metadata has {key}"));
    let packages = all("packages", metadata)?;
    let nodes = all("nodes", &metadata["resolve"])?;
    let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
    let needs: BTreeMap<String, BTreeSet<String>> =
        nodes.iter().map(|node| (text(&node["id"]), linked(node))).collect();
    let find = |id: &str| packages.iter().find(|package| package["id"] == id).context("a package of the graph");

    let top = packages.iter().find(|package| package["name"] == TOP).context("the binary's package")?;
    let mut found = BTreeSet::new();
    let mut waiting = vec![text(&top["id"])];
    while let Some(id) = waiting.pop() {
        if found.insert(id.clone()) {
            waiting.extend(needs.get(&id).into_iter().flatten().cloned());
        }
    }
    let mut components = Vec::new();
    let mut dependencies = Vec::new();
    for id in &found {
        let package = find(id)?;
        let needed = needs.get(id).into_iter().flatten();
        let needed: Vec<String> = needed.map(|id| find(id).map(reference)).collect::<Result<_>>()?;
        dependencies.push(json!({"ref": reference(package), "dependsOn": needed}));
        if *id != text(&top["id"]) {
            components.push(component(package, "library", sums));
        }
    }
    let timestamp = humantime::format_rfc3339_seconds(UNIX_EPOCH + Duration::from_secs(time));
    Ok(json!({
        "$schema": "http://cyclonedx.org/schema/bom-1.5.schema.json",
        "bomFormat": "CycloneDX",
        "specVersion": "1.5",
        "version": 1,
        "metadata": {"timestamp": timestamp.to_string(), "component": component(top, "application", sums)},
        "components": components,
        "dependencies": dependencies,
    }))
}

/// The IDs of a package's normal dependencies, without build and dev dependencies.
fn linked(node: &Value) -> BTreeSet<String> {
    let normal = |dependency: &&Value| {
        let kinds = dependency["dep_kinds"].as_array();
        kinds.is_some_and(|kinds| kinds.iter().any(|kind| kind["kind"].is_null()))
    };
    let all = node["deps"].as_array().into_iter().flatten();
    all.filter(normal).filter_map(|dependency| Some(dependency["pkg"].as_str()?.to_owned())).collect()
}

/// The package URL (purl), which is also the package's reference within the SBOM.
fn reference(package: &Value) -> String {
    let text = |key: &str| package[key].as_str().unwrap_or_default().replace('+', "%2B");
    format!("pkg:cargo/{}@{}", text("name"), text("version"))
}

fn component(package: &Value, kind: &str, sums: &BTreeMap<(&str, &str), &str>) -> Value {
    let text = |key: &str| package[key].as_str().unwrap_or_default();
    let reference = reference(package);
    let mut component = json!({
        "type": kind, "bom-ref": reference, "name": text("name"), "version": text("version"), "purl": reference,
    });
    // Some old packages separate alternative licences with a slash, which is not valid SPDX.
    let licence = text("license").replace('/', " OR ");
    if !licence.is_empty() {
        component["licenses"] = json!([{"expression": licence}]);
    }
    if let Some(sum) = sums.get(&(text("name"), text("version"))) {
        component["hashes"] = json!([{"alg": "SHA-256", "content": sum}]);
    }
    component
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lists_only_linked_packages() {
        let package =
            |name: &str, licence: &str| json!({"id": name, "name": name, "version": "1.0.0+x", "license": licence});
        let needs = |name: &str, kind: Value| json!({"pkg": name, "dep_kinds": [{"kind": kind}]});
        let metadata = json!({
            "packages": [package(TOP, "MIT"), package("a", "MIT/Apache-2.0"), package("b", "MIT"), package("tests", "MIT")],
            "resolve": {"nodes": [
                {"id": TOP, "deps": [needs("a", Value::Null), needs("tests", json!("dev"))]},
                {"id": "a", "deps": [needs("b", Value::Null)]},
                {"id": "b", "deps": []},
                {"id": "tests", "deps": []},
            ]},
        });
        let lock = "[[package]]\nname = \"a\"\nversion = \"1.0.0+x\"\nchecksum = \"0f\"\n".parse().expect("TOML");
        let list = list(&metadata, &checksums(&lock), 1_700_000_000).expect("a list");
        assert_eq!(list["metadata"]["timestamp"], "2023-11-14T22:13:20Z");
        let components = list["components"].as_array().expect("components");
        let names: Vec<&Value> = components.iter().map(|component| &component["name"]).collect();
        assert_eq!(names, ["a", "b"]);
        assert_eq!(components[0]["purl"], "pkg:cargo/a@1.0.0%2Bx");
        assert_eq!(components[0]["licenses"][0]["expression"], "MIT OR Apache-2.0");
        assert_eq!(components[0]["hashes"][0]["content"], "0f");
        let top = list["dependencies"].as_array().expect("dependencies").last().expect("one");
        assert_eq!(top["dependsOn"], json!(["pkg:cargo/a@1.0.0%2Bx"]));
    }
}
