//! A peer's status while one link replaces another.

use super::*;

#[tokio::test]
async fn a_replaced_link_does_not_set_the_status() {
    let (a, b) = pair().await;
    let inner = &a.links.inner;
    let slot = inner.slot(b.id()).expect("n2 is known");
    let old = slot.current().expect("n2 is connected");
    old.connection.close(code::RETIRED, b"");
    a.links.dial(b.at()).await.expect("n2 responds");
    // The old link's task may be in the middle of a check.
    for verdict in [Verdict::Suspect, Verdict::Dead] {
        inner.set_verdict_from(&slot, &old, verdict, "it is silent");
        assert_eq!(a.verdict(&b), Some((Generation(1), Verdict::Up)));
    }
}

#[tokio::test]
async fn the_link_in_use_corrects_a_status_that_it_did_not_set() {
    let (a, b) = pair().await;
    let slot = a.links.inner.slot(b.id()).expect("n2 is known");
    let link = slot.current().expect("n2 is connected");
    for verdict in [Verdict::Dead, Verdict::Suspect] {
        assert!(a.links.inner.set_verdict(&slot, &link.peer, verdict, "an earlier link failed"));
        a.until(b.id(), 1, Verdict::Up).await;
    }
    assert!(!link.is_closed());
}
