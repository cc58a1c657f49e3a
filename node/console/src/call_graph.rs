//! Draws any directed graph as SVG. Each box is to the right of those that point to it, as far as cycles allow.

use std::collections::BTreeMap;
use std::fmt::Write;

use maud::{Html, html};

use crate::graph::{HEIGHT, Node, WIDTH, draw_node};
use crate::show::{self, State};

const BOXES_MAX: usize = 60;
const EDGES_MAX: usize = 200;
const COLUMN_STEP: usize = WIDTH + 56;
/// The space below a box, and the height of a lane, in which an edge crosses a column.
const GAP: usize = 16;
/// A graph up to this width shrinks to fit a wide page. A larger one scrolls.
const FITTED_WIDTH_MAX: usize = 6 * COLUMN_STEP;

/// An arrow between two boxes.
pub(crate) struct Edge {
    pub(crate) from: String,
    pub(crate) to: String,
    /// Its CSS classes.
    pub(crate) class: String,
    pub(crate) tooltip: String,
}

/// Boxes by name, and the edges between them with the most important first.
#[derive(Default)]
pub(crate) struct CallGraph {
    pub(crate) nodes: BTreeMap<String, Node>,
    pub(crate) edges: Vec<Edge>,
}

/// The positions of boxes and lanes. The boxes come first.
struct Layout {
    columns: Vec<usize>,
    /// The vertical centres.
    centres: Vec<usize>,
    /// The boxes and lanes that each edge passes, from left to right.
    paths: Vec<Vec<usize>>,
}

impl CallGraph {
    /// Adds or replaces a box, and returns its name.
    pub(crate) fn add(&mut self, mut node: Node) -> String {
        let name = node.text.clone();
        node.text = name.trim_start_matches("system:serviceaccount:").to_owned();
        self.nodes.insert(name.clone(), node);
        name
    }

    /// Renders the graph, with a note on what was omitted. `label` is its name for screen readers.
    pub(crate) fn draw(&self, label: &str) -> Html {
        let mut nodes: Vec<_> = self.nodes.iter().collect();
        nodes.sort_by_cached_key(|(name, node)| {
            let edge = self.edges.iter().take(EDGES_MAX).position(|edge| edge.from == **name || edge.to == **name);
            (node.health.map_or(State::Good, |health| health.state.min(State::Good)), edge.unwrap_or(usize::MAX))
        });
        nodes.truncate(BOXES_MAX);
        nodes.sort_by_key(|(name, _)| *name);

        let index = |name: &String| nodes.binary_search_by_key(&name, |node| node.0).ok();
        let drawable = || self.edges.iter().filter(|edge| edge.from != edge.to);
        let ends = drawable().filter_map(|edge| Some(((index(&edge.from)?, index(&edge.to)?), edge)));
        let mut edges: Vec<_> = ends.take(EDGES_MAX).collect();
        // The picture stays still while the rates change.
        edges.sort_by_key(|(ends, _)| *ends);
        let omitted = self.nodes.len() - nodes.len() + drawable().count() - edges.len();

        let layout = Layout::new(nodes.len(), &edges.iter().map(|(ends, _)| *ends).collect::<Vec<_>>());
        let width = layout.columns.iter().max().unwrap_or(&0) * COLUMN_STEP + WIDTH + 2;
        let height = layout.centres.iter().max().unwrap_or(&0) + HEIGHT / 2 + 2;
        html! {
            div.scroll role="region" aria-label=(label) tabindex="0" {
                svg.map.fitted[width <= FITTED_WIDTH_MAX] width=(width) height=(height) viewBox=(format!("0 0 {width} {height}")) role="group" aria-label=(label) {
                    @for (((from, _), edge), path) in edges.iter().zip(&layout.paths) {
                        // An arrow to the left runs lower, so that it hides none to the right.
                        g class={ "call " (edge.class) } transform=[(path[0] != *from).then_some("translate(0 9)")] {
                            title { (edge.tooltip) }
                            path.wire d=(layout.line(path)) {}
                            path.arrow d=(layout.arrow(path, *from)) {}
                        }
                    }
                    @for (item, (name, node)) in nodes.iter().enumerate() {
                        (draw_node(name, node, (layout.left(item), layout.centres[item] - HEIGHT / 2)))
                    }
                }
            }
            @if omitted > 0 { p.faint { (show::count(omitted as u64)) " more boxes and arrows are not shown. The table lists all calls." } }
        }
    }
}

impl Layout {
    fn new(boxes: usize, edges: &[(usize, usize)]) -> Layout {
        let mut columns = columns_of(boxes, edges);
        let mut paths = Vec::new();
        for &(from, to) in edges {
            let (left, right) = if columns[from] < columns[to] { (from, to) } else { (to, from) };
            let first_lane = columns.len();
            columns.extend(columns[left] + 1..columns[right]);
            paths.push([left].into_iter().chain(first_lane..columns.len()).chain([right]).collect::<Vec<_>>());
        }
        let mut predecessors = vec![Vec::new(); columns.len()];
        for pair in paths.iter().flat_map(|path| path.windows(2)) {
            predecessors[pair[1]].push(pair[0]);
        }

        // Ordering a column by the mean height of each item's predecessors avoids most crossings.
        let mut centres = vec![0; columns.len()];
        for column in 0..boxes {
            let mut items: Vec<usize> = (0..columns.len()).filter(|item| columns[*item] == column).collect();
            items.sort_by_cached_key(|item| {
                let sum: usize = predecessors[*item].iter().map(|other| centres[*other]).sum();
                (sum.checked_div(predecessors[*item].len()), paths.iter().all(|path| path[0] != *item))
            });
            let mut top = 2;
            for item in items {
                let height = if item < boxes { HEIGHT } else { 0 };
                centres[item] = top + height / 2;
                top += height + GAP;
            }
        }
        Layout { columns, centres, paths }
    }

    fn left(&self, item: usize) -> usize {
        self.columns[item] * COLUMN_STEP + 1
    }

    fn line(&self, path: &[usize]) -> String {
        let mut line = format!("M{} {}", self.left(path[0]) + WIDTH, self.centres[path[0]]);
        for pair in path.windows(2) {
            let [x1, x2] = [self.left(pair[0]) + WIDTH, self.left(pair[1])];
            let [y1, y2] = [self.centres[pair[0]], self.centres[pair[1]]];
            let middle = x1.midpoint(x2);
            let _ = write!(line, "H{}C{middle} {y1} {middle} {y2} {} {y2}H{x2}", x1 + 7, x2 - 7);
        }
        line
    }

    fn arrow(&self, path: &[usize], from: usize) -> String {
        let [first, last] = [path[0], path[path.len() - 1]];
        if first == from {
            format!("M{} {}l-8 -4v8z", self.left(last), self.centres[last])
        } else {
            format!("M{} {}l8 -4v8z", self.left(first) + WIDTH, self.centres[first])
        }
    }
}

/// Returns each box's column, so that the ends of an edge are in different ones.
fn columns_of(boxes: usize, edges: &[(usize, usize)]) -> Vec<usize> {
    let mut columns: Vec<Option<usize>> = vec![None; boxes];
    for _ in 0..boxes {
        // A box waits for its callers. A cycle is entered at a box that already has one.
        let priority = |item: &usize| {
            let callers = || edges.iter().filter(|edge| edge.1 == *item).map(|edge| columns[edge.0]);
            let is_leaf = edges.iter().all(|edge| edge.0 != *item);
            let waiting = callers().filter(Option::is_none).count();
            (waiting > 0, is_leaf, waiting == callers().count(), waiting)
        };
        let Some(next) = (0..boxes).filter(|item| columns[*item].is_none()).min_by_key(priority) else { break };
        let neighbours = edges.iter().filter(|edge| edge.0 == next || edge.1 == next).flat_map(|edge| [edge.0, edge.1]);
        columns[next] = Some(neighbours.filter_map(|other| columns[other]).max().map_or(0, |column| column + 1));
    }
    columns.into_iter().flatten().collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn callees_follow_their_callers_even_in_a_cycle() {
        assert_eq!(columns_of(5, &[(3, 2), (2, 1), (1, 2), (1, 0)]), [3, 2, 1, 0, 0]);
        assert_eq!(columns_of(2, &[(0, 1), (1, 0)]), [0, 1]);
    }

    #[test]
    fn an_edge_that_skips_a_column_passes_beside_its_boxes() {
        let layout = Layout::new(3, &[(0, 1), (1, 2), (0, 2)]);
        assert_eq!(layout.paths[2], [0, 3, 2]);
        assert!(layout.centres[3].abs_diff(layout.centres[1]) > HEIGHT / 2);
    }
}
