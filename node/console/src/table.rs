//! Tables that are sorted and paginated on the server, so that they need no script.

use std::cmp::Ordering;

use maud::{Html, html};

use crate::query::Query;
use crate::show;

/// Maximum number of rows on a page.
pub(crate) const ROWS_MAX: usize = 50;

/// A cell with more characters wraps, so that long names do not push columns out of view.
const UNWRAPPED_CHARS_MAX: usize = 16;

/// A row's sort key in one column.
#[derive(Clone, Debug, PartialEq, PartialOrd)]
pub(crate) enum Key {
    Number(f64),
    Text(String),
}

struct Column<'a, T> {
    title: &'static str,
    is_number: bool,
    key: Option<Box<dyn Fn(&T) -> Key + 'a>>,
    cell: Box<dyn Fn(&T) -> Html + 'a>,
}

/// The columns of a table of `T`.
pub(crate) struct Table<'a, T> {
    caption: &'static str,
    columns: Vec<Column<'a, T>>,
    row_key: Option<Box<dyn Fn(&T) -> String + 'a>>,
}

/// One page of rows.
pub(crate) struct Selection<T> {
    pub(crate) rows: Vec<T>,
    page: usize,
    total: usize,
    /// Whether all rows were sorted as requested before this page was selected.
    is_sorted: bool,
}

impl<'a, T> Table<'a, T> {
    /// `caption` is the table's name for screen readers.
    pub(crate) fn new(caption: &'static str) -> Table<'a, T> {
        Table { caption, columns: Vec::new(), row_key: None }
    }

    /// Identifies the rows, so that a live update keeps each one's focus and expanded text.
    pub(crate) fn keyed(self, key: impl Fn(&T) -> String + 'a) -> Table<'a, T> {
        Table { row_key: Some(Box::new(key)), ..self }
    }

    /// A column of text, sorted by `key`.
    pub(crate) fn text(
        self,
        title: &'static str,
        key: impl Fn(&T) -> String + 'a,
        cell: impl Fn(&T) -> Html + 'a,
    ) -> Table<'a, T> {
        self.column(title, false, Some(Box::new(move |row| Key::Text(key(row).to_lowercase()))), Box::new(cell))
    }

    /// A column of numbers. `None` is shown as unknown.
    pub(crate) fn number(
        self,
        title: &'static str,
        value: impl Fn(&T) -> Option<f64> + Clone + 'a,
        shown: impl Fn(f64) -> String + 'a,
    ) -> Table<'a, T> {
        let key = value.clone();
        let cell = move |row: &T| html! { (value(row).map_or_else(|| show::UNKNOWN.into(), &shown)) };
        self.column(title, true, Some(Box::new(move |row| Key::Number(key(row).unwrap_or(-1.0)))), Box::new(cell))
    }

    /// A column of whole numbers.
    pub(crate) fn count(self, title: &'static str, value: impl Fn(&T) -> Option<u64> + Clone + 'a) -> Table<'a, T> {
        self.number(title, move |row| value(row).map(|value| value as f64), |value| show::count(value as u64))
    }

    /// A column that cannot be sorted.
    pub(crate) fn plain(self, title: &'static str, cell: impl Fn(&T) -> Html + 'a) -> Table<'a, T> {
        self.column(title, false, None, Box::new(cell))
    }

    fn column(
        mut self,
        title: &'static str,
        is_number: bool,
        key: Option<Box<dyn Fn(&T) -> Key + 'a>>,
        cell: Box<dyn Fn(&T) -> Html + 'a>,
    ) -> Table<'a, T> {
        self.columns.push(Column { title, is_number, key, cell });
        self
    }

    /// Sorts the rows and selects the requested page.
    pub(crate) fn select(&self, query: &Query, mut rows: Vec<T>) -> Selection<T> {
        let is_sorted = self.sort(query, &mut rows);
        let total = rows.len();
        let pages = total.div_ceil(ROWS_MAX).max(1);
        let page = usize::try_from(query.number("page").unwrap_or(1)).unwrap_or(pages).clamp(1, pages);
        let rows = rows.into_iter().skip((page - 1) * ROWS_MAX).take(ROWS_MAX).collect();
        Selection { rows, page, total, is_sorted }
    }

    /// Returns false if the table has no such column.
    fn sort(&self, query: &Query, rows: &mut [T]) -> bool {
        let (name, is_descending) = requested_sort(query);
        let column = self.columns.iter().find(|column| column.title == name);
        let Some(key) = column.and_then(|column| column.key.as_ref()) else { return false };
        rows.sort_by(|a, b| {
            let order = key(a).partial_cmp(&key(b)).unwrap_or(Ordering::Equal);
            if is_descending { order.reverse() } else { order }
        });
        true
    }

    /// Sorts the rows and renders the requested page.
    pub(crate) fn render(&self, query: &Query, rows: Vec<T>) -> Html {
        self.render_selected(query, self.select(query, rows))
    }

    /// Renders all rows on one page, for a list that is short or already paginated.
    pub(crate) fn render_all(&self, query: &Query, rows: Vec<T>) -> Html {
        let total = rows.len().min(ROWS_MAX);
        self.render_selected(query, Selection { rows, page: 1, total, is_sorted: true })
    }

    /// Renders a page of rows that was already selected, possibly by a table with other columns.
    pub(crate) fn render_selected(&self, query: &Query, mut selection: Selection<T>) -> Html {
        let is_partly_sorted =
            self.sort(query, &mut selection.rows) && !selection.is_sorted && selection.total > ROWS_MAX;
        html! {
            div.scroll role="region" aria-label=(self.caption) tabindex="0" {
                table {
                    thead { tr { @for column in &self.columns { (self.head(query, column)) } } }
                    tbody {
                        @for row in &selection.rows {
                            tr data-key=[self.row_key.as_ref().map(|key| key(row))] { @for column in &self.columns {
                                @let cell = (column.cell)(row);
                                // A narrow window shows the label above the cell.
                                @if column.is_number { td data-label=(column.title) class="n" { (cell) } }
                                @else if text_length(&cell) > UNWRAPPED_CHARS_MAX { td data-label=(column.title) class="long" { (cell) } }
                                @else { td data-label=(column.title) { (cell) } }
                            } }
                        }
                    }
                }
            }
            @if is_partly_sorted { p.faint { "Only the rows of this page are sorted by this column." } }
            (selection.pager(query))
        }
    }

    fn head(&self, query: &Query, column: &Column<'_, T>) -> Html {
        let (name, is_descending) = requested_sort(query);
        let is_sorted = column.key.is_some() && name == column.title;
        let order = if is_descending { "descending" } else { "ascending" };
        // Numbers are sorted in descending order first.
        let next = if is_sorted { !is_descending } else { column.is_number };
        let by = format!("{}{}", if next { "-" } else { "" }, column.title);
        html! {
            th.n[column.is_number] scope="col" aria-sort=[is_sorted.then_some(order)] {
                @if column.key.is_some() {
                    a href=(query.with(&[("sort", &by), ("page", "")])) { (column.title) }
                } @else { (column.title) }
            }
        }
    }
}

/// Returns the number of characters outside tags. Text and attributes have their angle brackets escaped.
fn text_length(markup: &Html) -> usize {
    markup
        .clone()
        .into_string()
        .split('<')
        .map(|part| part.rsplit('>').next().unwrap_or_default().chars().count())
        .sum()
}

/// Returns the title of the sort column, and whether the order is descending.
fn requested_sort(query: &Query) -> (&str, bool) {
    let by = query.get("sort");
    by.strip_prefix('-').map_or((by, false), |name| (name, true))
}

impl<T> Selection<T> {
    /// Converts the rows and keeps the page.
    pub(crate) fn map<U>(self, known: impl FnMut(T) -> U) -> Selection<U> {
        let Selection { rows, page, total, is_sorted } = self;
        Selection { rows: rows.into_iter().map(known).collect(), page, total, is_sorted }
    }

    /// Links to the pages before and after this one, if there are any.
    pub(crate) fn pager(&self, query: &Query) -> Html {
        let first = (self.page - 1) * ROWS_MAX;
        let last = first + self.rows.len();
        let page = |number: usize| query.with(&[("page", &number.to_string())]);
        html! {
            @if self.total > ROWS_MAX {
                nav.pager aria-label="Pages" {
                    @if self.page > 1 { a rel="prev" href=(page(self.page - 1)) { "← Previous" } }
                    span { (first + 1) "–" (last) " of " (show::count(self.total as u64)) }
                    @if last < self.total { a rel="next" href=(page(self.page + 1)) { "Next →" } }
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn page(at: &str, rows: u64) -> String {
        let table = Table::new("Numbers").count("value", |row: &u64| Some(*row));
        table.render(&Query::new(&at.parse().unwrap()), (0..rows).collect()).into_string()
    }

    #[test]
    fn rows_are_sorted_and_cut_into_pages() {
        let first = page("/console?sort=-value", 120);
        assert!(first.contains(">119</td>") && !first.contains(">69<"), "{first}");
        assert!(first.contains("aria-sort=\"descending\"") && first.contains("1–50 of 120"), "{first}");
        assert!(first.contains("href=\"/console?sort=-value&amp;page=2\""), "{first}");
        let last = page("/console?page=99", 120);
        assert!(last.contains(">119<") && last.contains("101–120 of 120") && !last.contains("rel=\"next\""), "{last}");
        assert!(!page("/console", 50).contains("pager"), "one page needs no links");
    }
}
