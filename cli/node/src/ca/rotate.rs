//! `weft ca rotate`: runs the steps of a CA rotation, and prints instructions for each.

use std::path::Path;
use std::time::Duration;

use serde_json::json;
use weft_cli_base::args::{CaDirectories, Rotate};
use weft_cli_base::failure::Failure;
use weft_cli_base::output::Output;
use weft_host::Host;
use weft_tls::Rollover;

/// The command that shows which CAs a node trusts.
const VERIFY_COMMAND: &str = "curl -s localhost:7403/metrics | grep '^weft_link_authority'";

/// The result of a step, and the operator's next actions.
struct Guide {
    /// The new CA's ID.
    authority: String,
    done: String,
    /// The files to copy, and their destination.
    copy: String,
    /// The metrics that each node shows once it uses the copied files.
    seen: String,
    next: Option<String>,
}

pub(super) fn run(host: &dyn Host, command: Rotate, output: &mut Output) -> Result<(), Failure> {
    let Guide { authority, done, copy, seen, next } = step(host, command)?;
    if output.json {
        return output.line(json!({"authority": authority, "done": done, "copy": copy, "seen": seen, "next": next}));
    }
    output.line(done)?;
    output.line(format_args!("copy:    {copy}"))?;
    output.line("         nodes reload it within a minute, or immediately on SIGHUP (systemctl reload weft)")?;
    output.line(format_args!("verify:  {VERIFY_COMMAND}"))?;
    output.line(format_args!("         {seen}"))?;
    output.line(format_args!("next:    {}", next.as_deref().unwrap_or("nothing; the rotation is complete")))
}

fn step(host: &dyn Host, command: Rotate) -> Result<Guide, Failure> {
    match command {
        Rotate::Begin { folders } => {
            let authority = Rollover::new(host, &folders.dir).begin()?;
            Ok(Guide {
                done: format!("the new CA {authority} is trusted alongside the old CA, which still signs certificates"),
                copy: export_trusted_cas(&folders)?,
                seen: format!("every node must show a line with {authority}"),
                next: Some(command_of("renew", &folders)),
                authority,
            })
        }
        Rotate::Renew { names, folders, days } => {
            let out = out(&folders);
            let valid = Duration::from_secs(u64::from(days) * 86_400);
            let (authority, issued) = Rollover::new(host, &folders.dir).renew(&names, out, valid)?;
            export_trusted_cas(&folders)?;
            Ok(Guide {
                done: match issued.is_empty() {
                    true => format!(
                        "no certificates were issued: {} has none from the old CA; pass the names of \
                         other nodes as arguments",
                        out.display()
                    ),
                    false => format!("issued certificates from the new CA {authority} for {}", issued.join(", ")),
                },
                copy: format!("{0}/NAME.pem and {0}/NAME.key to each node, as its tls.cert and tls.key", out.display()),
                seen: format!("on every node, the line with {authority} must end in 2"),
                next: Some(command_of("finish", &folders)),
                authority,
            })
        }
        Rotate::Finish { folders } => {
            let authority = Rollover::new(host, &folders.dir).finish(out(&folders))?;
            Ok(Guide {
                done: format!("only the new CA {authority} is trusted now"),
                copy: export_trusted_cas(&folders)?,
                seen: format!("every node must show only one line, with {authority}"),
                next: None,
                authority,
            })
        }
    }
}

/// Copies the trusted CA certificates to the output directory, and returns the instruction for distributing them.
fn export_trusted_cas(directories: &CaDirectories) -> Result<String, Failure> {
    let destination = out(directories).join("ca.pem");
    let trusted = std::fs::read(directories.dir.join("ca.pem"))?;
    // Source and destination may be the same file, which would be briefly empty if it were overwritten.
    if std::fs::read(&destination).ok().as_ref() != Some(&trusted) {
        std::fs::create_dir_all(out(directories))?;
        std::fs::write(&destination, &trusted)
            .map_err(|error| Failure::failed(format!("{}: {error}", destination.display())))?;
    }
    Ok(format!("{} to every node, as its tls.ca", destination.display()))
}

/// Returns the output directory for the files that nodes need.
fn out(directories: &CaDirectories) -> &Path {
    directories.out.as_deref().unwrap_or(&directories.dir)
}

/// Returns the command line of a step, with the same directories.
fn command_of(step: &str, directories: &CaDirectories) -> String {
    let out = directories.out.as_ref().map_or_else(String::new, |out| format!(" --out {}", out.display()));
    format!("weft ca rotate {step} --dir {}{out}", directories.dir.display())
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use weft_host::disk::OsDisk;
    use weft_host::production::Production;

    use super::*;
    use crate::ca::ensure;

    #[test]
    fn issues_node_certificates_during_rotation() {
        let directory = tempfile::tempdir().expect("a temporary directory");
        let dir = directory.path().join("ca");
        let out = directory.path().join("out");
        let host = Production::new(Arc::new(OsDisk));
        let add = |name: &str| ensure(&host, &[name.to_owned()], &dir, &out).expect("the same CA");
        let folders = CaDirectories { dir: dir.clone(), out: Some(out.clone()) };
        add("n1");
        let begun = step(&host, Rotate::Begin { folders: folders.clone() }).expect("a new CA");
        assert!(begun.next.expect("two more steps").starts_with("weft ca rotate renew --dir "));
        assert_eq!(add("n2"), ["n2"]);
        let renewed = step(&host, Rotate::Renew { names: Vec::new(), folders: folders.clone(), days: 30 });
        assert!(renewed.unwrap_or_else(|why| panic!("{}", why.message)).done.ends_with("for n1, n2"));
        assert_eq!(add("n3"), ["n3"]);
        let finished = step(&host, Rotate::Finish { folders }).unwrap_or_else(|why| panic!("{}", why.message));
        assert_eq!((finished.authority, finished.next), (begun.authority, None));
        assert_eq!(add("n3"), Vec::<String>::new());
    }

    #[test]
    fn renews_certificates_from_ca_directory_into_output_directory() {
        let directory = tempfile::tempdir().expect("a temporary directory");
        let dir = directory.path().join("ca");
        let out = directory.path().join("out");
        let host = Production::new(Arc::new(OsDisk));
        ensure(&host, &["n1".to_owned()], &dir, &dir).expect("a CA");
        let folders = CaDirectories { dir, out: Some(out.clone()) };
        step(&host, Rotate::Begin { folders: folders.clone() }).expect("a new CA");
        let renewed = step(&host, Rotate::Renew { names: Vec::new(), folders, days: 30 });
        assert!(renewed.unwrap_or_else(|why| panic!("{}", why.message)).done.ends_with("for n1"));
        assert!(host.disk().exists(&out.join("n1.key")));
    }
}
