//! Rotation of the cluster CA while nodes run. Both CAs are trusted during the rotation.
//!
//! `ca.pem` in the CA's directory lists all trusted CAs. The first one signs, and its key is `ca.key`. The new CA is
//! stored in `next.pem` and `next.key` until it starts signing. Every step is idempotent, and can be repeated after an
//! interruption.

use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use rustls::pki_types::CertificateDer;
use weft_host::{Disk, Host, OpenMode};
use x509_parser::extensions::GeneralName;

use crate::credentials::{HINT, authority_id, certificates, expiry_of, file_error, read_pem, unix_time};
use crate::rustls_config::provider;
use crate::{Authority, PkiError, roots_in, verify};

/// The end marker of a PEM certificate.
const END: &str = "-----END CERTIFICATE-----";

/// The rotation of the CA in one directory.
pub struct Rollover<'a> {
    host: &'a dyn Host,
    dir: &'a Path,
}

impl<'a> Rollover<'a> {
    /// Creates the rotation for the CA in `dir`.
    pub fn new(host: &'a dyn Host, dir: &'a Path) -> Rollover<'a> {
        Rollover { host, dir }
    }

    /// Step 1: creates a new CA and adds it to the trusted ones. The old CA still signs. Returns the new CA's ID.
    ///
    /// # Errors
    /// Fails if the new CA is already signing, or if a file cannot be read or written.
    pub fn begin(&self) -> Result<String, PkiError> {
        let disk = self.host.disk();
        let trusted = self.trusted_cas()?;
        let cert = self.at("next.pem");
        let key = self.at("next.key");
        if !disk.exists(&cert) {
            if trusted.len() > 1 {
                let why = "contains two CAs, and the new one is already signing: continue with `weft ca rotate renew`";
                return Err(file_error(&self.at("ca.pem"), why.into()));
            }
            let old = Authority::load(&*disk, &self.at("ca.pem"), &self.at("ca.key"))?;
            old.successor(self.host)?.issued().replace(&*disk, &cert, &key)?;
        }
        let next = blocks(&read_pem(&*disk, &cert, HINT)?).concat();
        if !trusted.contains(&next) {
            self.write_trusted_cas(&[trusted, vec![next.clone()]].concat())?;
        }
        id_of(&next)
    }

    /// Step 2: makes the new CA the signer, and reissues certificates into `out` with the same names and addresses,
    /// expiring after `valid`.
    ///
    /// `names` selects the certificates, which need not exist yet. If it is empty, all those in `out` or in the CA's
    /// directory are selected. A certificate that is already from the new CA is kept. Returns the new CA's ID and the
    /// names that were issued.
    ///
    /// # Errors
    /// Fails if no rotation is in progress, a name is invalid, or a file cannot be read or written.
    pub fn renew(&self, names: &[String], out: &Path, valid: Duration) -> Result<(String, Vec<String>), PkiError> {
        self.switch()?;
        let disk = self.host.disk();
        let authority = Authority::load(&*disk, &self.at("ca.pem"), &self.at("ca.key"))?;
        disk.create_dir_all(out).map_err(|error| file_error(out, format!("cannot be created: {error}")))?;
        let mut names = names.to_vec();
        if names.is_empty() {
            names = [self.issued_names(out)?, self.issued_names(self.dir)?].concat();
            names.sort();
            names.dedup();
        }
        let signer = self.signing_ca()?;
        let mut issued = Vec::new();
        for name in names {
            let cert = out.join(format!("{name}.pem"));
            let key = out.join(format!("{name}.key"));
            let old = if disk.exists(&cert) { Some(chain(&*disk, &cert)?) } else { None };
            let is_current =
                |old: &[CertificateDer<'_>]| self.is_issued_by(&signer, old) && expiry_of(&old[0]) > self.host.wall();
            if old.as_deref().is_some_and(is_current) && disk.exists(&key) {
                continue;
            }
            let old = old.or_else(|| chain(&*disk, &self.at(&format!("{name}.pem"))).ok());
            let (dns, ips) = old.map_or_else(Default::default, |old| alternative_names(&old[0], &name));
            authority.issue_for(self.host, &name, &dns, &ips, valid)?.replace(&*disk, &cert, &key)?;
            issued.push(name);
        }
        Ok((id_of(&signer)?, issued))
    }

    /// Step 3: removes the old CA from the trusted ones, and returns the new CA's ID. `out` holds the reissued
    /// certificates.
    ///
    /// # Errors
    /// Fails if a certificate in `out` is still from the old CA, the new CA is not signing yet, or a file cannot be
    /// read or written.
    pub fn finish(&self, out: &Path) -> Result<String, PkiError> {
        let disk = self.host.disk();
        if disk.exists(&self.at("next.pem")) {
            let message = "the nodes have no certificates from the new CA yet: issue them with `weft ca rotate renew`";
            return Err(PkiError::Invalid(message.into()));
        }
        let signer = self.signing_ca()?;
        let mut old = Vec::new();
        for name in self.issued_names(out)? {
            if !self.is_issued_by(&signer, &chain(&*disk, &out.join(format!("{name}.pem")))?) {
                old.push(name);
            }
        }
        if !old.is_empty() {
            let old = old.join(", ");
            let why =
                format!("certificates still signed by the old CA: {old}; reissue them with `weft ca rotate renew`");
            return Err(PkiError::Invalid(why));
        }
        if self.trusted_cas()?.len() > 1 {
            self.write_trusted_cas(std::slice::from_ref(&signer))?;
        }
        id_of(&signer)
    }

    /// Makes the new CA the signer. Its own files are removed last, so an interrupted switch can be repeated from the
    /// start.
    fn switch(&self) -> Result<(), PkiError> {
        let disk = self.host.disk();
        let trusted = self.trusted_cas()?;
        let cert = self.at("next.pem");
        let key = self.at("next.key");
        if !disk.exists(&cert) {
            let has_begun = trusted.len() > 1;
            let message = "no CA rotation is in progress: start one with `weft ca rotate begin`";
            return if has_begun { Ok(()) } else { Err(PkiError::Invalid(message.into())) };
        }
        let next = blocks(&read_pem(&*disk, &cert, HINT)?).concat();
        if !trusted.contains(&next) {
            return Err(file_error(
                &self.at("ca.pem"),
                "does not contain the new CA: run `weft ca rotate begin` again".into(),
            ));
        }
        replace(&*disk, &self.at("ca.key"), &read_pem(&*disk, &key, HINT)?)?;
        let others = trusted.into_iter().filter(|one| *one != next);
        self.write_trusted_cas(&std::iter::once(next.clone()).chain(others).collect::<Vec<_>>())?;
        for file in [&cert, &key] {
            disk.remove(file).map_err(|error| file_error(file, format!("cannot be removed: {error}")))?;
        }
        Ok(())
    }

    /// Returns the certificates in `ca.pem`, each as PEM.
    fn trusted_cas(&self) -> Result<Vec<String>, PkiError> {
        let file = self.at("ca.pem");
        let text = read_pem(&*self.host.disk(), &file, HINT)?;
        roots_in(&text).map_err(|reason| file_error(&file, reason.to_string()))?;
        Ok(blocks(&text))
    }

    fn write_trusted_cas(&self, authorities: &[String]) -> Result<(), PkiError> {
        replace(&*self.host.disk(), &self.at("ca.pem"), &authorities.concat())
    }

    /// Returns the signing CA's certificate, as PEM.
    fn signing_ca(&self) -> Result<String, PkiError> {
        Ok(self.trusted_cas()?.swap_remove(0))
    }

    /// Returns the names of the certificates in `directory` that a trusted CA has signed, including expired ones.
    fn issued_names(&self, directory: &Path) -> Result<Vec<String>, PkiError> {
        let disk = self.host.disk();
        let trusted = self.trusted_cas()?.concat();
        let files =
            disk.list(directory).map_err(|error| file_error(directory, format!("cannot be listed: {error}")))?;
        let mut names = Vec::new();
        for file in files.iter().filter(|file| file.extension().is_some_and(|it| it == "pem")) {
            if chain(&*disk, &directory.join(file)).is_ok_and(|chain| self.is_issued_by(&trusted, &chain)) {
                names.extend(file.file_stem().and_then(|name| name.to_str()).map(str::to_owned));
            }
        }
        Ok(names)
    }

    /// Whether `chain` is an end-entity certificate that one of `authorities` has signed. It may have expired.
    fn is_issued_by(&self, authorities: &str, chain: &[CertificateDer<'_>]) -> bool {
        let now = unix_time(chain.iter().map(expiry_of).fold(self.host.wall(), Ord::min));
        roots_in(authorities).is_ok_and(|roots| verify(chain, &roots, &provider(), Some(now)).is_ok())
    }

    fn at(&self, file: &str) -> PathBuf {
        self.dir.join(file)
    }
}

/// Splits PEM text into its certificates.
fn blocks(text: &str) -> Vec<String> {
    let blocks = text.split_inclusive(END).filter(|block| block.ends_with(END));
    blocks.map(|block| format!("{}\n", block.trim())).collect()
}

/// Loads the certificates in a file. Fails if there are none.
fn chain(disk: &dyn Disk, file: &Path) -> Result<Vec<CertificateDer<'static>>, PkiError> {
    certificates(&read_pem(disk, file, HINT)?).map_err(|reason| file_error(file, reason))
}

/// Returns a certificate's DNS names and IP addresses, except `name`, which every new certificate includes anyway.
fn alternative_names(cert: &CertificateDer<'_>, name: &str) -> (Vec<String>, Vec<IpAddr>) {
    let mut dns = Vec::new();
    let mut ips = Vec::new();
    let Ok((_, parsed)) = x509_parser::parse_x509_certificate(cert) else { return (dns, ips) };
    let Ok(Some(names)) = parsed.subject_alternative_name() else { return (dns, ips) };
    for found in &names.value.general_names {
        match found {
            GeneralName::DNSName(found) if *found != name => dns.push((*found).to_owned()),
            GeneralName::IPAddress(bytes) => {
                let v4 = <[u8; 4]>::try_from(*bytes).map(IpAddr::from);
                ips.extend(v4.or_else(|_| <[u8; 16]>::try_from(*bytes).map(IpAddr::from)));
            }
            _ => {}
        }
    }
    (dns, ips)
}

fn id_of(pem: &str) -> Result<String, PkiError> {
    let roots = roots_in(pem).map_err(|reason| PkiError::Invalid(reason.to_string()))?;
    Ok(roots.roots.first().map(authority_id).unwrap_or_default())
}

/// Replaces a file atomically.
fn replace(disk: &dyn Disk, file: &Path, text: &str) -> Result<(), PkiError> {
    let new = file.with_extension("new");
    let write = || {
        let written = disk.open(&new, OpenMode::Replace)?;
        written.write_at(text.as_bytes(), 0)?;
        written.sync_data()?;
        disk.rename(&new, file)
    };
    write().map_err(|error| file_error(file, format!("cannot be written: {error}")))
}

#[cfg(test)]
mod tests;
