//! Several files, directories and documents, and the namespaces of their objects.

use std::fs;
use std::os::unix::fs::symlink;

use super::super::input::read_all;
use super::*;

const SHOP: &str = "namespace = 'shop'\n\n[[topics]]\nname = 'a'\n";
const BANK: &str = "namespace = 'bank'\n\n[[topics]]\nname = 'b'\n";
const UNNAMED: &str = "[[topics]]\nname = 'c'\n";

fn objects(text: &str, rules: NamespaceRules<'_>) -> Result<String, String> {
    let manifest = parse(text, rules)?;
    let objects = manifest.definitions.iter().map(|definition| definition.id().to_string());
    Ok(objects.chain(manifest.warnings.clone()).collect::<Vec<_>>().join(", "))
}

#[test]
fn each_document_has_its_own_namespace() {
    let json = r#"{"namespace": "bank", "topics": [{"name": "b"}]}"#;
    for text in [format!("---\n{SHOP}---\n{BANK}---\n{UNNAMED}"), format!("{SHOP}---\n{json}\n{UNNAMED}")] {
        assert_eq!(objects(&text, RULES).unwrap(), "topic a in shop, topic b in bank, topic c", "{text}");
    }
    let error = objects(&format!("{SHOP}---\n{UNNAMED}partitions = 'x'"), RULES).unwrap_err();
    assert!(error.starts_with("f:8: topics.partitions"), "{error}");
    let error = objects(&format!("{SHOP}\u{feff}{BANK}"), RULES).unwrap_err();
    assert!(error.starts_with("f:5: "), "{error}");
    let error = objects(&format!("{SHOP}---\n{SHOP}"), RULES).unwrap_err();
    assert!(error.starts_with("f:8: topic a in shop: it is also defined at f:3"), "{error}");
}

#[test]
fn concatenated_files_are_never_misread_silently() {
    let strict = NamespaceRules { is_strict: true, ..RULES };
    for (text, rules) in [
        (format!("{SHOP}{BANK}"), RULES),
        (format!("{UNNAMED}# Bank\n{BANK}"), RULES),
        (format!("{UNNAMED}{BANK}"), strict),
    ] {
        let error = objects(&text, rules).unwrap_err();
        assert!(error.contains("put a line `---` before it"), "{text}: {error}");
    }
    // Earlier releases accept this file, whose first entry may well mean its own namespace.
    assert!(objects(&format!("{UNNAMED}{BANK}"), RULES).unwrap().contains("f:3: namespace: this line applies only"));
    let explicit = format!("[[topics]]\nnamespace = 'shop'\nname = 'a'\n{UNNAMED}");
    assert_eq!(objects(&explicit, strict).unwrap(), "topic a in shop, topic c");
}

#[test]
fn concatenated_exports_keep_their_namespaces() {
    let cluster = Cluster::with(&format!("{SHOP}---\n{BANK}---\n{ALL_KINDS}"));
    let copy = Cluster::with(&["shop", "default", "bank"].map(|namespace| cluster.export(namespace)).concat());
    assert_eq!(copy.export("*"), cluster.export("*"));
}

#[test]
fn the_namespace_flag_excludes_other_namespaces() {
    let flag = NamespaceRules { default: "shop", is_explicit: true, is_strict: false };
    assert_eq!(objects(&format!("{SHOP}---\n{UNNAMED}"), flag).unwrap(), "topic a in shop, topic c in shop");
    for (text, line) in [(BANK.to_owned(), "f:1:"), (format!("{UNNAMED}namespace = 'bank'"), "f:3:")] {
        let error = objects(&text, flag).unwrap_err();
        assert!(error.starts_with(line) && error.contains("bank conflicts with --namespace shop"), "{error}");
    }
    let context = NamespaceRules { is_explicit: false, ..flag };
    assert_eq!(objects(BANK, context).unwrap(), "topic b in bank");
}

#[test]
fn a_directory_yields_each_file_with_definitions_once() {
    let root = tempfile::tempdir().unwrap();
    let path = |name: &str| root.path().join(name);
    for directory in ["..data", "nested", "empty"] {
        fs::create_dir(path(directory)).unwrap();
    }
    for (name, text) in [
        ("..data/a.toml", SHOP),
        ("nested/B.TOML", BANK),
        ("c.json", r#"{"topics": []}"#),
        ("broken.json", r#"{"topics": ["#),
        ("order.json", r#"{"type": "object", "namespace": "shop"}"#),
        ("list.json", "[1]"),
        ("a.toml~", SHOP),
        ("README.md", "# Notes"),
    ] {
        fs::write(path(name), text).unwrap();
    }
    symlink(path("..data/a.toml"), path("a.toml")).unwrap();
    symlink(root.path(), path("nested/loop")).unwrap();

    let files = read_all(&[path(""), path("c.json")]).unwrap();
    let names: Vec<&str> = files.iter().filter_map(|file| file.name.rsplit('/').next()).collect();
    assert_eq!(names, ["a.toml", "broken.json", "c.json", "B.TOML"]);
    assert_eq!(files[3].directory, path("nested"));

    let error = |name: &str| read_all(&[path(name)]).err().unwrap().message;
    assert!(error("empty").contains("has no .toml or .json files"));
    assert!(error("absent.toml").starts_with("cannot read"));
    for name in ["empty/1.toml", "empty/2.toml"] {
        fs::write(path(name), ",".repeat(300_000)).unwrap();
    }
    assert!(error("empty").contains("too many values"));
}
