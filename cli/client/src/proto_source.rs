//! Compiles .proto source files.

use std::path::{Path, PathBuf};

use prost_reflect::prost_types::FileDescriptorSet;
use protox::file::{ChainFileResolver, File, FileResolver, GoogleFileResolver, IncludeFileResolver};

/// Compiles `file` with its imports, which are resolved in `include_dirs`, then in the file's own directory.
pub(crate) fn compile(file: &Path, include_dirs: &[PathBuf]) -> Result<FileDescriptorSet, protox::Error> {
    let beside = file.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."));
    let mut resolver = ChainFileResolver::new();
    for directory in include_dirs.iter().map(PathBuf::as_path).chain([beside]) {
        resolver.add(SourceDirectory(directory.to_owned()));
    }
    resolver.add(GoogleFileResolver::new());

    let mut compiler = protox::Compiler::with_file_resolver(resolver);
    compiler.include_imports(true).include_source_info(false);
    Ok(compiler.open_file(file)?.file_descriptor_set())
}

/// Resolves .proto files in a directory. Unlike protox, it accepts UTF-8 and UTF-16 with a byte order mark.
struct SourceDirectory(PathBuf);

impl FileResolver for SourceDirectory {
    fn resolve_path(&self, path: &Path) -> Option<String> {
        IncludeFileResolver::new(self.0.clone()).resolve_path(path)
    }

    fn open_file(&self, name: &str) -> Result<File, protox::Error> {
        let path = self.0.join(name);
        match std::fs::read(&path) {
            Ok(bytes) => File::from_source(name, &weft_common::text::decode(&bytes).map_err(protox::Error::new)?),
            // The next resolver is tried only after protox's own error for a missing file.
            Err(_) => File::open(name, &path),
        }
    }
}
