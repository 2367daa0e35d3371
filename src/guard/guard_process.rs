//! The guard process: waits for the deadline, then stops PostgreSQL.

use crate::death_signal::DeathSignal;
use crate::mlock;
use crate::process_title;
use crate::process_title::GuardRole;
use crate::shared_state::SharedState;
use crate::stop::{Target, log};
use crate::wakeup::Wakeup;
use hathi_dcs::boottime;
use hathi_process::{Postmaster, ProcessId, spawn};
use nix::sys::signal::{SigHandler, signal};
use rustix::process::Signal;
use std::ffi::OsString;
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::{Child, Command, ExitCode, Stdio};

/// Maximum sleep while pidfds report the end of the watched processes. The agent signals the guard after
/// every write that cannot wait. If it dies between the write and the signal, its end wakes the guard.
const MAX_SLEEP_MS: u64 = 60_000;
/// Maximum sleep otherwise.
const MAX_POLLING_SLEEP_MS: u64 = 10_000;
/// Time after which a guard process ends that has never had a living agent.
const AGENT_WAIT_LIMIT_MS: u64 = 10_000;

/// Runs `hathi guard PATH [PROGRAM ARGUMENT...]`; `args` is what follows the word `guard`, and PATH is the
/// file of the shared state. If there is a PROGRAM, which is the postmaster, this process becomes its
/// parent.
pub fn main(mut args: impl Iterator<Item = OsString>) -> ExitCode {
    let Some(path) = args.next().map(PathBuf::from) else {
        log("started by the agent only");
        return ExitCode::from(2);
    };
    let server: Vec<OsString> = args.collect();
    let ended = match server.split_first() {
        None => run_guard(path),
        Some((program, arguments)) => run_parent(path, program, arguments),
    };
    match ended {
        Ok(()) => ExitCode::SUCCESS,
        Err(why) => {
            log(&why);
            ExitCode::FAILURE
        }
    }
}

/// Runs the guard process of a data directory, as long as there is an agent or a lease.
fn run_guard(path: PathBuf) -> Result<(), String> {
    process_title::set_title(GuardRole::Guard);
    detach();
    let state = SharedState::at(path).map_err(|error| error.to_string())?;
    let Some(_guard_lock) = state.lock_guard().map_err(|error| error.to_string())? else {
        return Ok(());
    };
    let me = ProcessId::of(std::process::id().cast_signed()).ok_or("no /proc")?;
    let wakeup = preload(me, true);
    state.set_guard(Some(me));
    watch(&state, wakeup, None);
    state.set_guard(None);
    if !is_working(state.parent()) {
        state.remove_if_unused();
    }
    Ok(())
}

/// Uses everything once that must not wait for a disk later, and locks it in memory.
fn preload(me: ProcessId, logs: bool) -> Wakeup {
    let (mut wakeup, wakeup_result) = Wakeup::new();
    if let Some(me) = Target::open(me) {
        me.await_end(boottime().plus(1));
        let _ = me.postmaster.signal(Signal::CONT);
    }
    wakeup.sleep(boottime().plus(1), &[]);
    // The same limits apply to every guard process, so only one of them reports them.
    for why in
        [wakeup_result, mlock::lock_memory()].into_iter().filter_map(Result::err).filter(|_| logs)
    {
        log(&why);
    }
    wakeup
}

/// The postmaster, as its parent process holds it.
struct GuardedServer {
    process: Child,
    id: Option<ProcessId>,
    death: DeathSignal,
}

/// Runs the second guard process, which is the postmaster's parent. If it is killed during a lease, the
/// kernel stops PostgreSQL. Even the death of the agent and all guard processes therefore leaves no primary
/// that writes.
fn run_parent(path: PathBuf, program: &OsString, arguments: &[OsString]) -> Result<(), String> {
    process_title::set_title(GuardRole::Parent);
    let state = SharedState::at(path).map_err(|error| error.to_string())?;
    let me = ProcessId::of(std::process::id().cast_signed()).ok_or("no /proc")?;
    let mut command = Command::new(program);
    command.args(arguments).stdin(Stdio::null());
    spawn::scrub_environment(&mut command);
    let death = DeathSignal::new().map_err(|why| why.to_string())?;
    let setup_death_signal = death.in_child();
    let step = move || {
        rustix::process::setsid()?;
        setup_death_signal()
    };
    // SAFETY: `step` makes only system calls and does not allocate.
    unsafe { command.pre_exec(step) };
    let process = match command.spawn() {
        Ok(process) => process,
        Err(why) => {
            reply_to_agent(&why.to_string());
            return Ok(());
        }
    };
    let id = ProcessId::of(process.id().cast_signed());
    reply_to_agent(&process.id().to_string());
    // From here on this process must end only after the postmaster has ended.
    detach();
    let wakeup = preload(me, false);
    state.set_parent(Some(me));
    watch(&state, wakeup, Some(GuardedServer { process, id, death }));
    if state.parent() == Some(me) {
        state.set_parent(None);
    }
    if !is_working(state.guard()) {
        state.remove_if_unused();
    }
    Ok(())
}

/// Answers the agent, which reads the other end of this process's standard input once.
fn reply_to_agent(text: &str) {
    let _ = rustix::io::write(std::io::stdin(), text.as_bytes());
}

/// True if this process is alive and not stopped by a signal.
pub(super) fn is_working(guard: Option<ProcessId>) -> bool {
    guard.and_then(Postmaster::open).is_some_and(|guard| !guard.is_frozen())
}

/// Waits for the end of the lease and stops PostgreSQL. Returns when nothing is left to guard: for the
/// guard of a data directory, when there is neither an agent nor a lease; for a parent process, when its
/// child has ended.
fn watch(state: &SharedState, mut wakeup: Wakeup, mut server: Option<GuardedServer>) {
    let started = boottime();
    let mut agent: Option<Postmaster> = None;
    let mut target: Option<Target> = None;
    loop {
        let deadline = state.deadline();
        if let Some(server) = &mut server {
            if !matches!(server.process.try_wait(), Ok(None)) {
                return;
            }
            // A standby, and any server in a pause, may outlive this process.
            server.death.arm(deadline.is_some());
            track_target(&mut target, server.id);
        } else {
            track_target(&mut target, state.postmaster());
        }
        let now = boottime();
        if let (Some(deadline), Some(target)) = (deadline, &target)
            && now >= deadline
            && target.postmaster.is_alive()
            && state.deadline() == Some(deadline)
        {
            // Both guard processes stop PostgreSQL; only one of them logs it.
            target.stop(|| server.is_none() || !is_working(state.guard()));
            continue;
        }
        track_process(&mut agent, state.agent());
        let postmaster = target.as_ref().map(|target| &target.postmaster);
        let armed = deadline.is_some() && postmaster.is_some_and(Postmaster::is_alive);
        let attached = agent.as_ref().is_some_and(Postmaster::is_alive);
        let unused =
            !attached && !armed && (agent.is_some() || now.since(started) > AGENT_WAIT_LIMIT_MS);
        if unused && server.is_none() {
            return;
        }
        let is_child = server.is_some();
        let watched = [
            agent.as_ref().filter(|_| attached),
            postmaster.filter(|postmaster| armed || is_child && postmaster.is_alive()),
        ];
        let has_pidfds = attached && watched.iter().flatten().all(|one| one.pidfd().is_some());
        let latest = now.plus(if has_pidfds { MAX_SLEEP_MS } else { MAX_POLLING_SLEEP_MS });
        let until = deadline.filter(|_| armed).map_or(latest, |at| at.min(latest));
        wakeup.sleep(until.max(now.plus(1)), &watched);
    }
}

/// Detaches from the agent: own session, termination signals ignored, highest priority and lowest OOM score
/// that this user may set.
fn detach() {
    let _ = rustix::process::setsid();
    for ignored in [
        nix::sys::signal::Signal::SIGTERM,
        nix::sys::signal::Signal::SIGINT,
        nix::sys::signal::Signal::SIGHUP,
        nix::sys::signal::Signal::SIGPIPE,
    ] {
        // SAFETY: ignoring a signal installs no handler that could run.
        let _ = unsafe { signal(ignored, SigHandler::SigIgn) };
    }
    let _ = rustix::process::nice(-20);
    let _ = std::fs::write("/proc/self/oom_score_adj", "-1000");
    let _ = std::env::set_current_dir("/");
}

/// Holds the process that the shared state names. While it names none, the last one stays held.
fn track_process(tracked: &mut Option<Postmaster>, named_id: Option<ProcessId>) {
    let new_id = named_id.filter(|id| tracked.as_ref().is_none_or(|known| known.id != *id));
    *tracked = new_id.and_then(Postmaster::open).or(tracked.take());
}

/// Does the same for the postmaster.
fn track_target(tracked: &mut Option<Target>, named_id: Option<ProcessId>) {
    let new_id = named_id.filter(|id| tracked.as_ref().is_none_or(|it| it.postmaster.id != *id));
    *tracked = new_id.and_then(Target::open).or(tracked.take());
}
