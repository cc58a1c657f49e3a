//! Test setup for the page on rate limits and circuit breakers.

use super::{PLAIN, Page};

pub(super) const PAGES: &[Page] = &[Page {
    name: "services/rate-limits",
    placeholders: &[("Checkout", "Greet"), ("shop.Cart", "weft.demo.v1.Greeter")],
    ..PLAIN
}];
