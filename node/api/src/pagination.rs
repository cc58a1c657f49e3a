//! Keyset pagination for list calls.
//!
//! A token holds the sort key of the last result of its page. It works on every node, and inserts and deletes never make a later
//! page repeat or skip a result.

use data_encoding::HEXLOWER;
use prost::Message;
use weft_cluster_base::errors::error;
use weft_proto::v1::{self, Error, ErrorCode};

/// A page ends before it exceeds this size, so that it fits the 4 MiB that gRPC clients accept by default.
const PAGE_BYTES_MAX: usize = 3 << 20;

/// A result of a list call.
pub trait Listed: Message {
    /// The plural name of the results. It keeps one call from accepting another call's tokens.
    const KIND: &'static str;

    /// Returns the names that identify the result, in sort order.
    fn sort_key(&self) -> (&str, &str);
}

macro_rules! listed {
    ($($message:ident, $kind:literal, $first:ident $(, $second:ident)?;)*) => {$(
        impl Listed for v1::$message {
            const KIND: &'static str = $kind;

            fn sort_key(&self) -> (&str, &str) {
                (&self.$first, listed!(@second self $($second)?))
            }
        }
    )*};
    (@second $result:ident) => { "" };
    (@second $result:ident $field:ident) => { &$result.$field };
}

listed! {
    Role, "roles", name;
    Grant, "grants", to, role;
    Token, "tokens", id;
    User, "users", name;
    Quota, "quotas", namespace;
    Topic, "topics", namespace, name;
    Group, "groups", topic, name;
    Handler, "handlers", topic, group;
    Schedule, "schedules", namespace, name;
    Schema, "schemas", namespace, topic;
    Service, "services", namespace, name;
}

/// Returns one page of `results` and the token of the next page, which is empty on the last page.
///
/// `results` must be everything that the caller may see. With neither a size nor a token, they are returned unchanged.
/// Otherwise a page of large results can be shorter than `page_size`.
///
/// # Errors
/// `INVALID_ARGUMENT` if `page_token` did not come from the same list call.
pub fn paginate<T: Listed>(mut results: Vec<T>, page_size: u32, page_token: &str) -> Result<(Vec<T>, String), Error> {
    if page_size == 0 && page_token.is_empty() {
        return Ok((results, String::new()));
    }
    let keys: Vec<(&str, &str)> = results.iter().map(T::sort_key).collect();
    let (indexes, next_page_token) =
        select_page(T::KIND, &keys, &|index| results[index].encoded_len(), page_size, page_token)?;
    let mut slots: Vec<Option<T>> = results.drain(..).map(Some).collect();
    results.extend(indexes.into_iter().filter_map(|index| slots[index].take()));
    Ok((results, next_page_token))
}

/// Returns the indexes of a page's keys in sort order, and the next token.
fn select_page(
    kind: &str,
    keys: &[(&str, &str)],
    bytes_of: &dyn Fn(usize) -> usize,
    size: u32,
    token: &str,
) -> Result<(Vec<usize>, String), Error> {
    let mut indexes: Vec<usize> = (0..keys.len()).collect();
    if !token.is_empty() {
        let (first, second) = decode_token(kind, token).ok_or_else(|| {
            let message = format!(
                "page_token is not a token for a list of {kind}; pass the next_page_token of the previous response, or omit it \
                 for the first page"
            );
            error(ErrorCode::InvalidArgument, message)
        })?;
        indexes.retain(|index| keys[*index] > (first.as_str(), second.as_str()));
    }
    indexes.sort_unstable_by_key(|index| keys[*index]);
    let mut bytes = 0;
    let fitting = indexes.iter().take(if size == 0 { usize::MAX } else { size as usize }).take_while(|index| {
        bytes += bytes_of(**index);
        bytes <= PAGE_BYTES_MAX
    });
    let size = fitting.count().max(1);
    if indexes.len() <= size {
        return Ok((indexes, String::new()));
    }
    indexes.truncate(size);
    let next = encode_token(kind, keys[indexes[size - 1]]);
    Ok((indexes, next))
}

/// Hexadecimal needs no escaping in a URL. The final NUL reveals a truncated token.
fn encode_token(kind: &str, (first, second): (&str, &str)) -> String {
    HEXLOWER.encode(format!("{kind}\0{first}\0{second}\0").as_bytes())
}

fn decode_token(kind: &str, token: &str) -> Option<(String, String)> {
    let text = String::from_utf8(HEXLOWER.decode(token.as_bytes()).ok()?).ok()?;
    let (first, second) = text.strip_prefix(kind)?.strip_prefix('\0')?.strip_suffix('\0')?.split_once('\0')?;
    Some((first.to_owned(), second.to_owned()))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use weft_common::rng::SeededRng;

    use super::*;

    fn topics(names: impl IntoIterator<Item = u64>) -> Vec<v1::Topic> {
        let topic = |name: u64| v1::Topic { name: format!("t{name:03}"), ..v1::Topic::default() };
        names.into_iter().map(topic).collect()
    }

    #[test]
    fn pages_are_sorted_and_the_last_has_no_token() -> Result<(), Error> {
        let all = topics([3, 1, 4, 2]);
        assert_eq!(paginate(all.clone(), 0, "")?, (all.clone(), String::new()));
        let (first, token) = paginate(all.clone(), 2, "")?;
        assert_eq!(first, topics([1, 2]));
        assert_eq!(paginate(all.clone(), 2, &token)?, (topics([3, 4]), String::new()));
        assert_eq!(paginate(all, 0, &token)?, (topics([3, 4]), String::new()));
        Ok(())
    }

    #[test]
    fn a_page_of_large_results_ends_early_but_is_never_empty() -> Result<(), Error> {
        let sized = |(name, bytes): (&str, usize)| v1::Topic { name: name.repeat(bytes), ..v1::Topic::default() };
        let all: Vec<_> =
            [("a", PAGE_BYTES_MAX / 2), ("b", 10), ("c", PAGE_BYTES_MAX + 1), ("d", 10)].map(sized).into();
        let (first, token) = paginate(all.clone(), 100, "")?;
        assert!(first == all[..2] && !token.is_empty());
        assert!(paginate(all[2..].to_vec(), 100, "")?.0 == all[2..3]);
        Ok(())
    }

    #[test]
    fn rejects_foreign_and_damaged_tokens() {
        let token = encode_token("topics", ("default", "orders"));
        let mut tokens = vec![encode_token("groups", ("a", "b")), "zz".into(), "é0".into(), "0é".into(), "ff".into()];
        tokens.extend((1..token.len()).map(|length| token[..length].to_owned()));
        for token in tokens {
            let error = paginate(topics([1]), 1, &token).expect_err(&token);
            assert_eq!(error.code(), ErrorCode::InvalidArgument);
            assert!(error.message.starts_with("page_token "), "{}", error.message);
        }
    }

    #[test]
    fn inserts_and_deletes_never_repeat_or_skip_a_result() -> Result<(), Error> {
        for seed in 0..50 {
            let mut rng = SeededRng::new(seed);
            // Even names always exist; odd names come and go between pages.
            let permanent: BTreeSet<u64> = (0..30).map(|_| rng.below(50) * 2).collect();
            let mut listed = Vec::new();
            let mut token = String::new();
            for _ in 0..=100 {
                let mut names = permanent.clone();
                names.extend((0..20).map(|_| rng.below(50) * 2 + 1));
                let (page, next) = paginate(topics(names.into_iter().rev()), rng.below(7) as u32 + 1, &token)?;
                listed.extend(page);
                token = next;
                if token.is_empty() {
                    break;
                }
            }
            assert!(listed.is_sorted_by(|one, other| one.name < other.name), "seed {seed}");
            assert!(topics(permanent).iter().all(|topic| listed.contains(topic)), "seed {seed}");
        }
        Ok(())
    }
}
