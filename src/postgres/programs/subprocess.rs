//! Child processes that end with the future that runs them.
//!
//! Each child has a process group of its own, which a [`Reaper`] ends if the future ends early (cancelled, out of time,
//! dropped). The output goes to the log line by line; an error contains the last lines.

use crate::reaper::Reaper;
use futures::future::OptionFuture;
use hathi_dcs::{Deadline, boottime};
use hathi_model::effects::PgError;
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::process::{ExitStatus, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::io::{AsyncBufReadExt, AsyncRead, AsyncWriteExt, BufReader};
use tokio::process::Command;
use tokio::sync::watch;

/// Time that the processes of a group have to end after SIGTERM.
pub const GRACE_PERIOD: Duration = Duration::from_secs(10);
/// Lines kept for the error.
const MAX_LAST_LINES: usize = 12;
/// A line longer than this is cut; a tool that prints no line breaks must not fill the memory.
const LINE_LIMIT: usize = 4096;
/// Maximum size in bytes of the standard output that is kept for callers.
const OUTPUT_LIMIT: usize = 4 << 20;

/// The switch that cancels all long operations.
#[derive(Clone, Debug, Default)]
pub struct CancelSwitch(Arc<watch::Sender<bool>>);

impl CancelSwitch {
    pub fn set(&self, cancelled: bool) {
        self.0.send_replace(cancelled);
    }

    pub fn is_set(&self) -> bool {
        *self.0.borrow()
    }

    pub fn check(&self) -> Result<(), PgError> {
        if self.is_set() { Err(PgError::Cancelled) } else { Ok(()) }
    }

    /// Waits until the switch is set.
    pub async fn wait(&self) {
        let mut receiver = self.0.subscribe();
        // The sender lives as long as `self`.
        let _ = receiver.wait_for(|cancelled| *cancelled).await;
    }
}

/// The time of the last sign that long work goes on: a line of output, or new data.
#[derive(Clone, Debug)]
pub struct LastProgress(Arc<AtomicU64>);

impl LastProgress {
    /// Begins with the work.
    pub fn now() -> Self {
        Self(Arc::new(AtomicU64::new(boottime().0)))
    }

    pub fn record(&self) {
        self.0.store(boottime().0, Ordering::Release);
    }

    /// Returns how long there has been no sign.
    pub fn idle(&self) -> Duration {
        Duration::from_millis(boottime().0.saturating_sub(self.0.load(Ordering::Acquire)))
    }

    /// Waits until there has been no sign for `limit`.
    async fn idle_for(&self, limit: Duration) {
        loop {
            let left = limit.saturating_sub(self.idle());
            if left.is_zero() {
                return;
            }
            tokio::time::sleep(left).await;
        }
    }
}

/// Result of a child that ran to its end.
#[derive(Debug)]
pub struct ProcessOutput {
    pub status: ExitStatus,
    pub stdout: String,
    /// The last lines of standard error and output.
    pub last_lines: String,
}

/// Input, limits and logging of a child.
pub struct SubprocessOptions<'a> {
    /// The name of the operation in errors and logs.
    pub what: &'static str,
    pub stdin: Option<&'a [u8]>,
    /// Without `stdin`: the child reads from a pipe that stays open for as long as the agent waits for the child.
    pub holds_stdin: bool,
    pub cancel: Option<&'a CancelSwitch>,
    pub by: Option<Deadline>,
    /// Ends the child when it has shown no progress for this time.
    pub idle_limit: Option<(&'a LastProgress, Duration)>,
    /// Prints each line to the log. Off for tools whose output is read.
    pub log_output: bool,
}

impl<'a> SubprocessOptions<'a> {
    pub fn new(what: &'static str) -> Self {
        Self {
            what,
            stdin: None,
            holds_stdin: false,
            cancel: None,
            by: None,
            idle_limit: None,
            log_output: true,
        }
    }

    pub fn cancel(self, cancel: &'a CancelSwitch) -> Self {
        Self { cancel: Some(cancel), ..self }
    }

    pub fn by(self, by: Deadline) -> Self {
        Self { by: Some(by), ..self }
    }

    /// Notes each line of output as progress. A `limit` of zero is none.
    pub fn idle_limit(self, progress: &'a LastProgress, limit: Duration) -> Self {
        Self { idle_limit: Some((progress, limit)), ..self }
    }

    /// Must be set for a [`tethered_command`].
    pub fn tethered(self) -> Self {
        Self { holds_stdin: true, ..self }
    }

    pub fn quiet(self) -> Self {
        Self { log_output: false, ..self }
    }

    /// Runs the command to its end, whatever its exit code.
    ///
    /// # Errors
    /// The command cannot be started, was cancelled, ran out of time, or showed no progress. After a cancellation or
    /// its deadline it is being ended; without progress it has ended, so that other work can take its place.
    pub async fn run(self, command: Command) -> Result<ProcessOutput, PgError> {
        self.run_noting_start(command, &mut false).await
    }

    /// Like [`Self::run`]. Sets `has_started` as soon as the child exists.
    pub async fn run_noting_start(
        self,
        mut command: Command,
        has_started: &mut bool,
    ) -> Result<ProcessOutput, PgError> {
        let what = self.what;
        let failed = |why: String| PgError::Failed { what, why };
        if let Some(cancel) = self.cancel {
            cancel.check()?;
        }
        let began = boottime();
        let has_pipe = self.stdin.is_some() || self.holds_stdin;
        command.stdin(if has_pipe { Stdio::piped() } else { Stdio::null() });
        command.stdout(Stdio::piped()).stderr(Stdio::piped()).process_group(0);
        let program = command.as_std().get_program().to_string_lossy().into_owned();
        let mut child =
            command.spawn().map_err(|why| failed(format!("cannot start {program}: {why}")))?;
        *has_started = true;
        let mut input = child.stdin.take();
        // The pipe is declared before the reaper, so that an early end sends SIGTERM first.
        let _held = input.take_if(|_| self.stdin.is_none());
        let lines = Arc::new(Mutex::new(VecDeque::new()));
        let output = Arc::new(Mutex::new(String::new()));
        let log = self.log_output.then_some(what);
        let keep = (!self.log_output).then(|| output.clone());
        let progress = self.idle_limit.map(|(progress, _)| progress);
        let output_of =
            |keep| Output { log, last: lines.clone(), keep, progress: progress.cloned() };
        let readers = [
            child.stdout.take().map(|pipe| hathi_tasks::spawn(read(pipe, output_of(keep)))),
            child.stderr.take().map(|pipe| hathi_tasks::spawn(read(pipe, output_of(None)))),
        ];
        let mut owner = Reaper::new(child);
        let work = async {
            if let (Some(mut pipe), Some(bytes)) = (input, self.stdin) {
                // A child that does not read is judged by its exit code.
                let _ = pipe.write_all(bytes).await;
            }
            owner.wait().await
        };
        // A limit that is not set gives `None`, which disables its branch.
        let cancelled = OptionFuture::from(self.cancel.map(CancelSwitch::wait));
        let late = OptionFuture::from(self.by.map(|by| tokio::time::sleep(by.left())));
        let idle = self.idle_limit.filter(|(_, limit)| !limit.is_zero());
        let idle = OptionFuture::from(idle.map(|(progress, limit)| progress.idle_for(limit)));
        let ended = tokio::select! {
            status = work => Some(status),
            Some(()) = cancelled => return Err(PgError::Cancelled),
            Some(()) = late => return Err(PgError::TimedOut { what, waited_ms: boottime().since(began) }),
            Some(()) = idle => None,
        };
        let Some(status) = ended else {
            if let Some(ending) = owner.end() {
                let _ = ending.await; // It fails only if the runtime ends.
            }
            let limit = self.idle_limit.map(|(_, limit)| limit.as_secs()).unwrap_or_default();
            return Err(failed(format!("{program} was ended: no progress for {limit} s")));
        };
        let status = status.map_err(|why| failed(why.to_string()))?;
        for mut reader in readers.into_iter().flatten() {
            // A grandchild may hold the pipe open for ever; its output is not needed.
            if tokio::time::timeout(Duration::from_millis(200), &mut reader).await.is_err() {
                reader.abort();
            }
        }
        let last = lines.lock();
        let last_lines = last.iter().cloned().collect::<Vec<_>>().join("\n");
        let stdout = std::mem::take(&mut *output.lock());
        Ok(ProcessOutput { status, stdout, last_lines })
    }

    /// Runs a command that the operator wrote. Any exit code but 0 is an error. The output may contain a secret, and
    /// errors are shown without a login, so only the log has it.
    pub async fn run_script(self, command: Command) -> Result<(), PgError> {
        let (what, is_logged) = (self.what, self.log_output);
        let ended = self.run(command).await?;
        if ended.status.success() {
            return Ok(());
        }
        if !is_logged && !ended.last_lines.is_empty() {
            tracing::warn!("{what}: {}", ended.last_lines);
        }
        Err(PgError::Failed {
            what,
            why: format!("{}; the agent's log has its output", ended.status),
        })
    }

    /// Runs a program of PostgreSQL. Any exit code but 0 is an error, which contains the last lines.
    pub async fn run_checked(self, command: Command) -> Result<ProcessOutput, PgError> {
        let what = self.what;
        let ended = self.run(command).await?;
        if ended.status.success() {
            return Ok(ended);
        }
        let why = if ended.last_lines.is_empty() {
            ended.status.to_string()
        } else {
            format!("{}: {}", ended.status, ended.last_lines)
        };
        Err(PgError::Failed { what, why })
    }
}

/// The places to which the output of a child goes.
struct Output {
    /// The name of the operation in the log, if the lines go there.
    log: Option<&'static str>,
    last: Arc<Mutex<VecDeque<String>>>,
    keep: Option<Arc<Mutex<String>>>,
    progress: Option<LastProgress>,
}

async fn read(pipe: impl AsyncRead + Unpin, output: Output) {
    let Output { log, last, keep, progress } = output;
    let mut reader = BufReader::new(pipe);
    let mut line = Vec::new();
    loop {
        line.clear();
        loop {
            let (consumed, done) = match reader.fill_buf().await {
                Ok([]) | Err(_) => (0, true),
                Ok(bytes) => {
                    let end = bytes.iter().position(|byte| *byte == b'\n').map(|at| at + 1);
                    let consumed = end.unwrap_or(bytes.len());
                    let room = LINE_LIMIT.saturating_sub(line.len()).min(consumed);
                    line.extend_from_slice(bytes.get(..room).unwrap_or_default());
                    (consumed, end.is_some())
                }
            };
            reader.consume(consumed);
            if let Some(progress) = &progress {
                progress.record();
            }
            if consumed == 0 && line.is_empty() {
                return;
            }
            if done {
                break;
            }
        }
        let text = String::from_utf8_lossy(&line);
        let text = text.trim_end_matches(['\n', '\r']);
        if let Some(keep) = &keep {
            let mut last_lines = keep.lock();
            if last_lines.len() < OUTPUT_LIMIT {
                last_lines.push_str(text);
                last_lines.push('\n');
            }
        }
        match log {
            // One line a second, for hours.
            Some(what) if is_progress(text) => {
                tracing::debug!("{what}: {text}");
            }
            Some(what) => tracing::info!("{what}: {text}"),
            None => {}
        }
        let mut lines = last.lock();
        if !text.trim().is_empty() {
            lines.push_back(text.to_owned());
        }
        while lines.len() > MAX_LAST_LINES {
            lines.pop_front();
        }
    }
}

/// True for a line in which pg_rewind or pg_basebackup reports how much it has copied, such as
/// `2721/81422 kB (3%) copied`.
fn is_progress(line: &str) -> bool {
    let numbers = line.split_once(" kB (").and_then(|(numbers, _)| numbers.trim().split_once('/'));
    numbers.is_some_and(|(done, total)| {
        done.chars().chain(total.chars()).all(|digit| digit.is_ascii_digit())
    })
}

/// Splits a command line as a POSIX shell does, without running one. Files that the command makes are private, as
/// under Patroni.
pub fn command_line(what: &'static str, text: &str) -> Result<Command, PgError> {
    let failed = |why: String| PgError::Failed { what, why };
    let words = shell_words::split(text)
        .map_err(|why| failed(format!("the command cannot be read: {why}")))?;
    let (program, arguments) =
        words.split_first().ok_or_else(|| failed("the command is empty".into()))?;
    let mut command = Command::new(program);
    command.args(arguments);
    let set_umask = || {
        rustix::process::umask(rustix::fs::Mode::from_raw_mode(0o077));
        Ok(())
    };
    // SAFETY: umask is async-signal-safe.
    unsafe { command.pre_exec(set_umask) };
    Ok(command)
}

/// Runs its arguments beside a process that kills the whole group at the end of the standard input. After SIGTERM it
/// does that at the end of [`GRACE_PERIOD`], because the agent may have ended by then.
const TETHER: &str = r#"exec 3<&0 </dev/null
(trap 'sleep 10; kill -KILL 0' TERM; read -r line <&3; kill -KILL 0) >/dev/null 2>&1 &
exec "$@" 3<&-"#;

/// Runs a command line of the operator that must not outlive the agent. The kernel closes the agent's end of a pipe
/// also after SIGKILL and at an exec, and the process group of the command is killed then.
///
/// # Errors
/// The shell cannot be started. A program that is missing has the exit code 127.
pub async fn run_tethered(what: &'static str, text: &str) -> Result<ProcessOutput, PgError> {
    SubprocessOptions::new(what).tethered().run(tethered_command(what, text)?).await
}

/// Returns the command that [`run_tethered`] runs.
pub fn tethered_command(what: &'static str, text: &str) -> Result<Command, PgError> {
    command_line(what, &format!("/bin/sh -c {} sh {text}", shell_words::quote(TETHER)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn the_last_lines_come_with_the_error() {
        let command = command_line("script", "sh -c 'echo one; echo two >&2; exit 3'").unwrap();
        let error = SubprocessOptions::new("script").run_checked(command).await.unwrap_err();
        let text = error.to_string();
        assert!(text.contains("one") && text.contains("two") && text.contains('3'), "{text}");
        let missing = command_line("script", "/no/such/program x").unwrap();
        let text =
            SubprocessOptions::new("script").run_checked(missing).await.unwrap_err().to_string();
        assert!(text.contains("/no/such/program"), "{text}");
    }

    /// What a command leaves in its process group ends when the agent lets go of the pipe.
    #[tokio::test]
    async fn a_tethered_command_leaves_no_process() {
        let ended = run_tethered("backup", "sh -c 'sleep 600 & echo $!; exit 3'").await.unwrap();
        assert_eq!(ended.status.code(), Some(3));
        let (stat, by) = (format!("/proc/{}/stat", ended.last_lines), Deadline::in_ms(30_000));
        while std::fs::read_to_string(&stat).is_ok_and(|stat| !stat.contains(") Z")) {
            assert!(!by.left().is_zero(), "{stat} still runs");
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        let missing = run_tethered("backup", "/no/such/program").await.unwrap();
        assert_eq!(missing.status.code(), Some(127));
    }

    #[tokio::test]
    async fn a_script_keeps_its_output_and_its_files_private() {
        let command = command_line("script", "sh -c 'echo dummy-secret >&2; exit 3'").unwrap();
        let text =
            SubprocessOptions::new("script").run_script(command).await.unwrap_err().to_string();
        assert!(text.contains("status: 3") && !text.contains("dummy"), "{text}");
        let umask = SubprocessOptions::new("script")
            .quiet()
            .run(command_line("script", "sh -c umask").unwrap());
        assert_eq!(umask.await.unwrap().stdout.trim(), "0077");
    }

    /// A cancelled child and its children are gone.
    #[tokio::test]
    async fn cancelling_ends_the_whole_group() {
        let cancel = CancelSwitch::default();
        let command = command_line("script", "sh -c 'sleep 617 & echo $!; wait'").unwrap();
        let (sender, mut seen) = tokio::sync::mpsc::channel::<i32>(1);
        let switch = cancel.clone();
        let run = hathi_tasks::spawn(async move {
            let _keep = sender;
            SubprocessOptions::new("script").cancel(&switch).run(command).await
        });
        // The child's pid is not known here, so search our descendants for the sleep. No other test sleeps as long.
        let me = std::process::id().cast_signed();
        let find = || {
            hathi_process::descendants(me)
                .into_iter()
                .find(|id| hathi_process::title(id.pid) == "sleep 617")
        };
        let by = Deadline::in_ms(60_000);
        let sleeper = loop {
            if let Some(id) = find() {
                break id;
            }
            assert!(!by.left().is_zero(), "no child begins");
            tokio::time::sleep(Duration::from_millis(5)).await;
        };
        cancel.set(true);
        assert_eq!(run.await.unwrap().unwrap_err(), PgError::Cancelled);
        assert!(seen.recv().await.is_none());
        let by = Deadline::in_ms(60_000);
        while sleeper.alive().is_some() {
            assert!(!by.left().is_zero(), "the grandchild is still alive");
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        let refused = command_line("script", "true").unwrap();
        let error =
            SubprocessOptions::new("script").cancel(&cancel).run(refused).await.unwrap_err();
        assert_eq!(error, PgError::Cancelled);
    }

    /// The first process ends at SIGTERM. Its child notes the signal a second later, and goes on.
    #[tokio::test]
    async fn a_process_that_survives_sigterm_gets_its_time_and_is_killed() {
        let folder = tempfile::tempdir().unwrap();
        let script = "(trap 'sleep 1; : > noted' TERM; sh -c 'echo $PPID > pid'; \
                      while [ -e pid ]; do sleep 1; done) >/dev/null 2>&1 & wait";
        let mut command = Command::new("sh");
        command.args(["-c", script]).current_dir(folder.path());
        let by = Deadline::in_ms(60_000);
        let started = async {
            loop {
                let text = std::fs::read_to_string(folder.path().join("pid")).unwrap_or_default();
                if let Some(id) = text.trim().parse().ok().and_then(hathi_process::ProcessId::of) {
                    return id;
                }
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        };
        let survivor = tokio::select! {
            ended = SubprocessOptions::new("script").by(by).run(command) => panic!("{ended:?}"),
            id = started => id,
        };
        while survivor.alive().is_some() {
            assert!(!by.left().is_zero(), "it is still alive");
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        assert!(folder.path().join("noted").exists(), "it had no time to end in order");
    }

    #[tokio::test]
    async fn a_child_has_a_deadline() {
        let command = command_line("script", "sleep 600").unwrap();
        let run = SubprocessOptions::new("script").by(Deadline::in_ms(30)).run(command);
        let error = run.await.unwrap_err();
        assert!(matches!(error, PgError::TimedOut { what: "script", .. }), "{error}");
    }

    /// A child without progress is ended with all its processes, and output counts as progress.
    #[tokio::test]
    async fn a_child_without_progress_is_ended() {
        let folder = tempfile::tempdir().unwrap();
        let pids = folder.path().join("pids");
        let text =
            format!("sh -c 'trap : TERM; sleep 600 & echo $! > {}; wait; wait'", pids.display());
        let command = command_line("script", &text).unwrap();
        let progress = LastProgress::now();
        let limit = Duration::from_secs(3);
        let run =
            SubprocessOptions::new("script").idle_limit(&progress, limit).run_checked(command);
        let why = run.await.unwrap_err().to_string();
        assert!(why.contains("no progress"), "{why}");
        let sleeper: i32 = std::fs::read_to_string(&pids).unwrap().trim().parse().unwrap();
        let by = Deadline::in_ms(60_000);
        while hathi_process::ProcessId::of(sleeper).is_some_and(|id| id.alive().is_some()) {
            assert!(!by.left().is_zero(), "a child of the script is still alive");
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        let progress = LastProgress::now();
        let began = progress.0.load(Ordering::Acquire);
        let command = command_line("script", "sh -c 'sleep 0.1; echo one'").unwrap();
        let run = SubprocessOptions::new("script").idle_limit(&progress, Duration::ZERO);
        run.run_checked(command).await.unwrap();
        assert!(progress.0.load(Ordering::Acquire) > began, "output counts");
    }

    /// The lines of a log.
    #[derive(Clone, Default)]
    struct Log(Arc<Mutex<Vec<u8>>>);

    impl std::io::Write for Log {
        fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
            self.0.lock().extend_from_slice(bytes);
            Ok(bytes.len())
        }

        fn flush(&mut self) -> std::io::Result<()> {
            Ok(())
        }
    }

    #[tokio::test]
    async fn the_output_goes_to_the_log() {
        let run = async || {
            let command = command_line("clone", "sh -c 'echo 5 of 9 kB; echo slow >&2'").unwrap();
            SubprocessOptions::new("clone").run_checked(command).await.unwrap();
        };
        // The first event of a place decides whether the place is active. It must not come from another test's
        // thread after the subscriber was set.
        run().await;
        let log = Log::default();
        let writer = log.clone();
        let subscriber =
            tracing_subscriber::fmt().with_ansi(false).with_writer(move || writer.clone());
        let _logs = tracing::subscriber::set_default(subscriber.finish());
        run().await;
        let text = String::from_utf8(log.0.lock().clone()).unwrap();
        for line in ["clone: 5 of 9 kB\n", "clone: slow\n"] {
            assert!(text.contains(line), "{text}");
        }
    }
}
