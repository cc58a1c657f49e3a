//! Tests of loading valid, mismatched and corrupt certificate files.

use weft_host::Host;
use weft_host::disk::OsDisk;
use weft_host::production::Production;

use super::*;
use crate::Authority;

fn host() -> Production {
    Production::new(Arc::new(OsDisk))
}

#[test]
fn stored_credentials_can_be_loaded() {
    let dir = tempfile::tempdir().unwrap();
    let at = |name: &str| dir.path().join(name);
    let ca = Authority::create(&host(), "c1").unwrap();
    ca.issued().store(&OsDisk, &at("ca.pem"), &at("ca.key")).unwrap();
    let again = ca.issued().store(&OsDisk, &at("ca.pem"), &at("ca.key")).unwrap_err();
    assert!(again.to_string().contains("already exists"), "{again}");

    let ca = Authority::load(&OsDisk, &at("ca.pem"), &at("ca.key")).unwrap();
    let issued = ca.issue(&host(), "n1", &["localhost".into()], &["127.0.0.1".parse().unwrap()]).unwrap();
    issued.store(&OsDisk, &at("n1.pem"), &at("n1.key")).unwrap();
    let files = TlsConfig { ca: at("ca.pem"), cert: at("n1.pem"), key: at("n1.key") };
    let loaded = load(&OsDisk, &files).unwrap();
    assert_eq!((loaded.name.as_str(), loaded.chain.len()), ("n1", 1));

    let renewed = ca.issue(&host(), "n1", &[], &[]).unwrap();
    renewed.replace(&OsDisk, &at("n1.pem"), &at("n1.key")).unwrap();
    let found = load(&OsDisk, &files).unwrap();
    assert_ne!(found.chain, loaded.chain, "the certificate was replaced");
}

#[test]
fn errors_name_the_file_and_the_fault() {
    let dir = tempfile::tempdir().unwrap();
    let at = |name: &str| dir.path().join(name);
    let ca = Authority::create(&host(), "c1").unwrap();
    ca.issued().store(&OsDisk, &at("ca.pem"), &at("ca.key")).unwrap();
    for name in ["n1", "n2"] {
        let issued = ca.issue(&host(), name, &[], &[]).unwrap();
        issued.store(&OsDisk, &at(&format!("{name}.pem")), &at(&format!("{name}.key"))).unwrap();
    }
    OsDisk.open(&at("junk"), OpenMode::Create).unwrap().write_at(b"junk", 0).unwrap();
    let cases = [
        ("none", "n1.pem", "n1.key", "none: cannot be opened"),
        ("junk", "n1.pem", "n1.key", "junk: contains no PEM certificate"),
        ("n2.pem", "n1.pem", "n1.key", "n2.pem: is not a CA certificate"),
        ("ca.pem", "junk", "n1.key", "junk: contains no PEM certificate"),
        ("ca.pem", "n1.pem", "n2.key", "n2.key: is not the key of the certificate of `n1`"),
        ("ca.pem", "n1.pem", "n1.pem", "n1.pem: contains no PEM private key"),
    ];
    for (ca, cert, key, expected) in cases {
        let error = load(&OsDisk, &TlsConfig { ca: at(ca), cert: at(cert), key: at(key) }).err().unwrap().to_string();
        assert!(error.contains(expected), "{error}");
    }
    let error = Authority::load(&OsDisk, &at("ca.pem"), &at("n1.key")).err().unwrap().to_string();
    assert!(error.contains("n1.key: is not the key of"), "{error}");
}

#[test]
fn a_certificate_is_checked_under_its_ca_and_at_a_time() {
    let ours = Authority::create(&host(), "c1").unwrap();
    let theirs = Authority::create(&host(), "c2").unwrap();
    let issued = ours.issue(&host(), "n1", &[], &[]).unwrap();
    let cert = Path::new("n1.pem");
    let now = host().wall();
    let good = credentials(&ours.issued().cert_pem, &issued).unwrap();
    let until = check(&good, cert, now).unwrap();
    assert!(until.0 > now.0 + 9 * 365 * 86_400_000, "{until:?}");
    let late = check(&good, cert, Millis(until.0 + 1_000)).unwrap_err().to_string();
    assert!(late.contains("n1.pem: has expired"), "{late}");
    let early = check(&good, cert, Millis(0)).unwrap_err().to_string();
    assert!(early.contains("n1.pem: is not valid before"), "{early}");
    let foreign = credentials(&theirs.issued().cert_pem, &issued).unwrap();
    let refused = check(&foreign, cert, now).unwrap_err().to_string();
    assert!(refused.contains("n1.pem: is not signed by the CA"), "{refused}");
}

/// CA certificates are untrusted input, because clients supply them when they register instances.
#[test]
fn fuzz_certificates() {
    let pem = Authority::create(&host(), "c1").unwrap().issued().cert_pem;
    let der = CertificateDer::from_pem_slice(pem.as_bytes()).unwrap().to_vec();
    weft_fuzz::run(&[pem.into_bytes()], |input| drop(roots_in(&String::from_utf8_lossy(input))));
    weft_fuzz::run(&[der], |input| {
        let certificate = CertificateDer::from(input.to_vec());
        let _ = (name_of(&certificate), is_authority(&certificate), trust_store(vec![certificate]));
    });
}
