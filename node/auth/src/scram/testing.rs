//! The client side of SCRAM, for tests.

use super::*;

/// Returns the final message of a client that has sent `first` and received `challenge`. `nonce` replaces the challenge's.
pub fn client_final(
    mechanism: ScramMechanism,
    password: &str,
    first: &str,
    challenge: &str,
    nonce: Option<&str>,
) -> String {
    let first = ClientFirst::parse(first.as_bytes()).expect("the first message is valid");
    let value = |key| challenge.split(',').find_map(|it| it.strip_prefix(key)).expect("the challenge is complete");
    let salt = BASE64_STANDARD.decode(value("s=")).expect("the salt is in base64");
    let iterations = value("i=").parse().expect("the iterations are a number");

    let key = sign(mechanism, &salted(mechanism, password, &salt, iterations), "Client Key");
    let unproven = format!("c={},r={}", BASE64_STANDARD.encode(first.header), nonce.unwrap_or(value("r=")));
    let signature = sign(mechanism, &hash(mechanism, &key), &format!("{},{challenge},{unproven}", first.bare));
    format!("{unproven},p={}", BASE64_STANDARD.encode(xor(&key, &signature)))
}
