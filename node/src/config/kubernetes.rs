//! The keys of `[kubernetes]` in weft.toml.

use serde::{Deserialize, Serialize};

use super::sections::list_or_commas;

/// The most namespaces that can be named: each is watched by itself.
const NAMESPACES_MAX: usize = 100;

/// What a node takes from the Kubernetes cluster that it is in.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct KubernetesConfig {
    /// Services that are annotated with `weft.dev/service` become services of Weft, and their endpoints its instances. The
    /// node that leads the registry sees to it: set it on all nodes.
    pub services: bool,
    /// Those of these namespaces of Kubernetes only; empty: of all. A list, or one string with commas.
    #[serde(deserialize_with = "list_or_commas")]
    pub namespaces: Vec<String>,
}

impl KubernetesConfig {
    /// Checks that this binary can do what is asked, and the names.
    ///
    /// # Errors
    /// One sentence that names the key and what would be right.
    pub fn check(&self) -> Result<(), String> {
        if self.services && !cfg!(feature = "kubernetes") {
            return Err(
                "kubernetes.services is true, but this binary was built without Kubernetes support; use a release binary, or build with --features kubernetes".into()
            );
        }
        if self.namespaces.len() > NAMESPACES_MAX {
            let count = self.namespaces.len();
            return Err(format!(
                "kubernetes.namespaces has {count} names; use at most {NAMESPACES_MAX}, or none for all"
            ));
        }
        let plain = |name: &String| {
            let letter = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'-';
            (1..=63).contains(&name.len()) && name.bytes().all(letter)
        };
        match self.namespaces.iter().find(|name| !plain(name)) {
            Some(name) => Err(format!(
                "kubernetes.namespaces: `{name}` is not a valid namespace; use 1 to 63 characters from a-z 0-9 -"
            )),
            None => Ok(()),
        }
    }
}
