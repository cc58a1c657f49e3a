//! Draws the `weft top` screen: cluster health, the stacked tables and the key help.

use ratatui_core::layout::{Constraint, Layout, Rect};
use ratatui_core::style::{Style, Stylize};
use ratatui_core::terminal::Frame;
use ratatui_core::text::Line;
use ratatui_widgets::block::Block;
use ratatui_widgets::borders::Borders;
use ratatui_widgets::paragraph::{Paragraph, Wrap};
use ratatui_widgets::table::{self, Row};
use weft_cli_base::terminal::cell;

use super::keys::Key;
use super::{TABLES, Table, View};

const KEYS: &str = "Tab: next table   ↑ ↓ PgUp PgDn: scroll   q: quit";
/// Maximum number of lines for problems and errors.
const NOTICE_LINES_MAX: usize = 4;
/// Lines above a table's rows: the title and the column headings.
const HEAD_LINES: usize = 2;
/// Columns wider than this are assumed to hold names. On a narrow screen they are truncated, so that numbers are not.
const NUMBER_CHARS_MAX: u16 = 12;

/// The selection and scroll state.
#[derive(Default)]
pub(super) struct Screen {
    /// The index of the table that the scroll keys act on.
    selected: usize,
    /// The first visible row of each table.
    scroll_offsets: [usize; TABLES],
    /// The number of rows that fit in the selected table when it was last drawn.
    page_rows: isize,
}

impl Screen {
    pub(super) fn press(&mut self, key: Key) {
        let first = &mut self.scroll_offsets[self.selected];
        match key {
            Key::NextTable => self.selected = (self.selected + 1) % TABLES,
            Key::PreviousTable => self.selected = (self.selected + TABLES - 1) % TABLES,
            Key::Rows(rows) => *first = first.saturating_add_signed(rows),
            Key::Pages(pages) => *first = first.saturating_add_signed(pages * self.page_rows),
            Key::Quit => {}
        }
    }

    pub(super) fn draw(&mut self, frame: &mut Frame, view: &View) {
        let notices = notices(view);
        let width = usize::from(frame.area().width.max(1));
        let lines = notices.iter().map(|line| line.width().div_ceil(width)).sum::<usize>().min(NOTICE_LINES_MAX);
        let [top, below, middle, bottom] =
            Layout::vertical([length(1), length(lines), Constraint::Fill(1), length(1)]).areas(frame.area());
        frame.render_widget(health(view), top);
        frame.render_widget(Paragraph::new(notices).wrap(Wrap { trim: true }), below);
        let areas: [Rect; TABLES] =
            Layout::vertical(self.heights(view, middle.height.into()).map(length)).areas(middle);
        for (index, (table, area)) in view.tables.iter().zip(areas).enumerate() {
            self.draw_table(frame, index, table, area);
        }
        if view.refresh_error.is_some() {
            frame.buffer_mut().set_style(middle, Style::new().dim());
        }
        frame.render_widget(Line::from(KEYS).dim(), bottom);
    }

    /// Gives each table an equal share of the lines. Unused lines go to the selected table first.
    fn heights(&self, view: &View, lines: usize) -> [usize; TABLES] {
        let wanted = view.tables.each_ref().map(|it| if it.rows.is_empty() { 1 } else { HEAD_LINES + it.rows.len() });
        let mut heights = wanted.map(|wanted| wanted.min(lines / TABLES));
        for index in std::iter::once(self.selected).chain(0..TABLES) {
            let left = lines - heights.iter().sum::<usize>();
            heights[index] = wanted[index].min(heights[index] + left);
        }
        heights
    }

    fn draw_table(&mut self, frame: &mut Frame, index: usize, table: &Table, area: Rect) {
        let all = table.rows.len();
        let visible_rows = usize::from(area.height).saturating_sub(HEAD_LINES);
        let first = self.scroll_offsets[index].min(all.saturating_sub(visible_rows));
        self.scroll_offsets[index] = first;
        let mut title = Line::from(match visible_rows {
            1.. if visible_rows < all => {
                format!(" {}: {} to {} of {all} ", table.title, first + 1, first + visible_rows)
            }
            _ => format!(" {}: {all} ", table.title),
        });
        if index == self.selected {
            self.page_rows = visible_rows.cast_signed();
            title = title.reversed();
        }
        let width = |(at, name): (usize, &&str)| {
            let chars = table.rows.iter().map(|row| row[at].len()).fold(name.len(), usize::max);
            let chars = u16::try_from(chars).unwrap_or(u16::MAX);
            if chars > NUMBER_CHARS_MAX { Constraint::Max(chars) } else { Constraint::Length(chars) }
        };
        let rows =
            table.rows.iter().skip(first).take(visible_rows).map(|row| Row::new(row.iter().map(|text| cell(text))));
        let drawn = table::Table::new(rows, table.columns.iter().enumerate().map(width))
            .header(Row::new(table.columns.iter().map(|name| name.to_uppercase())).bold())
            .column_spacing(2)
            .block(Block::new().borders(Borders::TOP).title(title));
        frame.render_widget(drawn, area);
    }
}

fn length(lines: usize) -> Constraint {
    Constraint::Length(u16::try_from(lines).unwrap_or(u16::MAX))
}

fn health(view: &View) -> Line<'_> {
    let status = &view.status;
    let verdict = match (&view.refresh_error, status.healthy) {
        (Some(_), _) => "no response".red(),
        (None, true) => "healthy".green(),
        (None, false) => "not healthy".yellow(),
    };
    let figures = format!(
        "   {} of {} nodes alive   {} of {} shards owned   reported by {}",
        status.members_alive, status.members_total, status.shards_owned, status.shards_total, status.node
    );
    Line::from(vec![verdict.bold(), cell(&figures).into()])
}

/// Returns the refresh error if there is one, and the cluster's problems otherwise.
fn notices(view: &View) -> Vec<Line<'_>> {
    match &view.refresh_error {
        Some(trouble) => vec![Line::from(format!("retrying: {}", cell(trouble))).red()],
        None => {
            let problems = view.status.problems.iter().chain(&view.call_notices);
            problems.map(|problem| Line::from(cell(problem)).yellow()).collect()
        }
    }
}

#[cfg(test)]
mod tests {
    use ratatui_core::backend::TestBackend;
    use ratatui_core::terminal::Terminal;
    use weft_sdk::ClusterStatus;

    use super::*;

    /// A healthy cluster of one node with 30 topics.
    fn test_view() -> View {
        let table = |title, rows: usize| {
            let row = |at: usize| vec![format!("{title}-{at}"), format!("{at}.0/s")];
            Table { title, columns: &["name", "rate"], rows: (1..=rows).map(row).collect() }
        };
        let status = ClusterStatus {
            healthy: true,
            node: "n1".into(),
            members_alive: 1,
            members_total: 1,
            shards_owned: 8,
            shards_total: 8,
            ..ClusterStatus::default()
        };
        let tables = [table("nodes", 1), table("topics", 30), table("groups", 0), table("services", 0)];
        View { status, tables, call_notices: Vec::new(), refresh_error: None }
    }

    /// Draws a screen of this size and returns its lines, without the horizontal rules.
    fn drawn(screen: &mut Screen, view: &View, (width, height): (u16, u16)) -> Vec<String> {
        let mut terminal = Terminal::new(TestBackend::new(width, height)).expect("it cannot fail");
        let buffer = terminal.draw(|frame| screen.draw(frame, view)).expect("it cannot fail").buffer;
        let line = |y| (0..width).map(|x| buffer[(x, y)].symbol()).collect::<String>();
        (0..height).map(|y| line(y).trim_matches([' ', '─']).to_owned()).collect()
    }

    #[test]
    fn health_and_all_tables_share_the_screen() {
        let lines = [
            "healthy   1 of 1 nodes alive   8 of 8 shards owned   reported by n1",
            "nodes: 1",
            "NAME     RATE",
            "nodes-1  1.0/s",
            "topics: 1 to 5 of 30",
            "NAME       RATE",
            "topics-1   1.0/s",
            "topics-2   2.0/s",
            "topics-3   3.0/s",
            "topics-4   4.0/s",
            "topics-5   5.0/s",
            "groups: 0",
            "services: 0",
            KEYS,
        ];
        assert_eq!(drawn(&mut Screen::default(), &test_view(), (80, 14)), lines);
    }

    #[test]
    fn selected_table_scrolls_within_bounds() {
        let mut screen = Screen::default();
        let view = test_view();
        for (key, first) in [
            (Key::Rows(1), 1),
            (Key::NextTable, 1),
            (Key::Rows(1), 2),
            (Key::Pages(1), 7),
            (Key::Rows(isize::MAX), 26),
            (Key::Rows(-1), 25),
            (Key::Rows(isize::MIN), 1),
            (Key::PreviousTable, 1),
            (Key::Rows(1), 1),
        ] {
            screen.press(key);
            let lines = drawn(&mut screen, &view, (80, 14));
            assert_eq!(lines[4], format!("topics: {first} to {} of 30", first + 4), "{key:?}");
            assert!(lines[6].starts_with(&format!("topics-{first} ")), "{key:?}: {lines:?}");
        }
    }

    #[test]
    fn shows_problems_above_latest_tables() {
        let mut view = test_view();
        view.status.healthy = false;
        view.status.problems = vec!["n2 is down".into()];
        let lines = drawn(&mut Screen::default(), &view, (80, 24));
        assert!(lines[0].starts_with("not healthy") && lines[1] == "n2 is down", "{lines:?}");
        view.refresh_error = Some("connection refused".into());
        let lines = drawn(&mut Screen::default(), &view, (80, 24));
        assert!(lines[0].starts_with("no response"), "{lines:?}");
        assert_eq!([&lines[1], &lines[4]], ["retrying: connection refused", "nodes-1  1.0/s"]);
    }

    #[test]
    fn control_characters_are_escaped() {
        let mut view = test_view();
        view.status.problems = vec!["a\x1b[2J\u{202e}b".into()];
        assert_eq!(drawn(&mut Screen::default(), &view, (80, 24))[1], r"a\u001b[2J\u202eb");
    }

    #[test]
    fn truncates_names_first_and_draws_at_any_size() {
        let mut view = test_view();
        view.tables[0].rows[0][0] = "n".repeat(128);
        assert_eq!(drawn(&mut Screen::default(), &view, (20, 14))[3], format!("{}  1.0/s", "n".repeat(13)));
        for size in [(0, 0), (1, 1), (3, 5), (80, 2)] {
            assert_eq!(drawn(&mut Screen::default(), &view, size).len(), usize::from(size.1));
        }
    }
}
