//! The arguments of `weft token`, `weft role` and `weft grant`, and the global token flags.

use std::io;
use std::path::{Path, PathBuf, absolute};
use std::time::Duration;

use clap::{Args, Subcommand, ValueEnum};
use serde::{Deserialize, Serialize};
use weft_sdk::Error;

/// The token with which a command authenticates.
#[derive(Clone, Debug, Default, Args, Serialize, Deserialize)]
#[serde(default)]
pub struct TokenFlags {
    /// Authentication token. Other users of this machine can see command-line arguments, so prefer --token-file or the
    /// environment variable. Default: the context's token.
    #[arg(
        id = "node_token",
        long = "token",
        global = true,
        value_name = "TOKEN",
        env = "WEFT_TOKEN",
        hide_env_values = true
    )]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) token: Option<String>,
    /// File that contains the authentication token. --token takes precedence.
    #[arg(id = "node_token_file", long = "token-file", global = true, value_name = "FILE", env = "WEFT_TOKEN_FILE")]
    #[serde(rename = "token_file", skip_serializing_if = "Option::is_none")]
    pub(super) file: Option<PathBuf>,
}

impl TokenFlags {
    /// Returns the flags that specify `token` directly.
    pub fn of(token: &weft_sdk::Token) -> TokenFlags {
        TokenFlags { token: Some(token.text().to_owned()), file: None }
    }

    /// Returns these flags, or `other` if neither flag is set.
    pub fn or(self, other: TokenFlags) -> TokenFlags {
        if self.is_given() { self } else { other }
    }

    /// Drops the literal token, so that the token file applies.
    pub fn prefer_file(&mut self) {
        self.token = None;
    }

    /// Makes the file's path absolute, so that it works from any directory.
    pub fn absolute(self) -> io::Result<TokenFlags> {
        Ok(TokenFlags { file: self.file.map(absolute).transpose()?, ..self })
    }

    /// Whether either flag is set.
    pub fn is_given(&self) -> bool {
        self.token.is_some() || self.file.is_some()
    }

    /// Returns the token file, unless a literal token overrides it.
    pub fn file(&self) -> Option<&Path> {
        self.file.as_deref().filter(|_| self.token.is_none())
    }

    /// Returns the token's text.
    ///
    /// # Errors
    /// Fails as [`Self::token`] does.
    pub fn text(&self) -> Result<Option<String>, Error> {
        Ok(self.token()?.map(|token| token.text().to_owned()))
    }

    /// Returns the token. A literal token overrides the file.
    ///
    /// # Errors
    /// Fails if the token is malformed, or if the file cannot be read.
    pub fn token(&self) -> Result<Option<weft_sdk::Token>, Error> {
        match (&self.token, &self.file) {
            (Some(token), _) => weft_sdk::Token::new(token).map(Some),
            (None, Some(file)) => weft_sdk::Token::follow(file).map(Some),
            (None, None) => Ok(None),
        }
    }
}

#[derive(Debug, Subcommand)]
pub enum Token {
    /// Create a token and print it once.
    #[command(after_help = "Examples:
  weft token create alice --role admin
  weft token create cart-service --group services > /etc/shop/weft.token
  weft token create ci --role deployer --expires 30d")]
    Create {
        /// Name of the user or program that the token identifies (the principal).
        name: String,
        /// User group that the principal belongs to. Roles granted to group:NAME apply to it. Repeatable. Default:
        /// none.
        #[arg(long = "group", value_name = "NAME")]
        groups: Vec<String>,
        /// Role to grant to the principal. Repeatable. Default: none.
        #[arg(long = "role", value_name = "ROLE")]
        roles: Vec<String>,
        /// Lifetime of the token, such as 30d. Open subscriptions and calls are terminated when it expires. Default:
        /// valid until revoked.
        #[arg(long, value_name = "TIME", value_parser = parse_ttl)]
        expires: Option<Duration>,
    },
    /// List tokens with their IDs, principals and expiry times.
    List,
    /// Revoke a token.
    ///
    /// Subscriptions and calls that use the token are terminated within one second.
    Revoke {
        /// Token ID from `weft token list`, or the token itself.
        id: String,
        /// Allow revoking the last administrator token. Use this only if administrators can authenticate with
        /// certificates.
        #[arg(long)]
        last: bool,
    },
    /// Generate a token for `access.admin_token_file`, without contacting a node.
    #[command(after_help = "Example:\n  (umask 077; weft token generate > /etc/weft/admin.token)")]
    Generate,
}

/// Parses a token lifetime.
fn parse_ttl(text: &str) -> Result<Duration, String> {
    let ttl = humantime::parse_duration(text).ok().filter(|ttl| !ttl.is_zero());
    ttl.ok_or_else(|| {
        "expected a duration such as 30d or 12h; omit --expires for a token that never expires".to_owned()
    })
}

#[derive(Debug, Subcommand)]
pub enum Role {
    /// Create a role or replace its permissions.
    ///
    /// In patterns, * matches any text. Without --topic and --service, the role applies to all topics and services.
    #[command(after_help = "Examples:
  weft role set order-writer --allow publish --topic 'orders*'
  weft role set shop --allow publish,subscribe,call,register --in 'shop-*'
  weft role set cart-reader --allow call --service shop.Cart --method Get --method List
  weft role set billing --allow subscribe --topic orders --group 'billing*'
  weft role set dashboard --allow read --in '*'
  weft role set operator --allow admin --in '*'")]
    Set {
        /// Role name.
        name: String,
        /// Permissions, separated by commas.
        #[arg(long, value_enum, value_delimiter = ',', required = true)]
        allow: Vec<Permission>,
        /// Namespace pattern that the role applies to. Repeatable. Default: the value of --namespace.
        #[arg(long = "in", value_name = "PATTERN")]
        namespaces: Vec<String>,
        /// Topic pattern that the role applies to. Repeatable. Default: all topics, or none if --service is set.
        #[arg(long = "topic", value_name = "PATTERN")]
        topics: Vec<String>,
        /// Pattern of registered service names that the role applies to. Repeatable. Default: all services, or none if
        /// --topic is set.
        #[arg(long = "service", value_name = "PATTERN")]
        services: Vec<String>,
        /// Limits the call permission to a method (Get, shop.Cart/Get) or an HTTP path prefix (/cart, 'GET /cart').
        /// Repeatable. Default: all methods.
        #[arg(long = "method", value_name = "METHOD")]
        methods: Vec<String>,
        /// Pattern of the consumer groups that the subscribe permission covers, whoever has created them. Others cannot
        /// create those groups, unless the pattern is *. Repeatable. Default: the groups that the identity has created.
        #[arg(long = "group", value_name = "PATTERN")]
        groups: Vec<String>,
        /// Make it a trial role, which grants nothing. `weft role trial` lists the requests that it would deny.
        #[arg(long)]
        trial: bool,
    },
    /// Print least-privilege roles for the observed calls and topic use, as a file for `weft apply`.
    ///
    /// Nodes that enforce access control record the permissions that each identity uses, in all namespaces. The file
    /// begins with notes on what they could not observe. The command changes nothing.
    #[command(after_help = "Examples:
  weft role suggest > roles.toml
  weft role suggest --since 7d --all-methods > roles.toml")]
    Suggest {
        /// Ignore permissions that were last used longer ago than this, such as 7d. Default: include all that are
        /// recorded.
        #[arg(long, value_name = "DURATION", value_parser = humantime::parse_duration)]
        since: Option<Duration>,
        /// Permit all methods and paths of each called service, instead of only the observed ones.
        #[arg(long)]
        all_methods: bool,
        /// Print the roles even if a node did not respond or has dropped records. Default: fail.
        #[arg(long)]
        allow_incomplete: bool,
        /// Print trial roles, which you can apply beside the current roles without any effect on access.
        #[arg(long)]
        trial: bool,
    },
    /// List the requests that trial roles would deny.
    ///
    /// If an identity holds trial roles, nodes record each of its permitted requests that those roles alone would not
    /// allow. The list omits the requests that the current trial roles allow.
    #[command(after_help = "Examples:
  weft role set web-next --trial --allow call --service http:shop
  weft grant add web-next web
  weft role trial --since 1d")]
    Trial {
        /// Ignore requests that were last made longer ago than this, such as 1d. Default: include all that are recorded.
        #[arg(long, value_name = "DURATION", value_parser = humantime::parse_duration)]
        since: Option<Duration>,
    },
    /// List roles and their permissions.
    List,
    /// Delete a role and all its grants.
    Delete {
        /// Role name.
        name: String,
    },
}

/// A permission that a role can grant.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Permission {
    /// Publish to topics.
    Publish,
    /// Subscribe to topics, with or without a consumer group.
    Subscribe,
    /// Call services.
    Call,
    /// Register service instances, and configure services.
    Register,
    /// Create, configure and delete topics. If the role covers all namespaces, topics and services, it allows
    /// everything.
    Admin,
    /// Stream summaries of calls with `weft tap`.
    Tap,
    /// Register service instances, without changing routes or settings.
    Serve,
    /// Read events and keys without a consumer group, which changes nothing.
    Read,
}

/// Whether the cluster enforces access control.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum AccessMode {
    /// Every node that starts enforces access control.
    On,
    /// Each node that starts follows its own access.mode.
    Off,
}

#[derive(Debug, Subcommand)]
pub enum Grant {
    /// Grant a role to a principal or user group.
    #[command(after_help = "Examples:
  weft grant add order-writer alice
  weft grant add shop group:services
  weft grant add visitor anonymous")]
    Add {
        /// Role name.
        role: String,
        /// Grantee: the name in a token or client certificate, group:NAME, or `anonymous` for everyone.
        to: String,
    },
    /// Revoke a role from a principal or user group.
    ///
    /// Subscriptions and calls that depend on the role are terminated within one second.
    Remove {
        /// Role name.
        role: String,
        /// Grantee, as shown by `weft grant list`.
        from: String,
    },
    /// List all grants.
    List,
}
