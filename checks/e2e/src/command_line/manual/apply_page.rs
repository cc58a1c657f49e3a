//! Test setup for the page on configuration as code.

use super::{PLAIN, Page};

pub(super) const PAGES: &[Page] = &[Page {
    name: "operations/configuration-as-code",
    before: r#"sed -n '/^```toml/,/^```$/{/^```/!p}' "$REPOSITORY/docs/operations/configuration-as-code.md" > shop.toml
mkdir services shop
printf '[[services]]\nname = "http:site"\ntimeout = "5s"\n' > services/site.toml
cp shop.toml shop/"#,
    after: "grep -q 'version=v2:10' all.toml; weft apply -f all.toml | grep '^0 created, 0 changed'",
    ..PLAIN
}];
