//! Loads a `.thrift` file with its includes, and resolves the names of services and types.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use weft_thrift_idl::{Document, Enum, Field, Function, Struct, Type};

/// Maximum length of a chain of typedefs or `extends` clauses. A longer chain is treated as a cycle.
const ALIASES_MAX: usize = 100;

/// A parsed `.thrift` file and everything it includes. The main file is source 0.
pub(super) struct Idl {
    sources: Vec<Source>,
}

struct Source {
    path: PathBuf,
    document: Document,
    /// The included sources by prefix, or the path of a missing file. As in Apache Thrift, that is an error only if it is used.
    includes: BTreeMap<String, Result<usize, PathBuf>>,
}

/// A type, with the index of the source file in which its name must be resolved.
#[derive(Clone, Copy)]
pub(super) struct ScopedType<'a> {
    source: usize,
    ty: &'a Type,
}

/// The fields of a struct, or the arguments or declared exceptions of a method.
#[derive(Clone, Copy)]
pub(super) struct Fields<'a> {
    pub(super) source: usize,
    /// The name of the struct or method.
    pub(super) name: &'a str,
    pub(super) all: &'a [Field],
    /// Whether `required` is enforced. It is not for arguments, which Thrift libraries may omit.
    pub(super) is_strict: bool,
    /// Whether the fields form a union, in which exactly one is set.
    pub(super) is_union: bool,
}

/// A method, with the index of the source file that defines it.
pub(super) struct Method<'a> {
    source: usize,
    pub(super) function: &'a Function,
}

/// A type with all typedefs resolved.
pub(super) enum ResolvedType<'a> {
    Void,
    Bool,
    I8,
    I16,
    I32,
    I64,
    Double,
    Text,
    Binary,
    Uuid,
    Enum(&'a Enum),
    Struct(Fields<'a>),
    List(ScopedType<'a>),
    Set(ScopedType<'a>),
    Map(ScopedType<'a>, ScopedType<'a>),
}

impl Idl {
    /// Reads a file and everything it includes.
    ///
    /// # Errors
    /// The message gives the file, the position and the problem.
    pub(super) fn read(file: &Path) -> Result<Idl, String> {
        let mut idl = Idl { sources: Vec::new() };
        idl.add(file)?;
        Ok(idl)
    }

    /// Loads a file and its includes unless it is already loaded, and returns its index in `sources`.
    fn add(&mut self, path: &Path) -> Result<usize, String> {
        let path = path.canonicalize().map_err(|error| format!("{}: {error}", path.display()))?;
        if let Some(known) = self.sources.iter().position(|source| source.path == path) {
            return Ok(known);
        }
        let bytes = std::fs::read(&path).map_err(|error| format!("{}: {error}", path.display()))?;
        let text = weft_common::text::decode(&bytes).map_err(|error| format!("{}: {error}", path.display()))?;
        let document = weft_thrift_idl::parse(&text);
        let document = document.map_err(|error| format!("{}:{error}", path.display()))?;
        let included = document.includes.clone();
        let index = self.sources.len();
        let directory = path.parent().unwrap_or(Path::new("")).to_owned();
        self.sources.push(Source { path, document, includes: BTreeMap::new() });
        for name in included {
            let file = directory.join(&name);
            let other = if file.exists() { Ok(self.add(&file)?) } else { Err(file) };
            let stem = Path::new(&name).file_stem().unwrap_or_default().to_string_lossy().into_owned();
            self.sources[index].includes.insert(stem, other);
        }
        Ok(index)
    }

    /// Finds a method in a service of the main file, or in a service that it extends. If the file defines only one
    /// service, that one is used whatever `service` is, because it may be registered under another name.
    ///
    /// # Errors
    /// If the service or method does not exist, the message lists those that do.
    pub(super) fn method(&self, service: &str, method: &str) -> Result<Method<'_>, String> {
        let mut source = 0;
        let mut name = service;
        let mut known = Vec::new();
        for _ in 0..ALIASES_MAX {
            let services = || self.sources[source].document.services.iter();
            let only = services().next().filter(|_| source == 0 && services().count() == 1);
            let Some(found) = services().find(|found| found.name == name).or(only) else {
                let all: Vec<&str> = services().map(|service| service.name.as_str()).collect();
                let path = self.sources[source].path.display();
                return Err(format!("{path} has no service {name:?}; it has {}", all.join(", ")));
            };
            if let Some(function) = found.functions.iter().find(|function| function.name == method) {
                return Ok(Method { source, function });
            }
            known.extend(found.functions.iter().map(|function| function.name.as_str()));
            let Some(extended) = &found.extends else { break };
            (source, name) = self.locate(source, extended)?;
        }
        Err(format!("service {service:?} has no method {method:?}; it has {}", known.join(", ")))
    }

    /// Finds a struct, union or exception in the main file.
    ///
    /// # Errors
    /// If it does not exist, the message lists those that do.
    pub(super) fn structure(&self, name: &str) -> Result<Fields<'_>, String> {
        let all = || self.sources[0].document.structs.iter().map(|found| structure(0, found));
        all().find(|found| found.name == name).ok_or_else(|| {
            let names: Vec<&str> = all().map(|found| found.name).collect();
            format!("{} has no struct {name:?}; it has {}", self.sources[0].path.display(), names.join(", "))
        })
    }

    /// Resolves a type by following typedefs.
    ///
    /// # Errors
    /// Fails if the type is undefined or the typedefs form a cycle.
    pub(super) fn resolve<'a>(&'a self, typed: ScopedType<'a>) -> Result<ResolvedType<'a>, String> {
        let ScopedType { mut source, mut ty } = typed;
        for _ in 0..ALIASES_MAX {
            let of = |ty: &'a Type| ScopedType { source, ty };
            let name = match ty {
                Type::Void => return Ok(ResolvedType::Void),
                Type::Bool => return Ok(ResolvedType::Bool),
                Type::I8 => return Ok(ResolvedType::I8),
                Type::I16 => return Ok(ResolvedType::I16),
                Type::I32 => return Ok(ResolvedType::I32),
                Type::I64 => return Ok(ResolvedType::I64),
                Type::Double => return Ok(ResolvedType::Double),
                Type::String => return Ok(ResolvedType::Text),
                Type::Binary => return Ok(ResolvedType::Binary),
                Type::List(element) => return Ok(ResolvedType::List(of(element))),
                Type::Set(element) => return Ok(ResolvedType::Set(of(element))),
                Type::Map(key, value) => return Ok(ResolvedType::Map(of(key), of(value))),
                // Files written for Thrift 0.17 or earlier may define a type with this name.
                Type::Uuid => "uuid",
                Type::Named(name) => name,
            };
            let (defining, name) = self.locate(source, name)?;
            let Source { path, document, .. } = &self.sources[defining];
            if let Some(found) = document.enums.iter().find(|found| found.name == name) {
                return Ok(ResolvedType::Enum(found));
            }
            if let Some(found) = document.structs.iter().find(|found| found.name == name) {
                return Ok(ResolvedType::Struct(structure(defining, found)));
            }
            match document.typedefs.iter().find(|alias| alias.name == name) {
                Some(alias) => {
                    source = defining;
                    ty = &alias.ty;
                }
                None if *ty == Type::Uuid => return Ok(ResolvedType::Uuid),
                None => return Err(format!("{} does not define {name}", path.display())),
            }
        }
        Err("a typedef refers to itself".to_owned())
    }

    /// Splits a name such as `shared.Item` into the index of the defining source and the unqualified name.
    fn locate<'a>(&self, source: usize, name: &'a str) -> Result<(usize, &'a str), String> {
        let Some((file, name)) = name.rsplit_once('.') else { return Ok((source, name)) };
        let Source { path, includes, .. } = &self.sources[source];
        let last_part = file.rsplit('.').next().unwrap_or(file);
        match includes.get(file).or_else(|| includes.get(last_part)) {
            Some(Ok(included)) => Ok((*included, name)),
            Some(Err(missing)) => {
                Err(format!("{} refers to {file}.{name}, but {} does not exist", path.display(), missing.display()))
            }
            None => Err(format!("{} refers to {file}.{name}, but does not include {file}.thrift", path.display())),
        }
    }
}

fn structure(source: usize, found: &Struct) -> Fields<'_> {
    Fields { source, name: &found.name, all: &found.fields, is_strict: true, is_union: found.is_union }
}

impl<'a> Fields<'a> {
    /// Returns the type of one of these fields.
    pub(super) fn field_type(&self, field: &'a Field) -> ScopedType<'a> {
        ScopedType { source: self.source, ty: &field.ty }
    }
}

impl<'a> Method<'a> {
    pub(super) fn arguments(&self) -> Fields<'a> {
        self.fields(&self.function.arguments)
    }

    pub(super) fn throws(&self) -> Fields<'a> {
        self.fields(&self.function.throws)
    }

    fn fields(&self, all: &'a [Field]) -> Fields<'a> {
        Fields { source: self.source, name: &self.function.name, all, is_strict: false, is_union: false }
    }

    pub(super) fn result(&self) -> ScopedType<'a> {
        ScopedType { source: self.source, ty: &self.function.result }
    }
}
