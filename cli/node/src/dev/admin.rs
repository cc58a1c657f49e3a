//! The admin token of `weft dev --access`, which all nodes read from one file.

use std::path::{Path, PathBuf};

use weft_auth::new_token;
use weft_cli_base::failure::Failure;
use weft_host::{Host, OpenMode};
use weft_node::config::{AccessMode, Config};
use weft_sdk::Token;

/// The audit topic's name, as the manual uses it.
const AUDIT_TOPIC: &str = "weft.audit";

/// The admin token and its file.
pub(super) struct Admin {
    pub(super) file: PathBuf,
    pub(super) token: Token,
}

impl Admin {
    /// Reads the token from its file in `dir`, and first generates the file if it does not exist.
    pub(super) fn prepare(dir: &Path, host: &dyn Host) -> Result<Admin, Failure> {
        let file = dir.join("admin.token");
        let disk = host.disk();
        if !disk.exists(&file) {
            let written = disk.open(&file, OpenMode::Create)?;
            written.write_at(new_token(host).as_bytes(), 0)?;
            written.sync_data()?;
        }
        Ok(Admin { token: Token::read(&file)?, file })
    }

    /// Enables access control, the admin token and the audit log in a node's configuration.
    pub(super) fn configure(&self, config: &mut Config) {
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
    fn admin_token_is_shared_with_nodes_and_reused() {
        let directory = tempfile::tempdir().expect("a temporary directory");
        let host = Production::new(Arc::new(OsDisk));
        let mut config = Config::default();
        let admin = Admin::prepare(directory.path(), &host).expect("it is made");
        admin.configure(&mut config);
        let known =
            read_admin_token(&OsDisk, &config.access.admin_token_file).expect("it is one").expect("it is named");
        assert!(admin.token.text().starts_with(&format!("weft_{}_", known.id)));
        let again = Admin::prepare(directory.path(), &host).expect("it is there");
        assert_eq!(again.token.text(), admin.token.text());
    }
}
