//! The serial calls that a call is nested in. A server that forwards them lets its home node detect a deadlock.

use weft_proto::internal::v1::SlotRoute;

use super::CallId;

/// The header that lists the calls, innermost first.
pub const CALL_CHAIN: &str = "weft-call-chain";
/// The number of calls that the header keeps.
const DEPTH_MAX: usize = 16;

/// Returns the header for the call `id`, which arrived with `chain`.
pub fn extend_chain(chain: Option<&[u8]>, route: SlotRoute, id: CallId) -> String {
    let calls = [[route.epoch, route.key, id.0]].into_iter().chain(parse(chain)).take(DEPTH_MAX);
    calls.map(|[epoch, key, id]| format!("{epoch:x}-{key:x}-{id:x}")).collect::<Vec<_>>().join(",")
}

/// Returns the innermost call in `chain` that was admitted for the same key and epoch as `route`.
pub fn enclosing_call(chain: Option<&[u8]>, route: SlotRoute) -> Option<CallId> {
    parse(chain).find(|[epoch, key, _]| (*epoch, *key) == (route.epoch, route.key)).map(|[.., id]| CallId(id))
}

fn parse(chain: Option<&[u8]>) -> impl Iterator<Item = [u64; 3]> {
    let text = chain.and_then(|chain| std::str::from_utf8(chain).ok()).unwrap_or_default();
    text.split(',').take(DEPTH_MAX).filter_map(|call| {
        let mut numbers = call.trim().split('-').map(|number| u64::from_str_radix(number, 16).ok());
        Some([numbers.next()??, numbers.next()??, numbers.next()??])
    })
}

#[cfg(test)]
mod tests {
    use weft_common::rng::mix;

    use super::*;

    #[test]
    fn finds_the_enclosing_call_of_a_key_whatever_a_client_sent() {
        let route = |key| SlotRoute { slot: 0, epoch: 900, key: mix(key), arrival: None };
        for seed in 0..200 {
            let mut chain: Vec<u8> = (0..seed).map(|at| b"1f-, x"[mix(seed << 8 | at) as usize % 6]).collect();
            let depth = seed % 40;
            for key in 0..depth {
                chain = extend_chain(Some(&chain), route(key), CallId(key)).into_bytes();
            }
            for key in 0..=depth {
                let expected = (1..=DEPTH_MAX as u64).contains(&(depth - key)).then_some(CallId(key));
                assert_eq!(enclosing_call(Some(&chain), route(key)), expected);
                assert_eq!(enclosing_call(Some(&chain), SlotRoute { epoch: 901, ..route(key) }), None);
            }
        }
    }
}
