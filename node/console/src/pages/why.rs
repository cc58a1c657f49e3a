//! Recent decisions about a shard, a service, a node or a call.

use maud::{Html, html};
use weft_cluster_control::decisions::subject;
use weft_proto::v1::{Decision, ListDecisionsResponse};

use super::{Page, namespaces, nothing, plain};
use crate::query::Query;
use crate::table::Table;
use crate::{Console, PageError, show};

/// The subjects that the form accepts.
const EXAMPLES: &str = "a partition (orders/3), an event (orders/3/17), a shard (shard 3), a node (node n1), a service, registry, or a call's trace ID";

pub(super) async fn page(console: &Console, query: &Query) -> Result<Page, PageError> {
    // As on the command line, `node n1` stands for `node:n1`.
    let about = query.get("about").split_whitespace().collect::<Vec<_>>().join(":");
    let found = match about.as_str() {
        "" => nothing(),
        _ => render_decisions(console, query, console.backend().decisions(query.namespace(), &about).await?),
    };
    Ok(framed(query, found))
}

/// The page's form, followed by `content`.
pub(super) fn framed(query: &Query, content: Html) -> Page {
    let body = html! {
        form.search method="get" role="search" {
            label { "Subject" input type="search" name="about" value=(query.get("about")); }
            (namespaces::field(query))
            button.second { "Explain" }
        }
        p.faint { "Enter " (EXAMPLES) "." }
        (content)
    };
    Page::new("Why", body)
}

/// The decisions about a subject, as a section of its page.
pub(super) async fn section(console: &Console, query: &Query, about: &str) -> Html {
    // The rest of the page is useful without them.
    let Ok(found) = console.backend().decisions(query.namespace(), about).await else { return nothing() };
    html! {
        h2 { "Recent decisions" }
        (render_decisions(console, query, found))
    }
}

/// A link to the decisions about a subject.
pub(super) fn link(query: &Query, about: &str, text: &str) -> Html {
    html! { a href=(query.link_with(&["why"], &[("about", about)])) { (text) } }
}

fn render_decisions(console: &Console, query: &Query, found: ListDecisionsResponse) -> Html {
    let now = console.backend().now_ms();
    let ListDecisionsResponse { now: sentences, mut decisions, silent } = found;
    // Show the newest decisions first.
    decisions.reverse();
    let text = |it: &Decision| format!("{}{}", it.text, subject(it));
    let table = Table::new("Decisions")
        .plain("when", move |it: &Decision| html! { (show::time(it.at_ms)) small { (show::ago(it.at_ms, now)) } })
        .text("node", |it| it.node.clone(), |it| plain(&it.node))
        .text("decision", text, move |it| plain(text(it)));
    html! {
        @if !sentences.is_empty() { ul { @for sentence in &sentences { li { (sentence) } } } }
        @if decisions.is_empty() {
            p { "No decisions recorded. Each node keeps its latest decisions until it restarts." }
        } @else { (table.render(query, decisions)) }
        @if !silent.is_empty() {
            p.faint { "No response from " (silent.join(", ")) ". Decisions recorded only there are missing." }
        }
    }
}
