//! Parses the files of `weft apply` into definitions, and locates errors in them.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::path::PathBuf;
use std::rc::Rc;

use weft_cli_base::failure::Failure;
use weft_cluster_registry::registry::limits::NAMESPACE_DEFAULT;
use weft_cluster_registry::registry::names;
use weft_declarative::syntax::{Syntax, Text};
use weft_declarative::{Setting, SettingError, Value, flatten, nearest_key, parse_document, split_documents};

use super::input::InputFile;
use super::resource::{KINDS, Kind, ROLES, Resource, kind_keys};

/// The maximum number of problems that an error describes. Validation stops after one more.
pub(super) const PROBLEMS_SHOWN_MAX: usize = 5;

/// The definitions of all files.
#[derive(Default)]
pub(super) struct Manifest {
    pub(super) definitions: Vec<Definition>,
    /// The namespaces that the files name or define objects in.
    pub(super) namespaces: BTreeSet<String>,
    /// The keys of the kinds that the files list, even without entries.
    pub(super) kinds: BTreeSet<&'static str>,
    pub(super) warnings: Vec<String>,
}

/// The settings of the command line that decide an object's namespace.
#[derive(Clone, Copy)]
pub(super) struct NamespaceRules<'a> {
    /// Applies unless a file names another.
    pub(super) default: &'a str,
    /// Whether `default` comes from `--namespace`, which excludes all other namespaces.
    pub(super) is_explicit: bool,
    /// Whether a `namespace` line that may begin a concatenated file is always an error.
    pub(super) is_strict: bool,
}

/// One document of a file.
pub(super) struct Source {
    name: String,
    first_line: usize,
    text: String,
    /// The directory that paths in the file are relative to.
    pub(super) directory: PathBuf,
}

/// One object that a file defines.
pub(super) struct Definition {
    pub(super) kind: &'static Kind,
    /// Empty for a kind without namespaces.
    pub(super) namespace: String,
    /// The namespace of its document.
    pub(super) default_namespace: String,
    pub(super) resource: Box<dyn Resource>,
    pub(super) source: Rc<Source>,
    table: Setting,
}

/// The kind, namespace and name of an object.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct ObjectId {
    /// The key of its kind.
    pub(super) kind: &'static str,
    /// Empty for a kind without namespaces.
    pub(super) namespace: String,
    /// Empty for the quota of a namespace.
    pub(super) name: String,
}

impl ObjectId {
    pub(super) fn noun(&self) -> &'static str {
        self.kind.trim_end_matches('s')
    }
}

impl fmt::Display for ObjectId {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let noun = self.noun();
        match (self.name.as_str(), self.namespace.as_str()) {
            ("", namespace) => write!(formatter, "{noun} of {namespace}"),
            (name, "" | NAMESPACE_DEFAULT) => write!(formatter, "{noun} {name:.300}"),
            (name, namespace) => write!(formatter, "{noun} {name:.300} in {namespace}"),
        }
    }
}

impl Definition {
    pub(super) fn id(&self) -> ObjectId {
        ObjectId { kind: self.kind.key, namespace: self.namespace.clone(), name: self.resource.name() }
    }

    /// Returns the setting in which the entry names its own namespace.
    fn own_namespace(&self) -> Option<&Setting> {
        let Value::Table(entries) = &self.table.value else { return None };
        entries.iter().find(|(key, _)| key == "namespace").map(|(_, setting)| setting)
    }

    /// Describes a rejection of this object, at the line of the field that the message mentions first.
    pub(super) fn locate(&self, message: &str) -> String {
        let fields = match &self.table.value {
            Value::Table(entries) => flatten(entries),
            _ => Vec::new(),
        };
        // The API's names have units.
        let plain = message.replace("_ms", "");
        let words: Vec<&str> =
            plain.split(|character: char| !character.is_alphanumeric() && character != '_').collect();
        let mentioned = fields.iter().filter_map(|(path, setting)| {
            let position = |key: &str| words.iter().position(|word| *word == key.trim_matches('"'));
            let positions: Vec<usize> = path.split('.').filter_map(position).collect();
            let unmentioned = path.split('.').count() - positions.len();
            Some(((usize::MAX - positions.len(), *positions.iter().min()?, unmentioned), setting.offset))
        });
        let offset = mentioned.min().and_then(|(_, offset)| offset).or(self.table.offset);
        format!("{}: {}: {message}", self.source.position(offset), self.id())
    }
}

impl Manifest {
    /// Parses all documents of `files`.
    pub(super) fn parse(files: &[InputFile], rules: NamespaceRules<'_>) -> Result<Manifest, Failure> {
        let mut manifest = Manifest::default();
        for InputFile { name, directory, text } in files {
            for document in split_documents(text) {
                let source = Rc::new(Source {
                    name: name.clone(),
                    first_line: document.first_line,
                    text: document.text.to_owned(),
                    directory: directory.clone(),
                });
                let described = |errors: Vec<_>| failure(errors.iter().map(|error| source.describe(error)).collect());
                manifest.add_document(&source, rules).map_err(described)?;
            }
        }
        manifest.remove_duplicates()?;
        Ok(manifest)
    }

    /// Parses all entries of a document, and returns the first errors.
    fn add_document(&mut self, source: &Rc<Source>, rules: NamespaceRules<'_>) -> Result<(), Vec<SettingError>> {
        let document = parse_document(&source.text).map_err(|error| vec![error])?;
        let Value::Table(mut sections) = document.value else { return Ok(()) };
        let mut named = None;
        if let Some(index) = sections.iter().position(|(key, _)| key == "namespace") {
            let (key, setting) = sections.remove(index);
            let namespace = Text.read(&setting).and_then(|name| checked(name, &setting, rules));
            named = Some(namespace.map_err(|error| vec![error.within(&key)])?);
        }
        self.namespaces.extend(named.clone());
        let namespace = named.as_deref().unwrap_or(names::namespace_or_default(rules.default));

        let mut definitions = Vec::new();
        let mut errors = Vec::new();
        for (key, section) in sections {
            if errors.len() > PROBLEMS_SHOWN_MAX {
                break;
            }
            let Some(kind) = KINDS.iter().find(|kind| kind.key == key) else {
                errors.push(unknown_section(&key, &section));
                continue;
            };
            let Value::List(tables) = section.value else {
                let problem = format!("start each {} with [[{key}]]", key.trim_end_matches('s'));
                errors.push(SettingError::new(&section, problem).within(&key));
                continue;
            };
            self.kinds.insert(kind.key);
            for table in tables {
                if errors.len() > PROBLEMS_SHOWN_MAX {
                    break;
                }
                match definition(kind, table, source, namespace, rules) {
                    Ok(definition) => definitions.push(definition),
                    Err(error) => errors.push(error.within(&key)),
                }
            }
        }
        match stray_namespace(&definitions, namespace) {
            Some(stray) if named.is_some() || rules.is_strict || source.follows_gap(stray.offset) => errors.push(stray),
            stray => self.warnings.extend(stray.map(|stray| source.describe(&stray))),
        }
        errors.sort_by_key(|error| error.offset);

        let namespaced = definitions.iter().filter(|definition| definition.kind.has_namespace());
        self.namespaces.extend(namespaced.map(|definition| definition.namespace.clone()));
        self.definitions.extend(definitions);
        if errors.is_empty() { Ok(()) } else { Err(errors) }
    }

    /// Rejects objects that are defined twice. Equal roles are merged, because the export of every namespace has them all.
    fn remove_duplicates(&mut self) -> Result<(), Failure> {
        let mut indexes = BTreeMap::<ObjectId, usize>::new();
        for definition in std::mem::take(&mut self.definitions) {
            let index = *indexes.entry(definition.id()).or_insert(self.definitions.len());
            match self.definitions.get(index) {
                None => self.definitions.push(definition),
                Some(first)
                    if first.kind.key == ROLES
                        && first.table.value.to_string() == definition.table.value.to_string() => {}
                Some(first) => {
                    return Err(Failure::invalid(format!(
                        "{}: {}: it is also defined at {}; keep one definition",
                        definition.source.position(definition.table.offset),
                        definition.id(),
                        first.source.position(first.table.offset)
                    )));
                }
            }
        }
        Ok(())
    }
}

/// Returns the failure that reports the first of `problems`.
pub(super) fn failure(mut problems: Vec<String>) -> Failure {
    if problems.len() > PROBLEMS_SHOWN_MAX {
        problems.truncate(PROBLEMS_SHOWN_MAX);
        problems.push("and more".to_owned());
    }
    Failure::invalid(problems.join(" | "))
}

impl Source {
    fn position(&self, offset: Option<usize>) -> String {
        if offset.is_none() && self.first_line == 1 {
            return self.name.clone();
        }
        let lines = self.text.bytes().take(offset.unwrap_or(0)).filter(|byte| *byte == b'\n').count();
        format!("{}:{}", self.name, self.first_line + lines)
    }

    fn describe(&self, error: &SettingError) -> String {
        format!("{}: {error}", self.position(error.offset))
    }

    /// Returns whether the line before the one at `offset` is blank or a comment.
    fn follows_gap(&self, offset: Option<usize>) -> bool {
        let before = self.text.get(..offset.unwrap_or(0)).unwrap_or_default();
        before.rsplit('\n').nth(1).map(str::trim).is_some_and(|line| line.is_empty() || line.starts_with('#'))
    }
}

/// Finds a `namespace` line that may be the first line of a concatenated file. TOML assigns such a line to the preceding entry,
/// and leaves the following ones in `default_namespace`.
fn stray_namespace(definitions: &[Definition], default_namespace: &str) -> Option<SettingError> {
    let mut ordered: Vec<&Definition> = definitions.iter().filter(|it| it.kind.has_namespace()).collect();
    ordered.sort_by_key(|definition| definition.table.offset);
    ordered.windows(2).find_map(|pair| {
        let Value::Table(entries) = &pair[0].table.value else { return None };
        let (key, setting) = entries.last()?;
        let text = &pair[0].source.text;
        let starts_line = text.get(..setting.offset?)?.trim_end_matches([' ', '\t']).ends_with('\n');
        let is_stray = key == "namespace"
            && starts_line
            && entries.len() > 1
            && pair[0].namespace != default_namespace
            && pair[1].own_namespace().is_none();
        is_stray.then(|| {
            let problem = format!(
                "this line applies only to the preceding {}, and not to {}. If it begins another file, put a line `---` \
                 before it; otherwise move it to the top of its entry",
                pair[0].id(),
                pair[1].id()
            );
            SettingError::new(setting, problem).within(key)
        })
    })
}

fn definition(
    kind: &'static Kind,
    table: Setting,
    source: &Rc<Source>,
    default_namespace: &str,
    rules: NamespaceRules<'_>,
) -> Result<Definition, SettingError> {
    let (namespace, resource) = (kind.read)(&table)?;
    let mut definition = Definition {
        kind,
        namespace,
        default_namespace: default_namespace.to_owned(),
        resource,
        source: source.clone(),
        table,
    };
    if kind.has_namespace() {
        let name = if definition.namespace.is_empty() { default_namespace } else { &definition.namespace };
        let setting = definition.own_namespace().unwrap_or(&definition.table);
        definition.namespace = checked(name.to_owned(), setting, rules).map_err(|error| error.within("namespace"))?;
    }
    Ok(definition)
}

fn checked(namespace: String, setting: &Setting, rules: NamespaceRules<'_>) -> Result<String, SettingError> {
    names::check("namespace", &namespace).map_err(|problem| SettingError::new(setting, problem))?;
    let flag = names::namespace_or_default(rules.default);
    if rules.is_explicit && namespace != flag {
        let problem = format!("{namespace} conflicts with --namespace {flag}; remove one of them");
        return Err(SettingError::new(setting, problem));
    }
    Ok(namespace)
}

fn unknown_section(key: &str, section: &Setting) -> SettingError {
    let mut known = kind_keys();
    known.push("namespace");
    let problem = match nearest_key(key, &known) {
        Some(nearest) => format!("unknown key; did you mean `{nearest}`?"),
        None => format!("unknown key; expected one of {}", known.join(", ")),
    };
    SettingError::new(section, problem).within(key)
}
