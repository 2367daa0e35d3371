//! Shows a cluster live in the terminal, and takes the requests that operators need most.
//!
//! ```text
//!  DCS watch ─► ClusterView ─► TopState ─► picture ─► terminal
//!                  keys ─────────┘ └─► Operation: the same requests as those of the other commands
//! ```

mod changes;
mod lag_history;
mod operation;
mod picture;
mod screen;
mod state;

use crate::connection::{Cluster, ClusterChanges, Context};
use crate::console::Console;
use crate::outcome::{CtlError, Outcome};
use crate::reports::roll_call;
use futures::future::{Fuse, LocalBoxFuture};
use futures::stream::FuturesUnordered;
use futures::{FutureExt, Stream, StreamExt, stream};
use hathi_dcs::ClusterView;
use operation::Operation;
use screen::Screen;
use state::{Step, TopState};
use std::io::{IsTerminal, stdin, stdout};
use std::pin::pin;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// Shortest time between two reads of the DCS, however fast the cluster changes.
const MIN_READ_INTERVAL: Duration = Duration::from_millis(300);
/// Longest time between two reads, so that an unreachable DCS is noticed.
const MAX_READ_INTERVAL: Duration = Duration::from_secs(5);

/// `top`
#[derive(Clone, Debug, clap::Args)]
pub struct TopArguments {
    /// Name of the cluster [default: scope of the configuration]
    cluster_name: Option<String>,
}

/// Runs the command until the operator ends it.
pub async fn run(context: &Context<'_>, arguments: &TopArguments) -> Result<Outcome, CtlError> {
    if context.console.is_json() || !stdin().is_terminal() || !stdout().is_terminal() {
        let text = "top draws on a terminal, and there is none: use `list -w 2`";
        return Err(CtlError::Usage(text.to_owned()));
    }
    let name = context.cluster_name(arguments.cluster_name.as_deref())?;
    let cluster = roll_call::read(context, &name, context.connect(&name)).await?;
    let mut state = match roll_call::read(context, &name, cluster.load_view()).await {
        Err(error @ CtlError::NoStore(_)) => {
            let mut state = TopState::new(&cluster.label(), ClusterView::default());
            state.observe(Err(error), Duration::ZERO);
            state
        }
        view => TopState::new(&cluster.label(), view?),
    };
    // Nothing may be printed into the picture.
    let silent = Console::silent();
    let reader = context.with_console(&silent);
    let began = Instant::now();
    let mut views = pin!(watch_views(&reader, &cluster));
    let mut terminated = pin!(wait_for_termination());
    // The answer of the members to the last question, while they prepare it.
    let mut plan: Fuse<LocalBoxFuture<'_, Vec<String>>> = Fuse::terminated();
    // Dropped after the screen: an operation that goes on without this program says so in the shell.
    let mut operations: FuturesUnordered<LocalBoxFuture<'_, (Operation, Vec<String>)>> =
        FuturesUnordered::new();
    let mut screen = Screen::open()?;
    let mut keys = screen::spawn_key_reader();
    loop {
        screen.draw(&state)?;
        let step = tokio::select! {
            () = &mut terminated => Step::Quit,
            key = keys.recv() => key.map_or(Step::Quit, |key| state.handle_key(key)),
            Some(view) = views.next() => state.observe(view, began.elapsed()),
            lines = &mut plan => state.set_plan(lines),
            Some((operation, lines)) = operations.next() => state.finish_operation(&operation, lines),
        };
        match step {
            Step::Continue => {}
            Step::Quit => return Ok(Outcome::Done),
            Step::Plan(operation) => {
                let view = state.view.clone();
                let lines = async move { operation.plan(context, &view).await };
                plan = lines.boxed_local().fuse();
            }
            Step::Execute(operation) => {
                let (view, cluster) = (state.view.clone(), &cluster);
                let result = async move {
                    let lines = operation.execute(context, cluster, &view).await;
                    (operation, lines)
                };
                operations.push(result.boxed_local());
            }
        }
    }
}

/// Reads the cluster after each change. A stream, so that a key never interrupts a read.
fn watch_views(
    context: &Context<'_>,
    cluster: &Cluster,
) -> impl Stream<Item = Result<ClusterView, CtlError>> {
    stream::unfold(ClusterChanges::of([cluster]), move |mut changes| async move {
        sleep(MIN_READ_INTERVAL).await;
        changes.next(Instant::now() + MAX_READ_INTERVAL).await;
        Some((roll_call::read(context, &cluster.name, cluster.load_view()).await, changes))
    })
}

/// Waits for a signal that would end the program without restoring the terminal.
async fn wait_for_termination() {
    use tokio::signal::unix::{SignalKind, signal};
    match (signal(SignalKind::terminate()), signal(SignalKind::hangup())) {
        (Ok(mut terminate), Ok(mut hangup)) => {
            tokio::select! {
                _ = terminate.recv() => {}
                _ = hangup.recv() => {}
            }
        }
        // The signals have their usual effect.
        _ => std::future::pending().await,
    }
}
