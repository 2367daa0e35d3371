//! The live view: the members, the last events, commands to try, and keys that make the primary
//! fail. The data comes from `watch`.

use super::EndSignals;
use super::watch::{ClusterWatch, HistoryEvent, POLL_INTERVAL};
use crate::cli::demo::cluster_status::{ClusterStatus, MemberStatus};
use crate::cli::demo::layout::{ClusterLayout, NodePlan, SUPERUSER};
use crate::cli::demo::supervisor::{Failure, Supervisor};
use anyhow::Context;
use ratatui::Frame;
use ratatui::crossterm::event::{self, Event as Input, KeyCode, KeyEventKind, KeyModifiers};
use ratatui::layout::{Constraint, Layout, Rect};
use ratatui::style::{Color, Modifier, Style, Stylize};
use ratatui::text::Line;
use ratatui::widgets::{Block, Borders, Paragraph, Row, Table, Wrap};
use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::sync::mpsc;

/// Number of events that are kept; the screen shows the newest that fit.
const MAX_EVENTS: usize = 200;
/// Height of the commands to try, with their title; constant, so that nothing moves while there is
/// no leader.
const COMMANDS_HEIGHT: u16 = 6;
/// Height of the interruptions with their title: two entries of two lines.
const INTERRUPTIONS_HEIGHT: u16 = 5;

/// Runs until q, Ctrl-C or a signal; restores the terminal in any case.
///
/// # Errors
/// The terminal cannot be drawn on.
pub async fn run(
    layout: &ClusterLayout,
    supervisor: &mut Supervisor,
    watch: &mut ClusterWatch,
    signals: &mut EndSignals,
) -> anyhow::Result<()> {
    let mut terminal = ratatui::try_init().context("the terminal cannot be used")?;
    let is_over = Arc::new(AtomicBool::new(false));
    let mut keys = spawn_key_reader(is_over.clone());
    let mut events: VecDeque<HistoryEvent> = VecDeque::new();
    let outcome = loop {
        for event in watch.observe(supervisor).await {
            events.push_front(event);
        }
        events.truncate(MAX_EVENTS);
        if let Err(e) = terminal.draw(|frame| draw(frame, layout, watch, &events)) {
            break Err(e).context("the terminal cannot be drawn on");
        }
        tokio::select! {
            () = signals.received() => break Ok(()),
            key = keys.recv() => match (key, watch.leader()) {
                (None, _) => break Ok(()),
                (Some(Some(failure)), Some(leader)) => supervisor.strike(leader, failure),
                (Some(_), _) => {}
            },
            () = tokio::time::sleep(POLL_INTERVAL) => {}
        }
    };
    is_over.store(true, Ordering::Relaxed);
    // `restore` and the destructor print their errors, which panics if the terminal is gone, and the agents would stay.
    let _ = std::mem::ManuallyDrop::new(terminal).show_cursor();
    let _ = ratatui::try_restore();
    outcome
}

/// Reads the keyboard on a thread of its own: reading blocks. It ends within a tenth of a second
/// after `is_over`.
///
/// A message asks for a redraw, and perhaps for a failure. The channel closes when the user quits or the terminal
/// fails.
fn spawn_key_reader(is_over: Arc<AtomicBool>) -> mpsc::Receiver<Option<Failure>> {
    let (sender, receiver) = mpsc::channel(8);
    std::thread::spawn(move || {
        while !is_over.load(Ordering::Relaxed) {
            let input = event::poll(Duration::from_millis(100))
                .and_then(|is_ready| is_ready.then(event::read).transpose());
            let has_ended = match input {
                Ok(None) => false,
                Ok(Some(Input::Key(key))) if key.kind != KeyEventKind::Release => {
                    let control_c = key.code == KeyCode::Char('c')
                        && key.modifiers.contains(KeyModifiers::CONTROL);
                    let failure = match key.code {
                        _ if !key.modifiers.is_empty() => None,
                        KeyCode::Char('k') => Some(Failure::Death),
                        KeyCode::Char('h') => Some(Failure::Hang),
                        _ => None,
                    };
                    control_c
                        || matches!(key.code, KeyCode::Char('q') | KeyCode::Esc)
                        || sender.blocking_send(failure).is_err()
                }
                Ok(Some(_)) => sender.blocking_send(None).is_err(),
                Err(_) => true,
            };
            if has_ended {
                return;
            }
        }
    });
    receiver
}

fn draw(
    frame: &mut Frame<'_>,
    layout: &ClusterLayout,
    watch: &ClusterWatch,
    events: &VecDeque<HistoryEvent>,
) {
    let status = &watch.status;
    let commands = suggested_commands(layout, watch);
    let members = layout.nodes.len() as u16 + 2;
    let [head, client, table, interruptions, history, commands_area, foot] = Layout::vertical([
        Constraint::Length(1),
        Constraint::Length(layout.balancer.is_some().into()),
        Constraint::Length(members),
        Constraint::Length(INTERRUPTIONS_HEIGHT),
        Constraint::Min(4),
        Constraint::Length(COMMANDS_HEIGHT),
        Constraint::Length(1),
    ])
    .areas(frame.area());
    draw_head(frame, head, layout, watch);
    if let Some(balancer) = &layout.balancer {
        let (port, writes, errors) =
            (balancer.port, watch.writer_status.writes, watch.writer_status.errors);
        let line = format!(
            "a client behind HAProxy (127.0.0.1:{port})   writes {writes}   errors {errors}"
        );
        frame.render_widget(Paragraph::new(line), client);
    }
    draw_members(frame, table, layout, status);
    let entries = list(&watch.interruptions).wrap(Wrap { trim: true }).bold();
    frame.render_widget(entries.block(section("events, as in hathi ctl events")), interruptions);
    frame.render_widget(list(events).block(section("steps")), history);
    // No borders at the sides and no wrapping: these lines are there to be copied.
    let lines: Vec<Line<'_>> = commands.into_iter().map(Line::from).collect();
    frame.render_widget(
        Paragraph::new(lines).block(section("commands to try in another terminal")),
        commands_area,
    );
    let keys = "k kills the primary   h hangs it   q stops the cluster   ".bold();
    frame.render_widget(Line::from(vec![keys, layout.dir.to_string_lossy().dark_gray()]), foot);
}

fn list<'a>(events: impl IntoIterator<Item = &'a HistoryEvent>) -> Paragraph<'a> {
    let line = |event: &'a HistoryEvent| {
        Line::from(vec![event.at.as_str().dark_gray(), " ".into(), event.what.as_str().into()])
    };
    Paragraph::new(Vec::from_iter(events.into_iter().map(line)))
}

fn section(title: &str) -> Block<'_> {
    Block::new().borders(Borders::TOP).title(format!(" {title} ")).border_style(Color::DarkGray)
}

fn draw_head(frame: &mut Frame<'_>, area: Rect, layout: &ClusterLayout, watch: &ClusterWatch) {
    let status = &watch.status;
    let summary = match status.leader() {
        Some(leader) if status.is_ready() => format!("{} leads, all others stream", leader.name),
        Some(leader) => format!("{} leads", leader.name),
        None => "no leader yet".to_owned(),
    };
    let style = if status.is_ready() { Color::Green } else { Color::Yellow };
    let line = Line::from(vec![
        "hathi demo".bold(),
        format!("   store {}   ", layout.store).into(),
        summary.fg(style),
        if watch.is_armed {
            "   fast failover armed".green()
        } else {
            "   no fast failover".yellow()
        },
    ]);
    frame.render_widget(Paragraph::new(line), area);
}

fn draw_members(frame: &mut Frame<'_>, area: Rect, layout: &ClusterLayout, status: &ClusterStatus) {
    let titles = ["member", "role", "state", "TL", "lag", "port", "REST", "agent", "postgres"];
    let rows = layout.nodes.iter().zip(&status.members).map(|(node, member)| row(node, member));
    let widths = [6, 14, 16, 3, 8, 5, 5, 7, 8].map(Constraint::Length);
    let table = Table::new(rows, widths)
        .header(Row::new(titles).style(Style::new().add_modifier(Modifier::BOLD)))
        .block(Block::new().borders(Borders::TOP).border_style(Color::DarkGray));
    frame.render_widget(table, area);
}

fn row<'a>(node: &NodePlan, member: &MemberStatus) -> Row<'a> {
    let or_dash = |text: Option<String>| text.unwrap_or_else(|| "-".to_owned());
    let state = match (member.state.as_str(), member.agent) {
        ("", None) => "agent down".to_owned(),
        ("", Some(_)) => "no answer".to_owned(),
        (state, _) => state.to_owned(),
    };
    let colour = match (member.role.as_str(), member.state.as_str()) {
        ("leader", "running") => Color::Green,
        (_, "streaming") => Color::Reset,
        (_, "") => Color::Red,
        _ => Color::Yellow,
    };
    Row::new([
        node.name.clone(),
        if member.role.is_empty() { "-".to_owned() } else { member.role.clone() },
        state,
        or_dash(member.timeline.map(|t| t.to_string())),
        or_dash(member.lag.clone()),
        node.pg_port.to_string(),
        node.rest_port.to_string(),
        or_dash(member.agent.map(|p| p.to_string())),
        or_dash(member.postmaster.map(|p| p.to_string())),
    ])
    .style(Style::new().fg(colour))
}

/// Returns commands to copy, with the current pids and ports.
fn suggested_commands(layout: &ClusterLayout, watch: &ClusterWatch) -> Vec<String> {
    let mut lines = Vec::new();
    let Some((leader, node)) = watch.status.leader().zip(watch.leader()) else { return lines };
    lines.push(format!(
        "psql postgresql://{SUPERUSER}:{}@127.0.0.1:{}/postgres",
        layout.password,
        layout.balancer.as_ref().map_or(node.pg_port, |balancer| balancer.port)
    ));
    if let Some(pid) = leader.agent {
        lines.push(format!(
            "kill -9 {pid}   # {}'s agent: it comes back, PostgreSQL goes on",
            leader.name
        ));
        lines.push(format!(
            "kill -STOP {pid}   # frozen: its guard stops PostgreSQL in time; kill -CONT wakes it"
        ));
    }
    let ctl = format!("{} ctl --api-url 127.0.0.1:{}", layout.command, node.rest_port);
    lines.push(format!("{ctl} switchover"));
    lines.push(format!("{ctl} top"));
    lines
}
