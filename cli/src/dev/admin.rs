//! The administrator of `weft dev --access`: one token, which all nodes know from a file.

use std::path::{Path, PathBuf};

use weft_host::{Host, Open};
use weft_sdk::Token;

use crate::failure::Failure;
use weft_node::config::{AccessMode, Config};
use weft_node::new_token;

/// As the docs name it.
const AUDIT_TOPIC: &str = "weft.audit";

/// The token, and where it is.
pub(super) struct Admin {
    pub(super) file: PathBuf,
    pub(super) token: Token,
}

impl Admin {
    /// Makes the file in `dir` if it is missing.
    pub(super) fn prepare(dir: &Path, host: &dyn Host) -> Result<Admin, Failure> {
        let file = dir.join("admin.token");
        let disk = host.disk();
        if !disk.exists(&file) {
            let written = disk.open(&file, Open::Create)?;
            written.write_at(new_token(host).as_bytes(), 0)?;
            written.sync_data()?;
        }
        Ok(Admin { token: Token::read(&file)?, file })
    }

    /// Has a node enforce access, know the administrator, and keep an audit.
    pub(super) fn guard(&self, config: &mut Config) {
        config.access.mode = AccessMode::Enforce;
        config.access.admin_token_file.clone_from(&self.file);
        config.access.audit_topic = AUDIT_TOPIC.into();
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use weft_host::disk::OsDisk;
    use weft_host::production::Production;

    use super::*;
    use weft_node::read_admin_token;

    #[test]
    fn nodes_know_the_token_that_is_printed_and_keep_it() {
        let folder = tempfile::tempdir().expect("a folder");
        let host = Production::new(Arc::new(OsDisk));
        let mut config = Config::default();
        let admin = Admin::prepare(folder.path(), &host).expect("it is made");
        admin.guard(&mut config);
        let known =
            read_admin_token(&OsDisk, &config.access.admin_token_file).expect("it is one").expect("it is named");
        assert!(admin.token.text().starts_with(&format!("weft_{}_", known.id)));
        let again = Admin::prepare(folder.path(), &host).expect("it is there");
        assert_eq!(again.token.text(), admin.token.text());
    }
}
