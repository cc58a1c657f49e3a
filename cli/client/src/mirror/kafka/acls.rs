//! `weft mirror acls`: prints a file of roles for `weft apply`.

use std::io::IsTerminal;

use weft_cli_base::failure::Failure;
use weft_cli_base::output::Output;
use weft_declarative::{Setting, Value, render_document, to_json};

use super::roles::{Translation, UserRole};

const HEADING: &str = "\
# Roles for Kafka's ACLs. Review them, and then run `weft apply -f FILE`.
# Adjust `granted_to` for clients that will have a certificate or a JWT. Kafka's super.users have no ACLs.
";

/// Prints the roles, with the omitted ACLs as comments. Those also go to stderr, unless the user sees the comments.
pub(super) fn write(translation: &Translation, namespace: &str, output: &mut Output) -> Result<(), Failure> {
    let mut text = HEADING.to_owned();
    for omitted in &translation.omitted {
        text.extend(["# Omitted: ", omitted, "\n"]);
        if output.json || !std::io::stdout().is_terminal() {
            eprintln!("weft: omitted: {omitted}");
        }
    }

    let entries = translation.roles.iter().map(|role| entry(role, namespace)).collect();
    let document = vec![("roles".to_owned(), Value::List(entries).into())];
    if output.json {
        return output.document(to_json(&Value::Table(document)));
    }
    text.extend(["\n", render_document(&document).trim_start()]);
    output.payload(text.as_bytes())
}

fn entry(role: &UserRole, namespace: &str) -> Setting {
    let mut fields = vec![
        ("name", Value::Text(role.name.clone())),
        ("allows", list(&[role.permission])),
        ("namespaces", list(&[namespace])),
        ("topics", list(&role.topics)),
    ];
    if !role.groups.is_empty() {
        fields.push(("groups", list(&role.groups)));
    }
    fields.push(("granted_to", list(&[&role.user])));
    Value::Table(fields.into_iter().map(|(key, value)| (key.to_owned(), value.into())).collect()).into()
}

fn list(texts: &[impl AsRef<str>]) -> Value {
    Value::List(texts.iter().map(|text| Value::Text(text.as_ref().to_owned()).into()).collect())
}
