//! Test setup for the page on key ownership.

use super::{PLAIN, Page};

pub(super) const PAGES: &[Page] = &[Page {
    name: "services/key-ownership",
    placeholders: &[("shop.Cart", "weft.demo.v1.Greeter")],
    after: r#"weft call weft.demo.v1.Greeter/Greet --header weft-key=7 --data '{"name": "Weft"}' > greeting
grep -q Weft greeting
weft service describe weft.demo.v1.Greeter > described
grep -q 'slots: 256 active' described
weft call weft.demo.v1.Greeter/Greet --data '{}' 2> rejected || true
grep -q 'weft-key is missing' rejected"#,
    ..PLAIN
}];
