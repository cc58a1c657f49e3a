//! Tells viewers which namespace they are in, and offers the others that they may see.

use maud::{Html, html};
use weft_cluster_registry::registry::limits::NAMESPACE_DEFAULT;
use weft_cluster_registry::registry::names::namespace_or_default;

use super::SECTIONS;
use crate::query::Query;
use crate::{Console, ROOT, show};

/// Maximum number of namespaces in the menu.
const LISTED_MAX: usize = 100;

/// Returns the same page in another namespace, if the request names none and the viewer may not see `default`.
pub(crate) fn redirect(console: &Console, query: &Query) -> Option<String> {
    if !query.namespace().is_empty() || console.backend().may_see_namespace(NAMESPACE_DEFAULT) {
        return None;
    }
    Some(query.with(&[("namespace", console.backend().namespaces().first()?)]))
}

/// Renders the current namespace, which expands to a menu. Each choice leads to the current section.
pub(super) fn menu(console: &Console, query: &Query) -> Html {
    let current = namespace_or_default(query.namespace());
    let mut section = query.segments();
    section.truncate(1);
    section.retain(|segment| SECTIONS.iter().any(|(path, _)| path == segment));
    let mut names = console.backend().namespaces();
    let unlisted = names.split_off(names.len().min(LISTED_MAX)).len();
    html! {
        details.namespaces {
            summary { "Namespace " strong { (current) } }
            div {
                ul aria-label="Namespaces" { @for name in &names {
                    li { a href=(Query::in_namespace(name).link(&section)) aria-current=[(name == current).then_some("true")] { (name) } }
                } }
                @if unlisted > 0 { p.faint { (show::counted(unlisted as u64, "more namespace")) " not shown." } }
                form.search method="get" action=(format!("{ROOT}/{}", section.concat())) {
                    label { "Another namespace" input name="namespace" required; }
                    button.second { "Open" }
                }
            }
        }
    }
}

/// Warns about a namespace that nothing uses, whose pages would otherwise just look empty.
pub(super) fn unknown_note(console: &Console, query: &Query) -> Html {
    let name = namespace_or_default(query.namespace());
    let backend = console.backend();
    html! {
        @if backend.may_see_namespace(name) && !backend.namespaces().iter().any(|known| known == name) {
            p.note.caution { "Namespace " (name) " has no topics or services. Check its name, or choose one from the menu." }
        }
    }
}

/// The hidden field that keeps a filter form in its namespace.
pub(super) fn field(query: &Query) -> Html {
    html! { @if !query.namespace().is_empty() { input type="hidden" name="namespace" value=(query.namespace()); } }
}
