//! Tests that contexts are private to their user, and that flags override them.

use std::os::unix::fs::PermissionsExt;

use clap::{CommandFactory, FromArgMatches};

use super::*;
use crate::args::{Cli, TokenFlags};
use crate::server::Target;

const TOKEN: &str = "weft_00c0ffee_secret";

/// Parses global flags, ignoring environment variables.
fn flags(line: &str) -> TargetFlags {
    let command = Cli::command().mut_args(|arg| arg.env(None::<&'static str>));
    let matches = command.try_get_matches_from(format!("weft {line} version").split_whitespace());
    let cli = matches.and_then(|matches| Cli::from_arg_matches(&matches));
    cli.unwrap_or_else(|error| panic!("{line}: {error}")).target
}

fn contexts(directory: &Path) -> Contexts {
    Contexts::read(directory.join("weft/contexts.toml")).unwrap_or_else(|failure| panic!("{}", failure.message))
}

#[test]
fn saves_context_readable_only_by_owner() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let mut saved = contexts(directory.path());
    add(&mut saved, "prod", false, flags("--server n1:1,n2:1 --namespace shop")).expect("good flags");
    let again = add(&mut saved, "prod", false, flags("--server n3:1")).expect_err("it is there");
    assert!(again.message.contains("--replace"), "{}", again.message);
    saved.contexts.get_mut("prod").expect("it is there").token =
        TokenFlags::of(&weft_sdk::Token::new(TOKEN).expect("one"));
    saved.current = Some("prod".to_owned());
    saved.save().expect("a file");

    let read = contexts(directory.path());
    let prod = read.get("prod").expect("it is there");
    assert_eq!(prod.server, ["n1:1", "n2:1"]);
    assert_eq!(prod.namespace.as_deref(), Some("shop"));
    assert_eq!(prod.token.text().expect("a token").as_deref(), Some(TOKEN));
    assert!(!object("prod", prod, true).to_string().contains("secret"));
    let mode = |path: &str| std::fs::metadata(directory.path().join(path)).expect("it is there").permissions().mode();
    assert_eq!((mode("weft") & 0o777, mode("weft/contexts.toml") & 0o777), (0o700, 0o600));
}

#[test]
fn flags_override_context() {
    let mut saved = Contexts::default();
    let prod = "--server n1:1 --namespace shop --token weft_1_2 --tls-ca ca.pem --tls-cert a.pem --tls-key a.key";
    saved.contexts.insert("prod".to_owned(), flags(prod));
    let complete = |saved: &Contexts, line: &str, named| {
        let flags = complete_from(saved, flags(line), named).expect("it is there");
        Target::new(flags)
    };
    assert_eq!(complete(&saved, "", None).servers, ["127.0.0.1:7400"], "none is current");
    saved.current = Some("prod".to_owned());
    let plain = complete(&saved, "", None);
    assert_eq!((plain.servers[0].as_str(), plain.namespace.as_str()), ("n1:1", "shop"));
    let other = complete(&saved, "--server n2:1 --token-file f --namespace blue", Some("prod"));
    assert_eq!((other.servers[0].as_str(), other.namespace.as_str()), ("n2:1", "blue"));
    assert_eq!((other.token.file(), other.tls.ca()), (Some(Path::new("f")), Some(Path::new("ca.pem"))));
    // A certificate from the flags must not be paired with the context's key.
    assert!(complete(&saved, "--tls-cert b.pem", None).tls().is_err());
}

#[test]
fn explicit_server_does_not_get_current_contexts_token() {
    let flags = complete(flags("--server n9:1"), None).expect("no file is read");
    assert!(!flags.token.is_given() && flags.server == ["n9:1"]);
}

#[test]
fn unknown_context_error_lists_available_contexts() {
    let mut saved = Contexts::default();
    let missing = |saved: &Contexts| saved.get("prd").expect_err("there is none").message;
    assert!(missing(&saved).contains("weft context add"), "{}", missing(&saved));
    for name in ["prod", "test"] {
        saved.contexts.insert(name.to_owned(), TargetFlags::default());
    }
    assert!(missing(&saved).contains("prod, test"), "{}", missing(&saved));
}

#[test]
fn parse_error_names_file_without_quoting_it() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let file = directory.path().join("contexts.toml");
    std::fs::write(&file, format!("[contexts.prod]\ntoken = \"{TOKEN}\" server = 1\n")).expect("a file");
    let broken = Contexts::read(file).err().expect("invalid TOML").message;
    assert!(broken.contains("contexts.toml: ") && !broken.contains("secret"), "{broken}");
}
