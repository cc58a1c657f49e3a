//! One authority takes the place of another while nodes run: for a while both are believed.
//!
//! `ca.pem` in the authority's folder has all that are believed; the first of them signs, and its key is `ca.key`. The next authority
//! waits in files of its own until it signs. Each step may be repeated, also after one that broke off.

use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use rustls::pki_types::CertificateDer;
use weft_host::{Disk, Host, Open};
use x509_parser::extensions::GeneralName;

use crate::credentials::{HINT, authority_id, certificates, read_pem, unix_time, wrong};
use crate::speak::provider;
use crate::{Authority, PkiError, roots_in, verify};

/// Where a PEM block of a certificate ends.
const END: &str = "-----END CERTIFICATE-----";

/// The roll-over of the authority in a folder.
pub struct Rollover<'a> {
    host: &'a dyn Host,
    dir: &'a Path,
}

impl<'a> Rollover<'a> {
    /// Of the authority in `dir`.
    pub fn new(host: &'a dyn Host, dir: &'a Path) -> Rollover<'a> {
        Rollover { host, dir }
    }

    /// First step: a new authority is believed beside the old one, which goes on signing. Returns the new one's id.
    ///
    /// # Errors
    /// The new authority signs already; a file cannot be read or written.
    pub fn begin(&self) -> Result<String, PkiError> {
        let disk = self.host.disk();
        let believed = self.believed()?;
        let cert = self.at("next.pem");
        let key = self.at("next.key");
        if !disk.exists(&cert) {
            if believed.len() > 1 {
                let why = "contains two CAs, and the new one is already signing: continue with `weft ca rotate renew`";
                return Err(wrong(&self.at("ca.pem"), why.into()));
            }
            let old = Authority::load(&*disk, &self.at("ca.pem"), &self.at("ca.key"))?;
            old.successor(self.host)?.issued().replace(&*disk, &cert, &key)?;
        }
        let next = blocks(&read_pem(&*disk, &cert, HINT)?).concat();
        if !believed.contains(&next) {
            self.believe(&[believed, vec![next.clone()]].concat())?;
        }
        id_of(&next)
    }

    /// Second step: the new authority signs, and makes certificates in place of those that the old one has made, for the same names
    /// and addresses, good for so long. `names`: whose, also such as have none there yet; empty: all that are in the folder `out`, or
    /// beside the authority.
    ///
    /// Returns the new authority's id, and for whom certificates were made; those who have one of the new authority keep it.
    ///
    /// # Errors
    /// No roll-over has begun; a name is not legal; a file cannot be read or written.
    pub fn renew(&self, names: &[String], out: &Path, valid: Duration) -> Result<(String, Vec<String>), PkiError> {
        self.switch()?;
        let disk = self.host.disk();
        let authority = Authority::load(&*disk, &self.at("ca.pem"), &self.at("ca.key"))?;
        disk.create_dir_all(out).map_err(|error| wrong(out, format!("cannot be created: {error}")))?;
        let mut names = names.to_vec();
        if names.is_empty() {
            names = [self.certified(out)?, self.certified(self.dir)?].concat();
            names.sort();
            names.dedup();
        }
        let signs = self.signs()?;
        let mut made = Vec::new();
        for name in names {
            let cert = out.join(format!("{name}.pem"));
            let key = out.join(format!("{name}.key"));
            let old = if disk.exists(&cert) { Some(chain(&*disk, &cert)?) } else { None };
            if old.as_ref().is_some_and(|old| self.is_of(&signs, old)) && disk.exists(&key) {
                continue;
            }
            let old = old.or_else(|| chain(&*disk, &self.at(&format!("{name}.pem"))).ok());
            let (dns, ips) = old.map_or_else(Default::default, |old| reached_by(&old[0], &name));
            authority.issue_for(self.host, &name, &dns, &ips, valid)?.replace(&*disk, &cert, &key)?;
            made.push(name);
        }
        Ok((id_of(&signs)?, made))
    }

    /// Last step: the new authority alone is believed. Returns its id. `out`: the folder with the certificates that were made.
    ///
    /// # Errors
    /// A certificate there is still of the old authority; the new one does not sign yet; a file cannot be read or written.
    pub fn finish(&self, out: &Path) -> Result<String, PkiError> {
        let disk = self.host.disk();
        if disk.exists(&self.at("next.pem")) {
            let first = "the nodes have no certificates from the new CA yet: issue them with `weft ca rotate renew`";
            return Err(PkiError::Invalid(first.into()));
        }
        let signs = self.signs()?;
        let mut old = Vec::new();
        for name in self.certified(out)? {
            if !self.is_of(&signs, &chain(&*disk, &out.join(format!("{name}.pem")))?) {
                old.push(name);
            }
        }
        if !old.is_empty() {
            let old = old.join(", ");
            let why =
                format!("certificates still signed by the old CA: {old}; reissue them with `weft ca rotate renew`");
            return Err(PkiError::Invalid(why));
        }
        if self.believed()?.len() > 1 {
            self.believe(std::slice::from_ref(&signs))?;
        }
        id_of(&signs)
    }

    /// Has the next authority sign. What broke off is done again from its beginning: until the end the next one has its own files.
    fn switch(&self) -> Result<(), PkiError> {
        let disk = self.host.disk();
        let believed = self.believed()?;
        let cert = self.at("next.pem");
        let key = self.at("next.key");
        if !disk.exists(&cert) {
            let has_begun = believed.len() > 1;
            let first = "no CA rotation is in progress: start one with `weft ca rotate begin`";
            return if has_begun { Ok(()) } else { Err(PkiError::Invalid(first.into())) };
        }
        let next = blocks(&read_pem(&*disk, &cert, HINT)?).concat();
        if !believed.contains(&next) {
            return Err(wrong(
                &self.at("ca.pem"),
                "does not contain the new CA: run `weft ca rotate begin` again".into(),
            ));
        }
        replace(&*disk, &self.at("ca.key"), &read_pem(&*disk, &key, HINT)?)?;
        let others = believed.into_iter().filter(|one| *one != next);
        self.believe(&std::iter::once(next.clone()).chain(others).collect::<Vec<_>>())?;
        for file in [&cert, &key] {
            disk.remove(file).map_err(|error| wrong(file, format!("cannot be removed: {error}")))?;
        }
        Ok(())
    }

    /// The certificates in `ca.pem`, each as PEM.
    fn believed(&self) -> Result<Vec<String>, PkiError> {
        let file = self.at("ca.pem");
        let text = read_pem(&*self.host.disk(), &file, HINT)?;
        roots_in(&text).map_err(|reason| wrong(&file, reason))?;
        Ok(blocks(&text))
    }

    fn believe(&self, authorities: &[String]) -> Result<(), PkiError> {
        replace(&*self.host.disk(), &self.at("ca.pem"), &authorities.concat())
    }

    /// The certificate of the authority that signs, as PEM.
    fn signs(&self) -> Result<String, PkiError> {
        Ok(self.believed()?.swap_remove(0))
    }

    /// Whose certificates are in a folder, of all authorities that are believed. What others have signed is none of this one's business.
    fn certified(&self, folder: &Path) -> Result<Vec<String>, PkiError> {
        let disk = self.host.disk();
        let believed = self.believed()?.concat();
        let files = disk.list(folder).map_err(|error| wrong(folder, format!("cannot be listed: {error}")))?;
        let mut names = Vec::new();
        for file in files.iter().filter(|file| file.extension().is_some_and(|it| it == "pem")) {
            if chain(&*disk, &folder.join(file)).is_ok_and(|chain| self.is_of(&believed, &chain)) {
                names.extend(file.file_stem().and_then(|name| name.to_str()).map(str::to_owned));
            }
        }
        Ok(names)
    }

    /// Whether one of these authorities has signed a certificate that is no authority's, and good now.
    fn is_of(&self, authorities: &str, chain: &[CertificateDer<'_>]) -> bool {
        let now = unix_time(self.host.wall());
        roots_in(authorities).is_ok_and(|roots| verify(chain, &roots, &provider(), Some(now)).is_ok())
    }

    fn at(&self, file: &str) -> PathBuf {
        self.dir.join(file)
    }
}

/// The certificates of a PEM text, one by one.
fn blocks(text: &str) -> Vec<String> {
    let blocks = text.split_inclusive(END).filter(|block| block.ends_with(END));
    blocks.map(|block| format!("{}\n", block.trim())).collect()
}

/// The certificates of a file: at least one.
fn chain(disk: &dyn Disk, file: &Path) -> Result<Vec<CertificateDer<'static>>, PkiError> {
    certificates(&read_pem(disk, file, HINT)?).map_err(|reason| wrong(file, reason))
}

/// The DNS names and addresses in a certificate, but for `name`, which new ones have anyway.
fn reached_by(cert: &CertificateDer<'_>, name: &str) -> (Vec<String>, Vec<IpAddr>) {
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
    let roots = roots_in(pem).map_err(PkiError::Invalid)?;
    Ok(roots.roots.first().map(authority_id).unwrap_or_default())
}

/// Whoever reads the file meanwhile sees the old text or the new one, whole.
fn replace(disk: &dyn Disk, file: &Path, text: &str) -> Result<(), PkiError> {
    let new = file.with_extension("new");
    let write = || {
        let written = disk.open(&new, Open::Replace)?;
        written.write_at(text.as_bytes(), 0)?;
        written.sync_data()?;
        disk.rename(&new, file)
    };
    write().map_err(|error| wrong(file, format!("cannot be written: {error}")))
}

#[cfg(test)]
mod tests;
