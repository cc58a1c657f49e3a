//! `weft ca rotate`: takes people through the roll-over of an authority.

use std::path::Path;
use std::time::Duration;

use serde_json::json;
use weft_host::Host;
use weft_tls::Rollover;

use crate::args::{CaFolders, Rotate};
use crate::failure::Failure;
use crate::output::Output;

/// Where a node shows what it believes.
const LOOK: &str = "curl -s localhost:7403/metrics | grep '^weft_link_authority'";

/// What a step has done, and what people do now.
struct Guide {
    /// The new authority's id.
    authority: String,
    done: String,
    /// What is to be copied where.
    copy: String,
    /// What each node shows once it uses that.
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
    output.line(format_args!("verify:  {LOOK}"))?;
    output.line(format_args!("         {seen}"))?;
    output.line(format_args!("next:    {}", next.as_deref().unwrap_or("nothing; the rotation is complete")))
}

fn step(host: &dyn Host, command: Rotate) -> Result<Guide, Failure> {
    match command {
        Rotate::Begin { folders } => {
            let authority = Rollover::new(host, &folders.dir).begin()?;
            Ok(Guide {
                done: format!("the new CA {authority} is trusted alongside the old CA, which still signs certificates"),
                copy: authorities(&folders)?,
                seen: format!("every node must show a line with {authority}"),
                next: Some(command_of("renew", &folders)),
                authority,
            })
        }
        Rotate::Renew { names, folders, days } => {
            let out = out(&folders);
            let valid = Duration::from_secs(u64::from(days) * 86_400);
            let (authority, made) = Rollover::new(host, &folders.dir).renew(&names, out, valid)?;
            authorities(&folders)?;
            Ok(Guide {
                done: match made.is_empty() {
                    true => format!(
                        "no certificates were issued: {} has none from the old CA; pass the names of \
                         other nodes as arguments",
                        out.display()
                    ),
                    false => format!("issued certificates from the new CA {authority} for {}", made.join(", ")),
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
                copy: authorities(&folders)?,
                seen: format!("every node must show only one line, with {authority}"),
                next: None,
                authority,
            })
        }
    }
}

/// Puts the authorities where nodes' files are, and says where they go from there.
fn authorities(folders: &CaFolders) -> Result<String, Failure> {
    let given = out(folders).join("ca.pem");
    let believed = std::fs::read(folders.dir.join("ca.pem"))?;
    // Both may be one file, which would be empty for a moment if it were written over.
    if std::fs::read(&given).ok().as_ref() != Some(&believed) {
        std::fs::create_dir_all(out(folders))?;
        std::fs::write(&given, &believed).map_err(|error| Failure::failed(format!("{}: {error}", given.display())))?;
    }
    Ok(format!("{} to every node, as its tls.ca", given.display()))
}

/// The folder for what nodes need.
fn out(folders: &CaFolders) -> &Path {
    folders.out.as_deref().unwrap_or(&folders.dir)
}

/// The command of a step for the same folders.
fn command_of(step: &str, folders: &CaFolders) -> String {
    let out = folders.out.as_ref().map_or_else(String::new, |out| format!(" --out {}", out.display()));
    format!("weft ca rotate {step} --dir {}{out}", folders.dir.display())
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use weft_host::disk::OsDisk;
    use weft_host::production::Production;

    use super::*;
    use crate::ca::ensure;

    #[test]
    fn nodes_are_added_in_the_middle_of_it() {
        let folder = tempfile::tempdir().expect("a folder");
        let dir = folder.path().join("ca");
        let out = folder.path().join("out");
        let host = Production::new(Arc::new(OsDisk));
        let add = |name: &str| ensure(&host, &[name.to_owned()], &dir, &out).expect("the same authority");
        let folders = CaFolders { dir: dir.clone(), out: Some(out.clone()) };
        add("n1");
        let begun = step(&host, Rotate::Begin { folders: folders.clone() }).expect("a new authority");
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
    fn certificates_that_lie_beside_the_authority_are_renewed_into_another_folder() {
        let folder = tempfile::tempdir().expect("a folder");
        let dir = folder.path().join("ca");
        let out = folder.path().join("out");
        let host = Production::new(Arc::new(OsDisk));
        ensure(&host, &["n1".to_owned()], &dir, &dir).expect("an authority");
        let folders = CaFolders { dir, out: Some(out.clone()) };
        step(&host, Rotate::Begin { folders: folders.clone() }).expect("a new authority");
        let renewed = step(&host, Rotate::Renew { names: Vec::new(), folders, days: 30 });
        assert!(renewed.unwrap_or_else(|why| panic!("{}", why.message)).done.ends_with("for n1"));
        assert!(host.disk().exists(&out.join("n1.key")));
    }
}
