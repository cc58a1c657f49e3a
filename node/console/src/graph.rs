//! Draws a directed graph as SVG: columns of boxes, with curves for the edges between them.

use std::collections::{BTreeMap, BTreeSet};

use maud::{Html, html};

use crate::health::Health;
use crate::show::{self, State};

/// Maximum number of boxes drawn in each column.
const EACH_MAX: usize = 30;
pub(crate) const WIDTH: usize = 240;
/// Characters of a monospace label that fit into a box. The tooltip has the whole name.
const LABEL_CHARS_MAX: usize = 27;
pub(crate) const HEIGHT: usize = 42;
/// The distance between columns, and between rows.
const STEP: (usize, usize) = (312, 54);
const TOP: usize = 30;

/// Identifies a node of the graph by its column and its name.
pub(crate) type NodeKey = (usize, String);

/// A box of a graph.
pub(crate) struct Node {
    pub(crate) text: String,
    /// The link target of the box. Empty if it has none.
    pub(crate) link: String,
    pub(crate) health: Option<Health>,
}

/// A graph whose nodes are arranged in columns, with edges from left to right.
pub(crate) struct Graph<const COLUMNS: usize> {
    titles: [&'static str; COLUMNS],
    columns: [BTreeMap<String, Node>; COLUMNS],
    edges: BTreeSet<(NodeKey, NodeKey)>,
}

impl<const COLUMNS: usize> Graph<COLUMNS> {
    /// Creates an empty graph with these column titles.
    pub(crate) fn new(titles: [&'static str; COLUMNS]) -> Graph<COLUMNS> {
        Graph { titles, columns: std::array::from_fn(|_| BTreeMap::new()), edges: BTreeSet::new() }
    }

    /// Adds a node to a column, replacing any node of the same name. `link` is empty if the node has no link.
    pub(crate) fn add(&mut self, column: usize, name: &str, text: &str, link: String) -> NodeKey {
        self.columns[column].insert(name.to_owned(), Node { text: text.to_owned(), link, health: None });
        (column, name.to_owned())
    }

    /// Shows a state in a node's box.
    pub(crate) fn set_health(&mut self, (column, name): &NodeKey, health: Option<Health>) {
        if let Some(node) = self.columns[*column].get_mut(name) {
            node.health = health;
        }
    }

    /// Adds an edge. `to` must be in a column to the right of `from`.
    pub(crate) fn connect(&mut self, from: NodeKey, to: NodeKey) {
        self.edges.insert((from, to));
    }

    /// Whether the graph has no nodes.
    pub(crate) fn is_empty(&self) -> bool {
        self.columns.iter().all(BTreeMap::is_empty)
    }

    /// Renders the graph, with a note on how many nodes were omitted. `label` is its name for screen readers.
    pub(crate) fn draw(&self, label: &str) -> Html {
        let rows = self.columns.iter().map(|column| column.len().min(EACH_MAX)).max().unwrap_or(0);
        let width = (COLUMNS - 1) * STEP.0 + WIDTH + 2;
        let height = TOP + rows * STEP.1;
        let omitted: usize = self.columns.iter().map(|column| column.len().saturating_sub(EACH_MAX)).sum();
        let drawn = self.columns.each_ref().map(drawn_nodes);
        let position = |(column, name): &NodeKey| Some(at(*column, drawn[*column].iter().position(|it| it.0 == name)?));
        html! {
            div.scroll role="region" aria-label=(label) tabindex="0" {
                svg.map width=(width) height=(height) viewBox=(format!("0 0 {width} {height}")) role="group" aria-label=(label) {
                    @for (column, title) in self.titles.iter().enumerate() {
                        text.kind x=(column * STEP.0 + 1) y="16" { (title) }
                    }
                    @for (from, to) in &self.edges {
                        @if let (Some(from), Some(to)) = (position(from), position(to)) { path.edge d=(curve(from, to)) {} }
                    }
                    @for (column, nodes) in drawn.iter().enumerate() {
                        @for (row, (name, node)) in nodes.iter().enumerate() {
                            (draw_node(name, node, at(column, row)))
                        }
                    }
                }
            }
            @if omitted > 0 { p.faint { (show::count(omitted as u64)) " more not shown. The list pages show everything." } }
        }
    }
}

/// Returns the nodes that are drawn, by name. If a column has too many, those with problems are preferred.
fn drawn_nodes(column: &BTreeMap<String, Node>) -> Vec<(&String, &Node)> {
    let mut nodes: Vec<_> = column.iter().collect();
    nodes.sort_by_key(|(_, node)| node.health.map_or(State::Good, |health| health.state.min(State::Good)));
    nodes.truncate(EACH_MAX);
    nodes.sort_by_key(|(name, _)| *name);
    nodes
}

fn at(column: usize, row: usize) -> (usize, usize) {
    (column * STEP.0 + 1, TOP + row * STEP.1)
}

/// Draws a box, whose tooltip is `name`.
pub(crate) fn draw_node(name: &str, node: &Node, (x, y): (usize, usize)) -> Html {
    let content = html! {
        title { (name) }
        rect class=[node.health.map(|health| health.state.class())] x=(x) y=(y) width=(WIDTH) height=(HEIGHT) rx="6" {}
        text x=(x + 10) y=(y + if node.health.is_some() { 18 } else { 26 }) { (show::line(node.text.as_bytes(), LABEL_CHARS_MAX)) }
        @if let Some(health) = node.health {
            text class={ "kind " (health.state.class()) } x=(x + 10) y=(y + 34) { (health.label) }
        }
    };
    html! { @if node.link.is_empty() { g { (content) } } @else { a href=(node.link) { (content) } } }
}

/// Returns the SVG path from the right side of one box to the left side of another.
fn curve(from: (usize, usize), to: (usize, usize)) -> String {
    let x1 = from.0 + WIDTH;
    let y1 = from.1 + HEIGHT / 2;
    let x2 = to.0;
    let y2 = to.1 + HEIGHT / 2;
    let middle = x1.midpoint(x2);
    format!("M{x1} {y1}C{middle} {y1} {middle} {y2} {x2} {y2}")
}
