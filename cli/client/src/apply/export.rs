//! `weft export`.

use std::collections::BTreeSet;

use weft_cli_base::args::Export;
use weft_cli_base::failure::Failure;
use weft_cli_base::output::Output;
use weft_cli_base::server::Target;
use weft_cluster_registry::registry::limits::NAMESPACE_DEFAULT;
use weft_cluster_registry::registry::{State, names};
use weft_declarative::{Entries, Setting, Value, render_document, to_json};

use super::resource::{KINDS, kind_keys};
use super::snapshot::{Scope, Snapshot};

pub async fn run(args: Export, target: &Target, output: &mut Output) -> Result<(), Failure> {
    let is_selected = |key: &&str| args.kinds.is_empty() || args.kinds.iter().any(|kind| kind == key);
    let kinds: BTreeSet<&str> = kind_keys().into_iter().filter(is_selected).collect();
    let namespace = if args.all_namespaces { names::ALL_NAMESPACES } else { &target.namespace };
    let scope = Scope {
        required: if args.kinds.is_empty() { BTreeSet::new() } else { kinds.clone() },
        kinds,
        namespaces: [namespace.to_owned()].into(),
        subjects: None,
        prunes: false,
    };
    let snapshot = Snapshot::load(&target.connect().await?, &scope).await?;
    for omission in &snapshot.omissions {
        eprintln!("weft: warning: {omission}");
    }

    let document = document(&snapshot.registry, &scope.kinds, namespace, output.json);
    if output.json {
        output.document(to_json(&Value::Table(document)))
    } else {
        output.payload(render_document(&document).as_bytes())
    }
}

/// Returns the objects of the kinds `keys` in one namespace, or in all for `*`.
///
/// TOML names the namespace in each entry, because a line at the top would change its meaning when exports are concatenated.
pub(super) fn document(registry: &State, keys: &BTreeSet<&str>, namespace: &str, is_json: bool) -> Entries {
    let namespace_entry = |namespace: &str| ("namespace".to_owned(), Setting::from(Value::Text(namespace.to_owned())));
    let is_all = namespace == names::ALL_NAMESPACES;
    let mut document = Entries::new();
    let mut namespaces = BTreeSet::new();
    if is_all {
        namespaces.extend(registry.topics_all().map(|topic| topic.namespace.as_str()));
        namespaces.extend(registry.services_all().map(|service| service.record().namespace.as_str()));
        namespaces.extend(registry.quotas().map(|quota| quota.namespace.as_str()));
    } else {
        namespaces.insert(namespace);
        document.extend((is_json && namespace != NAMESPACE_DEFAULT).then(|| namespace_entry(namespace)));
    }
    let names_each = is_all || (!is_json && namespace != NAMESPACE_DEFAULT);

    for kind in KINDS.iter().filter(|kind| keys.contains(kind.key)) {
        let mut tables = Vec::new();
        if names_each && kind.has_namespace() {
            for namespace in &namespaces {
                let entries = (kind.export)(registry, namespace).into_iter();
                tables.extend(entries.map(|entries| [vec![namespace_entry(namespace)], entries].concat()));
            }
        } else {
            tables = (kind.export)(registry, namespace);
        }
        if !tables.is_empty() {
            let tables = tables.into_iter().map(|entries| Value::Table(entries).into());
            document.push((kind.key.to_owned(), Value::List(tables.collect()).into()));
        }
    }
    document
}
