//! Redacts secrets from the files of a support bundle.

use weft_common::address::{LEFT_OUT, redact_url};

/// A configuration key whose name contains one of these words has a secret value. Keys that end in `_file` hold only a
/// path, and are kept.
const SECRET_KEYS: [&str; 5] = ["secret", "password", "passphrase", "token", "credential"];
/// Authorization schemes. The word after one of them is a credential.
const SCHEMES: [&str; 2] = ["bearer", "basic"];
/// Number of hex digits of a token's ID, which follows the prefix `weft_`.
const TOKEN_ID_DIGITS: usize = 16;

/// Redacts private keys, tokens, credentials after an authorization scheme, and the user information, query and
/// fragment of URLs.
pub(super) fn scrub(text: &str) -> String {
    let text = without_private_keys(text);
    let mut clean = String::with_capacity(text.len());
    let mut after_scheme = false;
    let mut in_query = false;
    for piece in text.split_inclusive([' ', '\t', '\n', '"', '\'', ',', '<', '>']) {
        let end = piece.trim_end_matches([' ', '\t', '\n', '"', '\'', ',', '<', '>']).len();
        let (word, separator) = piece.split_at(end);
        match (after_scheme || in_query) && !word.is_empty() {
            true => clean.push_str(LEFT_OUT),
            false => clean.push_str(&scrub_word(word)),
        }
        clean.push_str(separator);
        // The scheme may be attached to its field name, as in `authorization=Basic`.
        let last = word.rsplit(['=', ':']).next().unwrap_or_default();
        let is_scheme = SCHEMES.iter().any(|scheme| last.eq_ignore_ascii_case(scheme));
        after_scheme = is_scheme || (after_scheme && word.is_empty());
        // A comma separates words here, but does not end a URL's query.
        let has_query = word.split_once("://").is_some_and(|(_, rest)| rest.contains(['?', '#']));
        in_query = separator == "," && (in_query || has_query);
    }
    clean
}

fn scrub_word(word: &str) -> String {
    if let Some((start, _)) =
        word.match_indices("weft_").find(|(start, prefix)| is_token_id(&word[start + prefix.len()..]))
    {
        return format!("{}{LEFT_OUT}", &word[..start]);
    }
    redact_url(word)
}

/// Whether `text` starts with a token ID. The prefix `weft_` is not enough, because metric names have it too.
fn is_token_id(text: &str) -> bool {
    text.bytes().take_while(u8::is_ascii_hexdigit).count() >= TOKEN_ID_DIGITS
}

fn without_private_keys(text: &str) -> String {
    const BEGIN: &str = "-----BEGIN ";
    const END: &str = "PRIVATE KEY-----";
    let mut clean = String::with_capacity(text.len());
    let mut rest = text;
    while let Some((start, _)) = rest.match_indices(BEGIN).find(|(start, _)| {
        let label = rest[start + BEGIN.len()..].split("-----").next().unwrap_or_default();
        label.ends_with("PRIVATE KEY")
    }) {
        clean.push_str(&rest[..start]);
        clean.push_str(LEFT_OUT);
        // The label occurs in both the BEGIN and the END line. If the END line is missing, redact the rest of the text.
        let behind = rest[start..].match_indices(END).nth(1).map(|(at, end)| start + at + end.len());
        rest = behind.map_or("", |behind| &rest[behind..]);
    }
    clean + rest
}

/// Redacts the values of configuration keys whose names mark them as secret.
pub(super) fn hide(value: &mut toml::Value) {
    match value {
        toml::Value::Table(table) => {
            for (key, value) in table.iter_mut() {
                let is_secret = SECRET_KEYS.iter().any(|word| key.contains(word)) && !key.ends_with("_file");
                match value {
                    toml::Value::String(text) if is_secret && !text.is_empty() => *text = LEFT_OUT.to_owned(),
                    other => hide(other),
                }
            }
        }
        toml::Value::Array(values) => values.iter_mut().for_each(hide),
        _ => {}
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn redacts_secrets_and_keeps_other_text() {
        for (text, clean) in [
            ("weft_calls_open 7\n", "weft_calls_open 7\n"),
            ("a weft_0123456789abcdef_00ff, b", "a (left out), b"),
            ("token=weft_0123456789abcdef_00ff", "token=(left out)"),
            ("authorization: Bearer  abc.def\nnext", "authorization: Bearer  (left out)\nnext"),
            ("authorization=Basic bWU6cHc= x", "authorization=Basic (left out) x"),
            ("\"https://me:pw@shop.example/a?key=1\"", "\"https://(left out)@shop.example/a?(left out)\""),
            ("https://shop.example/a?b=1,key=2 x, y", "https://shop.example/a?(left out),(left out) x, y"),
            ("http://localhost:4317 up", "http://localhost:4317 up"),
            ("x\n-----BEGIN EC PRIVATE KEY-----\nMIG\n-----END EC PRIVATE KEY-----\ny", "x\n(left out)\ny"),
            ("-----BEGIN CERTIFICATE-----\nMIG", "-----BEGIN CERTIFICATE-----\nMIG"),
            ("-----BEGIN PRIVATE KEY-----\nMIG", "(left out)"),
        ] {
            assert_eq!(scrub(text), clean);
        }
    }

    #[test]
    fn keys_with_secrets_keep_their_names_only() {
        let text = "[a]\npassword = \"p\"\ntoken_file = \"/t\"\n[[b]]\nclient_secret = \"s\"\nname = \"n\"\n";
        let mut value: toml::Value = toml::from_str(text).expect("TOML");
        hide(&mut value);
        let shown = toml::to_string(&value).expect("TOML");
        assert!(!shown.contains("\"p\"") && !shown.contains("\"s\""), "{shown}");
        assert!(shown.contains("password") && shown.contains("/t") && shown.contains("\"n\""), "{shown}");
    }

    #[test]
    fn fuzz_scrub() {
        let inputs = ["a://b@c/d?e -----BEGIN PRIVATE KEY----- Bearer x", "weft_0123456789abcdef_"];
        weft_fuzz::run(&inputs.map(|input| input.into()), |input| {
            drop(scrub(&String::from_utf8_lossy(input)));
        });
    }
}
