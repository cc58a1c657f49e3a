//! Loads a node's configuration for `weft cluster upgrade check`.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use toml::de::DeTable;
use weft_cli_base::args::ConfigSource;
use weft_cli_base::failure::Failure;
use weft_cli_client::upgrade_check::{NodeConfig, NodeSettings};
use weft_host::Host;
use weft_host::disk::OsDisk;
use weft_host::production::Production;
use weft_node::config::{Sources, load_collecting_errors};

/// Returns the configuration with its errors, or `None` if no file is named.
///
/// # Errors
/// The file cannot be read.
pub fn load(source: &ConfigSource) -> Result<Option<NodeConfig>, Failure> {
    if source.config.is_none() && source.set.is_empty() {
        return Ok(None);
    }
    examine(&super::config::sources(source, Vec::new())?).map(Some)
}

fn examine(sources: &Sources) -> Result<NodeConfig, Failure> {
    let config = match load_collecting_errors(sources) {
        Ok(config) => config,
        Err(errors) => {
            return Ok(NodeConfig { errors: errors.iter().map(ToString::to_string).collect(), settings: None });
        }
    };
    let values = serde_json::to_value(&config)
        .map_err(|error| Failure::failed(format!("cannot read the configuration: {error}")))?;
    let lines = sources.file.as_ref().map(|(path, text)| lines_of_keys(path, text)).unwrap_or_default();
    let host: Arc<dyn Host> = Arc::new(Production::new(Arc::new(OsDisk)));
    Ok(NodeConfig { errors: weft_node::unusable_files(&config, &host), settings: Some(NodeSettings { values, lines }) })
}

/// Returns `FILE:LINE` for each key of a file that has loaded.
fn lines_of_keys(path: &Path, text: &str) -> BTreeMap<String, String> {
    let mut lines = BTreeMap::new();
    let Ok(root) = DeTable::parse(text) else { return lines };
    let mut tables = vec![(String::new(), root.get_ref())];
    while let Some((prefix, table)) = tables.pop() {
        for (name, value) in table {
            let key = format!("{prefix}{}", name.get_ref());
            if let Some(inner) = value.get_ref().as_table() {
                tables.push((format!("{key}."), inner));
            } else {
                let line = text[..name.span().start].matches('\n').count() + 1;
                lines.insert(key, format!("{}:{line}", path.display()));
            }
        }
    }
    lines
}

#[cfg(test)]
mod tests {
    use weft_cli_client::upgrade_check::CHANGED_DEFAULTS;

    use super::*;

    fn examine_file(text: &str) -> NodeConfig {
        let flags = vec![("--insecure".into(), "api.insecure".into(), "true".into())];
        examine(&Sources { file: Some(("weft.toml".into(), text.into())), flags, ..Sources::default() })
            .expect("it is read")
    }

    #[test]
    fn the_file_of_the_last_release_loads_and_its_outdated_defaults_are_listed() {
        let released = examine_file(include_str!("../../../checks/compat/interfaces/weft.toml"));
        assert_eq!(released.errors, Vec::<String>::new());
        let released = released.settings.expect("it loads");
        let current = examine_file("").settings.expect("it loads");
        for key in released.lines.keys() {
            let pointer = format!("/{}", key.replace('.', "/"));
            let value = released.values.pointer(&pointer).expect("the key exists");
            let is_listed = CHANGED_DEFAULTS.contains(&(key.as_str(), value.to_string().as_str()));
            assert!(
                is_listed || current.values.pointer(&pointer) == Some(value),
                "add {key} = {value} to CHANGED_DEFAULTS"
            );
        }
    }

    #[test]
    fn locates_keys_in_every_notation() {
        let lines = examine_file("node.zone = 'a'\n\n[access.jwt]\n# A comment.\nprefix = ''\n")
            .settings
            .expect("it loads")
            .lines;
        assert_eq!([&lines["node.zone"], &lines["access.jwt.prefix"]], ["weft.toml:1", "weft.toml:5"]);
    }

    #[test]
    fn reports_a_removed_key() {
        let config = examine_file("[node]\nstop_patience = '5s'\n");
        assert!(config.settings.is_none() && config.errors[0].contains("node.stop_patience"), "{:?}", config.errors);
    }
}
