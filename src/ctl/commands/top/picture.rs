//! Draws the state of `top`, from 80 columns and 24 lines on without loss, and on less as far as it fits.

use super::lag_history::{COLUMN_SECONDS, MAX_COLUMNS};
use super::state::{MemberRow, TopEvent, TopState};
use crate::commands::health::{self, Health};
use crate::model::dynamic_settings;
use crate::output::cluster_document::api_document;
use crate::output::cluster_table::floating_address_lines;
use ratatui::Frame;
use ratatui::layout::{Constraint, Layout, Rect};
use ratatui::style::{Color, Style, Stylize};
use ratatui::text::Line;
use ratatui::widgets::{Block, Borders, Paragraph, Row, Table, TableState};
use unicode_width::UnicodeWidthStr;

/// Widths of the columns between the name and the graph: role, state, timeline, lag.
const WIDTHS: [usize; 4] = [14, 16, 3, 7];
/// The longest name that is shown whole.
const LONGEST_NAME: usize = 24;
const KEYS: &str = "↑↓ choose   s switchover to it   r restart it   p pause or resume   q quit";

/// Draws everything.
pub fn draw(frame: &mut Frame<'_>, state: &TopState) {
    let area = frame.area();
    let width = usize::from(area.width);
    let (health, attention) = state.attention();
    let attention: Vec<String> = attention.iter().flat_map(|text| wrap_text(text, width)).collect();
    let foot = footer_lines(state, width, usize::from(area.height) / 2);
    let mut header = vec![header_line(state, health)];
    // A promise from an old view may be false.
    let note = health::survival_note(health, &state.survival).filter(|_| state.outdated.is_none());
    header.extend(note.into_iter().flat_map(|text| wrap_text(text, width)).map(Line::from));
    if state.outdated.is_none() {
        let holders = floating_address_lines(&state.view, &api_document("", &state.view).members);
        header.extend(
            holders.lines().skip(1).flat_map(|text| wrap_text(text.trim(), width)).map(Line::from),
        );
    }
    // Each part but the first and the last has a line above it.
    let parts = [header.len(), state.rows.len() + 2, attention.len() + 1, foot.len()];
    let [head, members, notes, events, bottom] = areas(area, parts);
    frame.render_widget(Paragraph::new(header), head);
    draw_members(frame, members, state);
    if !attention.is_empty() {
        let lines = truncate_lines(attention, usize::from(notes.height).saturating_sub(1));
        let lines: Vec<Line<'_>> = lines.into_iter().map(|line| line.yellow().into()).collect();
        frame.render_widget(Paragraph::new(lines).block(section("attention")), notes);
    }
    let lines = state.events.iter().flat_map(|event| event_lines(event, width));
    let lines: Vec<Line<'_>> = lines.take(usize::from(events.height)).collect();
    frame.render_widget(Paragraph::new(lines).block(section("what happened")), events);
    frame.render_widget(Paragraph::new(foot), bottom);
}

/// Divides the screen: header, members, attention, events, and the keys or a question. A question and the members
/// get their place first, and the events what is left.
fn areas(area: Rect, [head, members, attention, foot]: [usize; 4]) -> [Rect; 5] {
    let total = usize::from(area.height);
    let foot = foot.min(total);
    let head = head.min((total - foot).div_ceil(4));
    let left = total - foot - head;
    let members = members.min(left * 2 / 3);
    let attention = if attention > 1 { attention.min((left - members) * 2 / 3) } else { 0 };
    let events = left - members - attention;
    let length = |lines| Constraint::Length(u16::try_from(lines).unwrap_or(u16::MAX));
    Layout::vertical([head, members, attention, events, foot].map(length)).areas(area)
}

fn section(title: &str) -> Block<'_> {
    Block::new().borders(Borders::TOP).title(format!(" {title} ")).border_style(Color::DarkGray)
}

fn header_line(state: &TopState, health: Health) -> Line<'static> {
    let (text, colour) = match (&state.outdated, health) {
        (Some(_), _) => ("out of date".to_owned(), Color::Red),
        (None, Health::Healthy) => (health::summary(&state.view), Color::Green),
        (None, Health::Degraded) => ("degraded".to_owned(), Color::Yellow),
        (None, Health::NoLeader) => ("no leader".to_owned(), Color::Red),
        (None, Health::NoWrites) => ("no writes".to_owned(), Color::Red),
        (None, Health::Unknown) => ("unknown".to_owned(), Color::Red),
    };
    Line::from(vec![state.cluster.clone().bold(), "   ".into(), text.fg(colour)])
}

fn draw_members(frame: &mut Frame<'_>, area: Rect, state: &TopState) {
    let longest = state.rows.iter().map(|row| row.label.width()).max().unwrap_or(0);
    let name = longest.clamp(6, LONGEST_NAME);
    let fixed = name + WIDTHS.iter().sum::<usize>() + WIDTHS.len() + 1;
    let graph = usize::from(area.width).saturating_sub(fixed).min(MAX_COLUMNS);
    let limit = dynamic_settings::read(&state.view).maximum_lag_on_failover;
    let minutes = graph as u64 * COLUMN_SECONDS / 60;
    let titles = [
        "member".to_owned(),
        "role".to_owned(),
        "state".to_owned(),
        " TL".to_owned(),
        "    lag".to_owned(),
        format!("{minutes} min, █ {}", format_size(limit)),
    ];
    let rows = state.rows.iter().map(|row| {
        let graph = state.lags.graph(&row.name, limit, graph);
        let lag = match row.lag {
            Some(lag) => format_size(lag),
            None if row.is_leader => String::new(),
            None => "unknown".to_owned(),
        };
        let timeline = row.timeline.map(|timeline| timeline.to_string()).unwrap_or_default();
        Row::new([
            row.label.clone(),
            row.role.clone(),
            row.state.clone(),
            format!("{timeline:>3}"),
            format!("{lag:>7}"),
            graph,
        ])
        .style(if state.outdated.is_some() {
            Color::DarkGray
        } else {
            colour(row, limit)
        })
    });
    let widths = [name].into_iter().chain(WIDTHS).chain([graph]);
    let widths = widths.map(|width| Constraint::Length(u16::try_from(width).unwrap_or(u16::MAX)));
    let table = Table::new(rows, widths)
        .header(Row::new(titles).style(Style::new().bold()))
        .row_highlight_style(Style::new().reversed())
        .block(Block::new().borders(Borders::TOP).border_style(Color::DarkGray));
    let mut selected = TableState::new().with_selected(state.selected_row());
    frame.render_stateful_widget(table, area, &mut selected);
}

fn colour(row: &MemberRow, limit: u64) -> Color {
    match row.state.as_str() {
        "running" if row.is_leader => Color::Green,
        "streaming" if row.lag.is_some_and(|lag| lag > limit) => Color::Yellow,
        "streaming" => Color::Reset,
        _ => Color::Yellow,
    }
}

fn event_lines(event: &TopEvent, width: usize) -> Vec<Line<'static>> {
    let indent = event.at.len().max(14) + 1;
    let texts = wrap_text(&event.text, width.saturating_sub(indent)).into_iter();
    let line = |(number, text): (usize, String)| {
        let at = if number == 0 { event.at.as_str() } else { "" };
        Line::from(vec![format!("{at:<indent$}").dark_gray(), text.into()])
    };
    texts.enumerate().map(line).collect()
}

/// Returns the last lines: the open question with its plan, the answer to the last key, or the keys.
fn footer_lines(state: &TopState, width: usize, longest: usize) -> Vec<Line<'static>> {
    let Some(question) = &state.question else {
        return vec![match &state.notice {
            Some(notice) => notice.clone().yellow().into(),
            None => KEYS.dark_gray().into(),
        }];
    };
    let plan = match &question.plan {
        Some(plan) => plan.iter().flat_map(|line| wrap_text(line, width)).collect(),
        None => vec!["asking the members what it will do ...".to_owned()],
    };
    let rule: Line<'static> = "─".repeat(width).dark_gray().into();
    let prompt = wrap_text(&format!("{}  y: yes   n: no", question.operation.question()), width);
    let plan =
        truncate_lines(plan, longest.saturating_sub(prompt.len() + 1)).into_iter().map(Line::from);
    let prompt = prompt.into_iter().map(|line| line.bold().into());
    std::iter::once(rule).chain(plan).chain(prompt).collect()
}

/// Returns as many lines as fit, and tells that there are more.
fn truncate_lines(mut lines: Vec<String>, height: usize) -> Vec<String> {
    if lines.len() > height {
        let more = lines.len() + 1 - height.max(1);
        lines.truncate(height.saturating_sub(1));
        lines.push(format!("... {more} more lines"));
        lines.truncate(height);
    }
    lines
}

/// Breaks a text at spaces. What follows is indented.
fn wrap_text(text: &str, width: usize) -> Vec<String> {
    let mut lines = Vec::new();
    let mut line = String::new();
    for word in text.split_inclusive([' ', '\n']) {
        let is_full = line.width() + word.trim_end().width() > width;
        if is_full && !line.trim().is_empty() {
            lines.push(std::mem::replace(&mut line, "    ".to_owned()));
        }
        line.push_str(&word.replace('\n', " "));
    }
    lines.push(line);
    lines
}

/// Formats a number of bytes in at most seven characters.
fn format_size(bytes: u64) -> String {
    let mut size = bytes as f64;
    let mut unit = "B";
    for larger in ["kB", "MB", "GB", "TB"] {
        if size < 1024.0 {
            break;
        }
        size /= 1024.0;
        unit = larger;
    }
    if size < 10.0 && size.fract() >= 0.05 {
        format!("{size:.1} {unit}")
    } else {
        format!("{size:.0} {unit}")
    }
}

#[cfg(test)]
mod tests {
    use super::super::state::TopKey;
    use super::*;
    use crate::model::cluster_health::tests::complete_cluster;
    use hathi_dcs::ClusterView;
    use ratatui::Terminal;
    use ratatui::backend::TestBackend;
    use serde_json::{Value, json};
    use std::time::Duration;

    /// Returns what the terminal shows, without the spaces at the ends of lines.
    fn drawn(state: &TopState, width: u16, height: u16) -> String {
        let mut terminal = Terminal::new(TestBackend::new(width, height)).unwrap();
        terminal.draw(|frame| draw(frame, state)).unwrap();
        let buffer = terminal.backend().buffer();
        let cells = buffer.content().chunks(usize::from(width.max(1)));
        let line = |cells: &[ratatui::buffer::Cell]| {
            let line: String = cells.iter().map(|cell| cell.symbol()).collect();
            line.trim_end().to_owned() + "\n"
        };
        cells.map(line).collect()
    }

    fn replica(lsn: u64, tags: Value) -> Option<Value> {
        Some(json!({
            "state": "running", "role": "replica", "timeline": 2, "replication_state": "streaming",
            "receive_lsn": lsn, "tags": tags, "api_url": "http://h:8008/patroni",
        }))
    }

    fn history() -> (&'static str, Option<Value>) {
        ("history", Some(json!([[1, 5, "x", "2026-11-23T20:36:24+00:00", "p1"]])))
    }

    fn view(lag: u64) -> ClusterView {
        let optime = 90_000_000;
        complete_cluster(&[
            ("status", Some(json!({"optime": optime}))),
            ("members/p2", replica(optime - lag, json!({}))),
            ("members/p3", replica(optime, json!({"replicatefrom": "p2"}))),
            history(),
        ])
    }

    /// Returns a state with a past of three minutes, and with times that do not depend on the machine.
    fn state() -> TopState {
        let mut state = TopState::new("demo", view(0));
        for (second, lag) in [(60, 300_000), (120, 2_500_000), (130, 700_000), (150, 0)] {
            state.observe(Ok(view(lag)), Duration::from_secs(second));
        }
        state.events.iter_mut().for_each(|event| event.at = "11-23 20:36:24".to_owned());
        state
    }

    #[test]
    fn a_healthy_cluster_fits_80_by_24() {
        let expected = "\
────────────────────────────────────────────────────────────────────────────────
member role           state             TL     lag 4 min, █ 1 MB
p1     Leader         running            2
+ p2   Standby        streaming          2     0 B              ▁     ▃     █▅ ▁
  + p3 Standby        streaming          2     0 B              ▁     ▁     ▁▁ ▁
 what happened ─────────────────────────────────────────────────────────────────
11-23 20:36:24 p1 became the leader, after timeline 1
";
        let state = state();
        assert!(state.survival.summary.starts_with("The cluster survives "));
        let note = wrap_text(&state.survival.summary, 80);
        let gap = "\n".repeat(15 - note.len());
        let note: String = note.iter().map(|line| line.trim_end().to_owned() + "\n").collect();
        let expected = format!("demo   p1 leads, 2 standbys stream\n{note}{expected}{gap}{KEYS}\n");
        assert_eq!(drawn(&state, 80, 24), expected);
    }

    #[test]
    fn a_question_shows_its_plan() {
        let mut state = state();
        let record = json!({"state": "stopped", "role": "replica", "pending_restart": true});
        let degraded = complete_cluster(&[("members/p3", Some(record)), history()]);
        state.observe(Ok(degraded), Duration::from_secs(155));
        state.events.iter_mut().for_each(|event| event.at = "11-23 20:36:24".to_owned());
        state.handle_key(TopKey::Down);
        state.handle_key(TopKey::Switchover);
        assert!(drawn(&state, 80, 24).contains("asking the members"));
        let long = "  p3 cannot lead: a reason that is much longer than what fits into one line of a terminal";
        state.set_plan(vec!["Plan of the switchover:".to_owned(), long.to_owned()]);
        let text = drawn(&state, 80, 24);
        let expected = format!(
            "{}\n{}",
            "─".repeat(80),
            "\
Plan of the switchover:
  p3 cannot lead: a reason that is much longer than what fits into one line of a
    terminal
Switch over from p1 to p2?  y: yes   n: no
"
        );
        assert!(text.ends_with(&expected), "{text}");
        for line in [
            "demo   degraded",
            "p3 does not stream (state: stopped)",
            "p3 needs a restart for a parameter",
            "11-23 20:36:24 p1 became the leader, after timeline 1",
        ] {
            assert!(text.lines().any(|drawn| drawn == line), "{line:?} is missing in\n{text}");
        }
    }

    /// Draws on terminals of every size, also without members: nothing panics, and the question stays.
    #[test]
    fn any_size_can_be_drawn_on() {
        let mut asking = state();
        asking.handle_key(TopKey::Restart);
        asking.set_plan((0..30).map(|number| format!("line {number}")).collect());
        let empty = TopState::new("", ClusterView::default());
        for (width, height) in [(0, 0), (1, 1), (5, 3), (30, 7), (80, 10), (300, 90)] {
            drawn(&empty, width, height);
            let text = drawn(&asking, width, height);
            assert!(width < 80 || text.contains("Restart PostgreSQL on p1?  y: yes"), "{text}");
        }
    }

    #[test]
    fn a_stored_event_is_shown_once_as_it_is_now() {
        let mut state = state();
        for what in ["p2 died", "PostgreSQL crashed on p2"] {
            let events = json!([{"at": "2026-11-24T12:00:00Z", "kind": "failover", "what": what, "writes_stopped_ms": 2000}]);
            state.observe(
                Ok(complete_cluster(&[("events", Some(events))])),
                Duration::from_secs(160),
            );
            let text = drawn(&state, 80, 24);
            assert!(text.contains(&format!("{what}; writes stopped for 2 s")), "{text}");
            assert_eq!(text.matches("writes stopped").count(), 1, "{text}");
        }
    }

    #[test]
    fn an_old_view_is_marked() {
        let mut state = state();
        let error = crate::outcome::CtlError::refused("no answer from etcd");
        state.observe(Err(error), Duration::from_secs(160));
        let text = drawn(&state, 80, 24);
        assert!(text.starts_with("demo   out of date\n─"), "{text}");
        assert!(text.contains("\nno answer from etcd\n"), "{text}");
    }

    #[test]
    fn sizes_have_seven_characters_at_most() {
        for (bytes, expected) in [
            (0, "0 B"),
            (1023, "1023 B"),
            (1536, "1.5 kB"),
            (1_048_576, "1 MB"),
            (1_073_741_823, "1024 MB"),
        ] {
            assert_eq!(format_size(bytes), expected);
        }
    }
}
