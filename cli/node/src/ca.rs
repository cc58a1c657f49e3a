//! `weft ca`.

mod rotate;

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use serde_json::json;
use weft_cli_base::args::Ca as Command;
use weft_cli_base::failure::Failure;
use weft_cli_base::output::Output;
use weft_host::Host;
use weft_host::disk::OsDisk;
use weft_host::production::Production;
use weft_tls::{Authority, KeyAlgorithm};

pub fn run(command: Command, output: &mut Output) -> Result<(), Failure> {
    let host = Production::new(Arc::new(OsDisk));
    match command {
        Command::Init { dir, cluster, for_clients } => {
            init(&host, &dir, &cluster, if for_clients { KeyAlgorithm::P256 } else { KeyAlgorithm::Ed25519 })?;
            let cert = dir.join("ca.pem");
            let key = dir.join("ca.key");
            let object = json!({"cert": cert, "key": key});
            let recipient = if for_clients { "client" } else { "node" };
            let sentence = format!(
                "wrote {} (copy it to every {recipient}) and {} (keep it secret)",
                cert.display(),
                key.display()
            );
            output.print_result(&object, sentence)
        }
        Command::Issue { name, dir, out, replace, ips, dns, days } => {
            let disk = host.disk();
            let authority = Authority::load(&*disk, &dir.join("ca.pem"), &dir.join("ca.key"))?;
            let out = out.unwrap_or(dir);
            let cert = out.join(format!("{name}.pem"));
            let key = out.join(format!("{name}.key"));
            let valid = Duration::from_secs(u64::from(days) * 86_400);
            let issued = authority.issue_for(&host, &name, &dns, &ips, valid)?;
            disk.create_dir_all(&out)?;
            match replace {
                true => issued.replace(&*disk, &cert, &key)?,
                false => issued.store(&*disk, &cert, &key)?,
            }
            let object = json!({"name": name, "cert": cert, "key": key});
            output.print_result(&object, format_args!("wrote {} and {}", cert.display(), key.display()))
        }
        Command::Ensure { names, dir, out } => {
            let issued = ensure(&host, &names, &dir, out.as_deref().unwrap_or(&dir))?;
            let sentence = match issued.is_empty() {
                true => "the CA and all certificates already exist".to_owned(),
                false => format!("issued certificates for {}", issued.join(", ")),
            };
            output.print_result(&json!({"made": issued}), sentence)
        }
        Command::Rotate(command) => rotate::run(&host, command, output),
    }
}

/// Creates a CA in `dir`, and the directory if it does not exist.
pub(crate) fn init(host: &dyn Host, dir: &Path, cluster: &str, keys: KeyAlgorithm) -> Result<Authority, Failure> {
    let disk = host.disk();
    disk.create_dir_all(dir)?;
    let authority = Authority::create_with(host, cluster, keys)?;
    authority.issued().store(&*disk, &dir.join("ca.pem"), &dir.join("ca.key"))?;
    Ok(authority)
}

/// Creates the CA and the node certificates that do not exist yet. Returns the names for which certificates were
/// issued.
fn ensure(host: &dyn Host, names: &[String], dir: &Path, out: &Path) -> Result<Vec<String>, Failure> {
    let disk = host.disk();
    let cert = dir.join("ca.pem");
    let key = dir.join("ca.key");
    let exported = out.join("ca.pem");
    let authority = match disk.exists(&cert) || disk.exists(&key) {
        true => Authority::load(&*disk, &cert, &key)?,
        false => init(host, dir, "weft", KeyAlgorithm::Ed25519)?,
    };
    disk.create_dir_all(out)?;
    if !disk.exists(&exported) {
        std::fs::copy(&cert, &exported)?;
    } else if std::fs::read(&cert)? != std::fs::read(&exported)? {
        let cert = cert.display();
        let exported = exported.display();
        return Err(Failure::invalid(format!(
            "{exported} is a different CA from {cert}; remove it or choose another --out"
        )));
    }
    let mut issued = Vec::new();
    for name in names {
        let cert = out.join(format!("{name}.pem"));
        let key = out.join(format!("{name}.key"));
        if !disk.exists(&cert) || !disk.exists(&key) {
            authority.issue(host, name, std::slice::from_ref(name), &[])?.store(&*disk, &cert, &key)?;
            issued.push(name.clone());
        }
    }
    Ok(issued)
}

#[cfg(test)]
mod tests {
    use weft_tls::TlsConfig;

    use super::*;

    #[test]
    fn ensure_creates_only_missing_files() {
        let directory = tempfile::tempdir().expect("a temporary directory");
        let host = Production::new(Arc::new(OsDisk));
        let names = ["n1".to_owned(), "n2".to_owned()];
        let dir = directory.path().join("ca");
        let out = directory.path().join("out");
        let ensure = |names: &[String], dir: &Path| super::ensure(&host, names, dir, &out);
        assert_eq!(ensure(&names[..1], &dir).expect("a CA"), ["n1"]);
        let first = std::fs::read(out.join("n1.pem")).expect("a certificate");
        assert_eq!(ensure(&names, &dir).expect("one more"), ["n2"]);
        assert_eq!(ensure(&names, &dir).expect("nothing more"), Vec::<String>::new());
        assert_eq!(std::fs::read(out.join("n1.pem")).expect("it is there"), first);
        let files = TlsConfig { ca: out.join("ca.pem"), cert: out.join("n2.pem"), key: out.join("n2.key") };
        weft_tls::load(&*host.disk(), &files).expect("they fit");
        let refused = ensure(&names, &directory.path().join("other")).expect_err("another CA");
        assert!(refused.message.contains("is a different CA"), "{}", refused.message);
    }
}
