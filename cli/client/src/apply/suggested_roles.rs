//! The file that `weft role suggest` prints.

use std::io::IsTerminal;

use weft_cli_base::failure::Failure;
use weft_cli_base::output::{Output, format_time};
use weft_declarative::{Entries, Value, render_document, to_json, write_section};
use weft_sdk::traffic::{SuggestedRole, SuggestedRoles};

use super::resource::ROLES;
use super::roles::RoleEntry;

const COMMENT_BYTES_MAX: usize = 110;

/// Prints the roles, with the notes as comments. The notes also go to stderr, unless the user sees the comments.
pub(crate) fn write(
    mut suggested: SuggestedRoles,
    allow_incomplete: bool,
    is_trial: bool,
    output: &mut Output,
) -> Result<(), Failure> {
    // `weft apply --prune` would lock out the clients that are missing.
    if !suggested.complete && !allow_incomplete {
        let reason = suggested.notes.first().map_or("", String::as_str);
        return Err(Failure::failed(format!("{reason} To print the roles anyway, pass --allow-incomplete")));
    }
    if is_trial {
        put_on_trial(&mut suggested.roles);
    }
    if output.json || !std::io::stdout().is_terminal() {
        for note in &suggested.notes {
            eprintln!("weft: {note}");
        }
    }
    if output.json {
        return output.document(to_json(&Value::Table(document(&suggested.roles))));
    }

    let mut text = comment(if is_trial {
        "Trial roles for the observed requests. Run `weft apply -f FILE`, without --prune, and watch `weft role trial`. \
         To enforce them, delete the lines `trial = true` and run `weft apply --prune -f FILE`."
    } else {
        "Roles for the observed requests. Review them, and then run `weft apply --prune -f FILE`."
    });
    if suggested.roles.iter().flat_map(|role| &role.granted_to).any(|to| to.starts_with("system:serviceaccount:")) {
        text.extend([
            "#\n",
            &comment("Also remove the Helm value agents.namespaces, or the next upgrade restores its roles."),
        ]);
    }
    for note in &suggested.notes {
        text.extend(["#\n", &comment(note)]);
    }
    for role in &suggested.roles {
        let reason = match role.last_used_ms {
            0 => "An existing role of cluster administrators, unchanged.".to_owned(),
            ms => format!("Last used at {}.", format_time(ms)),
        };
        text.extend(["\n", &comment(&reason), render_document(&document(std::slice::from_ref(role))).trim_start()]);
    }
    output.payload(text.as_bytes())
}

/// The names change, because a trial role that replaced a role in use would revoke its access.
fn put_on_trial(roles: &mut [SuggestedRole]) {
    let observed = roles.iter_mut().filter(|suggested| suggested.last_used_ms != 0);
    for role in observed.filter_map(|suggested| suggested.role.as_mut()) {
        role.name.push_str(".next");
        role.trial = true;
    }
}

fn document(roles: &[SuggestedRole]) -> Entries {
    let tables = roles.iter().cloned().map(|SuggestedRole { role, granted_to, .. }| {
        Value::Table(write_section(&RoleEntry { role: role.unwrap_or_default(), granted_to })).into()
    });
    vec![(ROLES.to_owned(), Value::List(tables.collect()).into())]
}

/// Wraps a text into comment lines.
fn comment(text: &str) -> String {
    let mut lines = String::from("#");
    let mut line_start = 0;
    for word in text.split_whitespace() {
        if lines.len() - line_start + word.len() > COMMENT_BYTES_MAX {
            line_start = lines.len();
            lines.push_str("\n#");
        }
        lines.extend([" ", word]);
    }
    lines + "\n"
}
