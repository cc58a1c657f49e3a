//! Service settings from annotations.
//!
//! `weft.dev/KEY` has the syntax of `KEY` in the file of `weft apply`. Annotations control only the keys that they name. The
//! registry records those keys, so any leader can reset a setting whose annotation was removed.

use std::collections::{BTreeMap, BTreeSet};

use weft_cluster_registry::registry::State;
use weft_declarative::{
    Entries, ServiceSettings, Setting, SettingError, Value, keys_of, parse_annotation, read_section, rehearse,
    write_section,
};
use weft_proto::internal::v1::registry_command::Command;
use weft_proto::internal::v1::{ConfigureService, ServiceRecord};

use crate::objects::PREFIX;

/// The settings that annotations define for one service, by key. `None` is the setting's default.
#[derive(Clone, Debug, Default)]
pub(super) struct AnnotatedSettings(BTreeMap<String, Option<Setting>>);

/// Returns the names of the annotations that are settings, without the prefix.
pub(super) fn setting_names() -> Vec<String> {
    keys_of::<ServiceSettings>().into_iter().map(|key| key.replace('_', "-")).collect()
}

/// Returns whether an annotation's name, without the prefix, is that of a setting or of a field in one.
pub(super) fn is_setting(name: &str) -> bool {
    setting_names().contains(&name.split('.').next().unwrap_or_default().replace('_', "-"))
}

fn describe(error: &SettingError) -> String {
    format!("{PREFIX}{}: {}", error.field.replace('_', "-"), error.problem)
}

/// Inserts a value at a path of keys.
fn insert(entries: &mut Entries, path: &[String], setting: Setting) -> Result<(), SettingError> {
    let Some((key, rest)) = path.split_first() else { return Ok(()) };
    let index = entries.iter().position(|(name, _)| name == key);
    let inserted = match (index.map(|index| &mut entries[index].1.value), rest) {
        (Some(Value::Table(inner)), [_, ..]) => insert(inner, rest, setting),
        (Some(_), _) => Err(SettingError::new(&setting, "two annotations define it; keep one of them")),
        (None, []) => {
            entries.push((key.clone(), setting));
            Ok(())
        }
        (None, _) => {
            let mut inner = Entries::new();
            insert(&mut inner, rest, setting).map(|()| entries.push((key.clone(), Value::Table(inner).into())))
        }
    };
    inserted.map_err(|error| error.within(key))
}

impl AnnotatedSettings {
    /// Parses annotations, given without the prefix. `others` are the other services that the same annotations define.
    ///
    /// # Errors
    /// Names the invalid annotation and its valid values.
    pub(super) fn parse(annotations: &[(&str, &str)], others: &[&str]) -> Result<AnnotatedSettings, String> {
        let mut entries = Entries::new();
        for (name, text) in annotations {
            let path: Vec<String> = name.split('.').map(|key| key.replace('-', "_")).collect();
            let setting = parse_annotation(text).map_err(|error| format!("{PREFIX}{name}: {}", error.problem))?;
            insert(&mut entries, &path, setting).map_err(|error| describe(&error))?;
        }
        let mut values: BTreeMap<_, _> = entries.iter().map(|(key, _)| (key.clone(), None)).collect();
        let mut settings: ServiceSettings =
            read_section(&Value::Table(entries).into()).map_err(|error| describe(&error))?;
        if settings.attracts_traffic() || values.contains_key("public") || values.contains_key("aliases") {
            return Err(format!(
                "{PREFIX}public and {PREFIX}aliases require the permission admin, also inside {PREFIX}methods: use `weft service configure`"
            ));
        }
        settings.exclude(others);
        values.extend(write_section(&settings).into_iter().map(|(key, setting)| (key, Some(setting))));
        Ok(AnnotatedSettings(values))
    }

    /// Adds the settings of another Kubernetes Service for the same service.
    ///
    /// # Errors
    /// Both define a setting, with different values.
    pub(super) fn merge(&mut self, other: AnnotatedSettings) -> Result<(), String> {
        let text = |setting: &Option<Setting>| setting.as_ref().map(|setting| setting.value.to_string());
        for (key, setting) in other.0 {
            if self.0.get(&key).is_some_and(|known| text(known) != text(&setting)) {
                let name = key.replace('_', "-");
                return Err(format!("{PREFIX}{name} differs between the Services of this service; use one value"));
            }
            self.0.insert(key, setting);
        }
        Ok(())
    }

    /// Returns the keys that the annotations control.
    pub(super) fn keys(&self) -> Vec<String> {
        self.0.keys().cloned().collect()
    }

    /// Returns the command that applies the annotations to a service and resets the settings of removed ones, or `None` if the
    /// service already matches.
    ///
    /// # Errors
    /// The reason why the registry would reject the settings.
    pub(super) fn command(&self, registry: &State, record: &ServiceRecord) -> Result<Option<ConfigureService>, String> {
        let previous = record.declaration.iter().flat_map(|declaration| &declaration.settings);
        let controlled: BTreeSet<&String> = self.0.keys().chain(previous).collect();
        if controlled.is_empty() {
            return Ok(None);
        }

        let current = ServiceSettings::of(record);
        let mut entries = write_section(&current);
        entries.retain(|(key, _)| !controlled.contains(key));
        entries.extend(self.0.iter().filter_map(|(key, setting)| Some((key.clone(), setting.clone()?))));
        let wanted: ServiceSettings = read_section(&Value::Table(entries).into()).map_err(|error| describe(&error))?;
        // Pods come and go independently of annotations, so a subset may have none yet.
        let command = ConfigureService { create: record.retained, allow_empty_subsets: true, ..wanted.command(record) };

        let mut changed = registry.clone();
        rehearse(&mut changed, Command::ConfigureService(command.clone())).map_err(|error| error.message)?;
        let after =
            changed.service(&record.namespace, &record.name).map(|service| ServiceSettings::of(service.record()));
        Ok((after != Some(current)).then_some(command))
    }
}
