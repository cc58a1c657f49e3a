//! `weft token`, `weft role`, `weft grant`, and the flags by which every command says who asks.

use std::io;
use std::path::{Path, PathBuf, absolute};
use std::time::Duration;

use clap::{Args, Subcommand, ValueEnum};
use serde::{Deserialize, Serialize};
use weft_sdk::Error;

/// Who asks, where nodes enforce access.
#[derive(Clone, Debug, Default, Args, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct TokenFlags {
    /// The token that says who asks, as `weft token create` has printed it. Others on this machine can read arguments: a file or the
    /// variable is better.
    #[arg(
        id = "node_token",
        long = "token",
        global = true,
        value_name = "TOKEN",
        env = "WEFT_TOKEN",
        hide_env_values = true
    )]
    #[serde(skip_serializing_if = "Option::is_none")]
    token: Option<String>,
    /// A file with the token.
    #[arg(id = "node_token_file", long = "token-file", global = true, value_name = "FILE", env = "WEFT_TOKEN_FILE")]
    #[serde(rename = "token_file", skip_serializing_if = "Option::is_none")]
    file: Option<PathBuf>,
}

impl TokenFlags {
    /// As if this token had been given.
    pub(crate) fn of(token: &weft_sdk::Token) -> TokenFlags {
        TokenFlags { token: Some(token.text().to_owned()), file: None }
    }

    /// These, or those of `other` if these say nothing.
    pub(crate) fn or(self, other: TokenFlags) -> TokenFlags {
        if self.is_given() { self } else { other }
    }

    /// Has the file count, and not the token itself.
    pub(crate) fn read_file(&mut self) {
        self.token = None;
    }

    /// With a file that is found from every folder.
    pub(crate) fn absolute(self) -> io::Result<TokenFlags> {
        Ok(TokenFlags { file: self.file.map(absolute).transpose()?, ..self })
    }

    /// Whether they name a token.
    pub(crate) fn is_given(&self) -> bool {
        self.token.is_some() || self.file.is_some()
    }

    /// The file that it is read from; `None`: there is none, or the token itself is known.
    pub(crate) fn file(&self) -> Option<&Path> {
        self.file.as_deref().filter(|_| self.token.is_none())
    }

    /// The text of the token.
    ///
    /// # Errors
    /// As of `token`.
    pub(crate) fn text(&self) -> Result<Option<String>, Error> {
        Ok(self.token()?.map(|token| token.text().to_owned()))
    }

    /// What they say: the token itself wins.
    ///
    /// # Errors
    /// It is none, or the file cannot be read.
    pub(crate) fn token(&self) -> Result<Option<weft_sdk::Token>, Error> {
        match (&self.token, &self.file) {
            (Some(token), _) => weft_sdk::Token::new(token).map(Some),
            (None, Some(file)) => weft_sdk::Token::read(file).map(Some),
            (None, None) => Ok(None),
        }
    }
}

#[derive(Debug, Subcommand)]
pub(crate) enum Token {
    /// Make a token for somebody, and print it. It is shown this once.
    #[command(after_help = "Examples:
  weft token create alice --role admin
  weft token create cart-service --group services > /etc/shop/weft.token
  weft token create ci --role deployer --expires 30d")]
    Create {
        /// Whose it is: a person or a program.
        name: String,
        /// A group that its holder is in. Repeat it for several.
        #[arg(long = "group", value_name = "NAME")]
        groups: Vec<String>,
        /// A role that its holder is given as well. Repeat it for several.
        #[arg(long = "role", value_name = "ROLE")]
        roles: Vec<String>,
        /// Refuse it after so long, also what was opened with it. Without this it is good until it is revoked.
        #[arg(long, value_name = "TIME", value_parser = parse_ttl)]
        expires: Option<Duration>,
    },
    /// List the tokens: whose they are, when they end, and by what they are revoked.
    List,
    /// Revoke a token. What was opened with it ends within a second.
    Revoke {
        /// Its id, which stands in the list and, behind weft_, in the token. Or the whole token.
        id: String,
        /// Also if no administrator has a token then: those that are left have certificates.
        #[arg(long)]
        last: bool,
    },
    /// Print a new token for access.admin_token_file. No node is asked.
    #[command(after_help = "Example:\n  (umask 077; weft token generate > /etc/weft/admin.token)")]
    Generate,
}

/// For how long a token is good.
fn parse_ttl(text: &str) -> Result<Duration, String> {
    let ttl = humantime::parse_duration(text).ok().filter(|ttl| !ttl.is_zero());
    ttl.ok_or_else(|| {
        "write a number and a unit, for example 30d or 12h; leave it out for a token without an end".to_owned()
    })
}

#[derive(Debug, Subcommand)]
pub(crate) enum Role {
    /// Make a role, or replace what it allows. In patterns * stands for any text.
    #[command(after_help = "Examples:
  weft role set order-writer --allow publish --topic 'orders*'
  weft role set shop --allow publish,subscribe,call,register --in 'shop-*'
  weft role set operator --allow admin --in '*'")]
    Set {
        /// Its name.
        name: String,
        /// What it allows.
        #[arg(long, value_enum, value_delimiter = ',', required = true)]
        allow: Vec<Permission>,
        /// In which namespaces; if none is given, in that of --namespace.
        #[arg(long = "in", value_name = "PATTERN")]
        namespaces: Vec<String>,
        /// With which topics. Without topics and services it is for all of them.
        #[arg(long = "topic", value_name = "PATTERN")]
        topics: Vec<String>,
        /// With which services, as they are registered.
        #[arg(long = "service", value_name = "PATTERN")]
        services: Vec<String>,
    },
    /// List the roles, and what they allow.
    List,
    /// Delete a role, and take it from all who have it.
    Delete {
        /// Its name.
        name: String,
    },
}

/// What a role may allow.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Permission {
    /// Publish to topics.
    Publish,
    /// Observe topics and consume from groups.
    Subscribe,
    /// Call services.
    Call,
    /// Register instances of services.
    Register,
    /// Create, change and delete topics; for all namespaces, topics and services: everything.
    Admin,
}

#[derive(Debug, Subcommand)]
pub(crate) enum Grant {
    /// Give a role to somebody.
    #[command(after_help = "Examples:
  weft grant add order-writer alice
  weft grant add shop group:services
  weft grant add visitor anonymous")]
    Add {
        /// The role.
        role: String,
        /// Who gets it: the name in a token or a certificate, group:NAME, or anonymous, which is everybody.
        to: String,
    },
    /// Take a role from somebody. What it alone has allowed ends within a second.
    Remove {
        /// The role.
        role: String,
        /// Who has it.
        from: String,
    },
    /// List who has which roles.
    List,
}
