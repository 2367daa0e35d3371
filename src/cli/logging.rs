//! Destination and format of log lines: Patroni's plain form, or JSON; stderr, or a file that is
//! rotated.

use super::log_format::{FormatTemplate, LogLine, module_path, target_of};
use super::log_queue::LogQueue;
pub use super::log_queue::LogThread;
use super::log_repeats::RepeatLimit;
use hathi_config::LogControl;
use hathi_config::{LogSection, LogType};
use parking_lot::{Mutex, RwLock};
use serde_json::{Map, Value};
use std::fmt::{self, Write as _};
use std::fs::File;
use std::io::{self, Write};
use std::os::unix::fs::{OpenOptionsExt, PermissionsExt};
use std::path::PathBuf;
use std::sync::Arc;
use tracing::field::{Field, Visit};
use tracing::level_filters::LevelFilter;
use tracing::{Event, Level, Metadata, Subscriber};
use tracing_subscriber::filter::{FilterFn, Targets};
use tracing_subscriber::fmt::format::Writer;
use tracing_subscriber::fmt::{FmtContext, FormatEvent, FormatFields};
use tracing_subscriber::registry::LookupSpan;
use tracing_subscriber::reload;
use tracing_subscriber::{layer::SubscriberExt, util::SubscriberInitExt};

/// How often a warning is logged before it is only counted. An operator who tries something again must see the
/// answer at once.
const BURST: u32 = 3;

/// Starts logging for this process. The last lines are written when the first value is dropped. The second value
/// changes the log while it is in use.
///
/// # Errors
/// The log file cannot be opened, or logging was started before.
pub fn start(log: &LogSection) -> io::Result<(LogThread, ProcessLog)> {
    let (subscriber, queue, sink, control) = prepare(log)?;
    subscriber.try_init().map_err(io::Error::other)?;
    Ok((LogThread::start(queue, sink)?, control))
}

/// Starts logging as `patronictl` does: `time - LEVEL - text` on stderr, from the level WARNING.
///
/// Unlike those of an agent, each line is written at once, so that it comes before the question or the error that
/// follows it.
pub fn start_for_ctl() {
    let variables = ["PATRONI_LOG_LEVEL", "PATRONI_LOGLEVEL", "LOGLEVEL"];
    let level = variables.iter().find_map(|name| std::env::var(name).ok());
    let level = match level.as_deref().map(str::to_ascii_uppercase).as_deref() {
        Some("DEBUG" | "NOTSET") => Level::DEBUG,
        Some("INFO") => Level::INFO,
        Some("ERROR" | "CRITICAL" | "FATAL") => Level::ERROR,
        _ => Level::WARN,
    };
    let format = "%(asctime)s - %(levelname)s - %(message)s".to_owned();
    let log = LogSection { level, format, ..LogSection::default() };
    let lines = tracing_subscriber::fmt::layer()
        .with_ansi(false)
        .event_format(SharedFormat(Arc::new(RwLock::new(LineFormat::new(&log)))))
        .with_writer(io::stderr);
    let subscriber = tracing_subscriber::registry().with(lines).with(RepeatLimit::new(1));
    // This can only fail if logging was started before.
    let _ = subscriber.with(level_filter(&log)).try_init();
}

/// Builds the parts of a log, without a thread that writes it.
fn prepare(
    log: &LogSection,
) -> io::Result<(
    impl Subscriber + Send + Sync + 'static + use<>,
    LogQueue,
    ChangeableSink,
    ProcessLog,
)> {
    let next = Arc::new(Mutex::default());
    let sink = ChangeableSink { now: open_sink(log)?, next: Arc::clone(&next) };
    let queue = LogQueue::new(log.max_queue_size);
    let form = SharedFormat(Arc::new(RwLock::new(LineFormat::new(log))));
    let layer = tracing_subscriber::fmt::layer()
        .with_ansi(false)
        .event_format(form.clone())
        .with_writer(queue.clone());
    let (levels, handle) = reload::Layer::new(level_filter(log));
    let set_levels = move |log: &LogSection| handle.reload(level_filter(log));
    let control = ProcessLog {
        section: Mutex::new(log.clone()),
        form,
        next,
        queue: queue.clone(),
        set_levels: Box::new(set_levels),
    };
    let subscriber = tracing_subscriber::registry().with(layer).with(RepeatLimit::new(BURST));
    Ok((subscriber.with(levels), queue, sink, control))
}

/// Changes the log of this process while it is in use.
pub struct ProcessLog {
    /// The settings in force.
    section: Mutex<LogSection>,
    form: SharedFormat,
    /// The destination for the lines from now on, until the writing thread takes it.
    next: Arc<Mutex<Option<LogSink>>>,
    queue: LogQueue,
    set_levels: Box<SetLevels>,
}

type SetLevels = dyn Fn(&LogSection) -> Result<(), reload::Error> + Send + Sync;

impl LogControl for ProcessLog {
    fn apply(&self, log: &LogSection) -> io::Result<()> {
        let mut section = self.section.lock();
        if *section == *log {
            // A reload of something else must not depend on the log's disk.
            return Ok(());
        }
        let sink = open_sink(log)?;
        (self.set_levels)(log).map_err(io::Error::other)?;
        *self.next.lock() = Some(sink);
        self.queue.set_limit(log.max_queue_size);
        let mut form = self.form.0.write();
        let (member, started) = (std::mem::take(&mut form.member), form.started);
        *form = LineFormat { member, started, ..LineFormat::new(log) };
        *section = log.clone();
        Ok(())
    }

    fn describe(&self, member: Map<String, Value>) {
        let is_new = self.form.0.read().member != member;
        if is_new {
            self.form.0.write().member = member;
        }
    }
}

/// Lets a line through if its logger has that level.
fn level_filter(log: &LogSection) -> FilterFn<impl Fn(&Metadata<'_>) -> bool + use<>> {
    let targets = targets(log);
    let most_verbose = log.loggers.iter().map(|(_, level)| *level).fold(log.level, Level::max);
    FilterFn::new(move |line| targets.would_enable(target_of(line), line.level()))
        .with_max_level_hint(most_verbose)
}

/// Levels by module: our own crates at `log.level`, libraries at warning or above, and
/// `log.loggers` over both.
fn targets(log: &LogSection) -> Targets {
    let level = LevelFilter::from_level(log.level);
    let mut targets = Targets::new().with_default(level.min(LevelFilter::WARN));
    // A target is a prefix, so `hathi` stands for all our crates. The stores are named as well: a level for
    // `patroni` in `log.loggers` does not reach them.
    for target in ["hathi", "hathi_dcs", "hathi_raft", "hathi_etcd"] {
        targets = targets.with_target(target, level);
    }
    // openraft reports every failed attempt to reach a member as an error; hathi_raft logs it once.
    targets = targets.with_target("openraft", LevelFilter::OFF);
    for (name, level) in &log.loggers {
        let (logger, level) = (own_logger_name(name), LevelFilter::from_level(*level));
        targets = targets.with_targets(module_path(&logger).map(|path| (path, level)));
        targets = targets.with_target(logger, level);
    }
    targets
}

/// Maps Python's logger names to our modules, by prefix. Unknown names stay.
fn own_logger_name(name: &str) -> String {
    for (python, ours) in [
        ("patroni.postgresql", "hathi::postgres"),
        ("patroni.dcs.etcd", "hathi_etcd"),
        ("patroni.dcs.etcd3", "hathi_etcd"),
        ("patroni.dcs.raft", "hathi_raft"),
        ("patroni.dcs", "hathi_dcs"),
        ("patroni.api", "hathi::api"),
        ("patroni.config", "hathi::config"),
        ("patroni.watchdog", "hathi::watchdog"),
        ("patroni", "hathi"),
        ("urllib3", "hyper"),
    ] {
        let rest = name.strip_prefix(python);
        if rest.is_some_and(|rest| rest.is_empty() || rest.starts_with('.')) {
            return ours.to_owned();
        }
    }
    name.to_owned()
}

type LogSink = Box<dyn Write + Send>;

fn open_sink(log: &LogSection) -> io::Result<LogSink> {
    match &log.dir {
        Some(dir) => Ok(Box::new(RotatedFiles::open(dir.clone(), log)?)),
        None => Ok(Box::new(io::stderr())),
    }
}

/// The destination of the lines. Only the thread that writes them uses it, so a change waits for no destination
/// that hangs.
struct ChangeableSink {
    now: LogSink,
    next: Arc<Mutex<Option<LogSink>>>,
}

impl Write for ChangeableSink {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if let Some(next) = self.next.lock().take() {
            self.now = next;
        }
        self.now.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.now.flush()
    }
}

/// `patroni.log`, `patroni.log.1` …
struct RotatedFiles {
    path: PathBuf,
    file: File,
    written: u64,
    limit: u64,
    keep: u32,
    mode: Option<u32>,
}

impl RotatedFiles {
    fn open(dir: PathBuf, log: &LogSection) -> io::Result<Self> {
        std::fs::create_dir_all(&dir)?;
        let path = dir.join("patroni.log");
        let mode = log.mode;
        let file = append(&path, mode)?;
        let written = file.metadata()?.len();
        Ok(Self { path, file, written, limit: log.file_size, keep: log.file_num, mode })
    }

    /// Shifts the files up to the first one that is missing, and opens the log again even if that fails. So neither a
    /// log that was moved or deleted nor a rotation that fails with each line pushes the old files out.
    fn rotate(&mut self) -> io::Result<()> {
        let name = |n: u32| match n {
            0 => self.path.clone(),
            _ => self.path.with_extension(format!("log.{n}")),
        };
        let gap = (0..self.keep).find(|n| !name(*n).exists()).unwrap_or(self.keep);
        let shifted = (0..gap).rev().try_for_each(|n| std::fs::rename(name(n), name(n + 1)));
        self.file = append(&self.path, self.mode)?;
        self.written = self.file.metadata()?.len();
        shifted
    }
}

impl Write for RotatedFiles {
    /// Writes one whole line: the formatter hands over one line per call.
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        let length = line.len() as u64;
        if self.written > 0 && self.written + length > self.limit && self.keep > 0 {
            // If the rotation fails, the file grows beyond its limit, but no line is lost.
            if let Err(error) = self.rotate() {
                eprintln!("{}: cannot be rotated: {error}", self.path.display());
            }
        }
        self.file.write_all(line)?;
        self.written += length;
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.file.flush()
    }
}

/// Opens the log. A configured mode holds whatever the umask is, and also for a file that exists.
fn append(path: &std::path::Path, mode: Option<u32>) -> io::Result<File> {
    let file = File::options().append(true).create(true).mode(mode.unwrap_or(0o666)).open(path)?;
    let found = file.metadata()?;
    // The name may be a link to a terminal or a pipe.
    if let Some(mode) =
        mode.filter(|mode| found.is_file() && found.permissions().mode() & 0o777 != *mode)
    {
        file.set_permissions(PermissionsExt::from_mode(mode))?;
    }
    Ok(file)
}

/// The format of a line.
struct LineFormat {
    kind: LogType,
    template: FormatTemplate,
    /// Field → its name in a JSON line.
    fields: Vec<(String, String)>,
    dateformat: String,
    static_fields: Map<String, Value>,
    /// What each line in JSON says about this member.
    member: Map<String, Value>,
    started: chrono::DateTime<chrono::Local>,
    /// The lines go to the journal, which reads a priority at the start of each.
    has_priority: bool,
}

impl LineFormat {
    fn new(log: &LogSection) -> Self {
        let template = FormatTemplate::new(&log.format);
        let named = template.names().into_iter().map(|name| (name.clone(), name));
        let fields = if log.fields.is_empty() { named.collect() } else { log.fields.clone() };
        let dateformat = log.dateformat.as_deref().unwrap_or("%Y-%m-%d %H:%M:%S,%3f").to_owned();
        let static_fields = log.static_fields.clone();
        let started = chrono::Local::now();
        let member = Map::new();
        let has_priority = log.dir.is_none() && hathi_process::systemd::is_stderr_journal();
        Self {
            kind: log.kind,
            template,
            fields,
            dateformat,
            static_fields,
            member,
            started,
            has_priority,
        }
    }
}

/// Returns the priority of syslog as the journal reads it.
fn priority_prefix(level: Level) -> &'static str {
    match level {
        Level::ERROR => "<3>",
        Level::WARN => "<4>",
        Level::INFO => "<6>",
        _ => "<7>",
    }
}

/// The format, which a reload replaces.
#[derive(Clone)]
struct SharedFormat(Arc<RwLock<LineFormat>>);

impl<S, N> FormatEvent<S, N> for SharedFormat
where
    S: Subscriber + for<'a> LookupSpan<'a>,
    N: for<'a> FormatFields<'a> + 'static,
{
    fn format_event(
        &self,
        context: &FmtContext<'_, S, N>,
        mut writer: Writer<'_>,
        event: &Event<'_>,
    ) -> fmt::Result {
        let form = self.0.read();
        let time = chrono::Local::now();
        let mut asctime = String::new();
        write!(asctime, "{}", time.format(&form.dateformat))?;
        let metadata = event.metadata();
        let age_ms = (time - form.started).num_milliseconds();
        let prefix = if form.has_priority { priority_prefix(*metadata.level()) } else { "" };
        writer.write_str(prefix)?;
        match form.kind {
            LogType::Plain => {
                let mut message = String::new();
                context.field_format().format_fields(Writer::new(&mut message), event)?;
                let message = hathi_ctl::console::escape_controls(&message);
                let record =
                    LogLine { metadata, time, age_ms, asctime: &asctime, message: &message };
                writer.write_str(
                    &form.template.fill(&record).replace('\n', &format!("\n{prefix}")),
                )?;
            }
            LogType::Json => {
                let mut own = Map::new();
                event.record(&mut Fields(&mut own));
                let message = own.shift_remove("message").unwrap_or_default();
                let message = message.as_str().unwrap_or_default();
                let record = LogLine { metadata, time, age_ms, asctime: &asctime, message };
                let fields = form.fields.iter();
                let mut line: Map<String, Value> =
                    fields.map(|(name, to)| (to.clone(), record.value(name))).collect();
                line.extend(own);
                line.extend(form.member.clone());
                line.extend(form.static_fields.clone());
                write!(writer, "{}", Value::Object(line))?;
            }
        }
        writeln!(writer)
    }
}

struct Fields<'a>(&'a mut Map<String, Value>);

impl Fields<'_> {
    fn put(&mut self, field: &Field, value: Value) {
        self.0.insert(field.name().to_owned(), value);
    }
}

impl Visit for Fields<'_> {
    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        self.put(field, format!("{value:?}").into());
    }

    fn record_str(&mut self, field: &Field, value: &str) {
        self.put(field, value.into());
    }

    fn record_i64(&mut self, field: &Field, value: i64) {
        self.put(field, value.into());
    }

    fn record_u64(&mut self, field: &Field, value: u64) {
        self.put(field, value.into());
    }

    fn record_bool(&mut self, field: &Field, value: bool) {
        self.put(field, value.into());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns what `work` logs. It may change the log meanwhile.
    fn changed(log: &LogSection, work: impl FnOnce(&ProcessLog)) -> String {
        let dir = tempfile::tempdir().unwrap();
        let log = LogSection { dir: Some(dir.path().to_owned()), ..log.clone() };
        let (subscriber, queue, sink, control) = prepare(&log).unwrap();
        let thread = LogThread::start(queue, sink).unwrap();
        tracing::subscriber::with_default(subscriber, || work(&control));
        control.queue.drain(std::time::Duration::from_secs(60));
        drop(thread);
        std::fs::read_to_string(dir.path().join("patroni.log")).unwrap()
    }

    fn logged(log: &LogSection, work: impl FnOnce()) -> String {
        changed(log, |_| work())
    }

    /// Each name of Python's formats has a value.
    #[test]
    fn every_field_has_a_value() {
        let names = "asctime created filename funcName levelname levelno lineno module msecs message name \
                     pathname process processName relativeCreated thread threadName";
        let fields = names.split_whitespace().map(|name| (name.to_owned(), name.to_owned()));
        let log =
            LogSection { kind: LogType::Json, fields: fields.collect(), ..LogSection::default() };
        let line: Value = serde_json::from_str(&logged(&log, || tracing::warn!("here"))).unwrap();
        for name in names.split_whitespace() {
            assert!(!line[name].is_null(), "{name}: {line}");
        }
        assert_eq!((&line["levelno"], &line["filename"]), (&30.into(), &"logging.rs".into()));
        assert_eq!(line["process"], std::process::id());
        assert!(line["lineno"].as_u64().is_some_and(|line| line > 1), "{line}");
    }

    /// Python's logger names select our modules, and libraries speak only from WARNING
    /// up unless they are named.
    #[test]
    fn loggers_have_their_own_levels() {
        let loggers = [
            ("patroni.postgresql", Level::ERROR),
            ("urllib3", Level::DEBUG),
            ("patroni.api", Level::DEBUG),
            ("hathi::agent::publisher", Level::DEBUG),
        ];
        let log = LogSection {
            loggers: loggers.map(|(name, level)| (name.to_owned(), level)).into(),
            ..LogSection::default()
        };
        let targets = targets(&log);
        for (target, level, is_shown) in [
            ("hathi_agent::run", Level::INFO, true),
            ("hathi_agent::run", Level::DEBUG, false),
            ("hathi_agent::publisher", Level::DEBUG, true),
            ("hathi::postgres", Level::WARN, false),
            ("hathi::postgres", Level::ERROR, true),
            ("hathi_api::server", Level::DEBUG, true),
            ("hyper::client", Level::DEBUG, true),
            ("tonic::transport", Level::INFO, false),
            ("tonic::transport", Level::WARN, true),
        ] {
            assert_eq!(targets.would_enable(target, &level), is_shown, "{target} {level}");
        }
    }

    #[test]
    fn the_crates_of_postgresql_share_one_logger() {
        let log = |level| LogSection {
            format: "%(name)s %(module)s %(message)s".into(),
            loggers: vec![("patroni.postgresql".into(), level)],
            ..LogSection::default()
        };
        let work = || {
            tracing::debug!(target: "hathi_postgres_copy::clone", "a");
            tracing::warn!(target: "hathi_process::directory_lock", "b");
            tracing::error!(target: "hathi_postgres::observer", "c");
            tracing::debug!(target: "hathi::step", "d");
        };
        let line = |text| format!("hathi::postgres postgres {text}\n");
        assert_eq!(logged(&log(Level::DEBUG), work), ["a", "b", "c"].map(line).concat());
        assert_eq!(logged(&log(Level::ERROR), work), line("c"));
    }

    /// Warnings and errors are limited, and other lines are not.
    #[test]
    fn only_the_first_repetitions_of_a_warning_are_logged_at_once() {
        let lines = logged(&LogSection::default(), || {
            for member in ["a", "b"].repeat(10) {
                tracing::info!("first");
                tracing::warn!(member, "second");
                tracing::error!("third");
            }
        });
        assert_eq!(
            ["first", "second", "third"].map(|word| lines.matches(word).count()),
            [20, 6, 3]
        );
    }

    /// A stranger who varies the text gets few lines.
    #[test]
    fn strangers_write_few_lines() {
        let lines = logged(&LogSection::default(), || {
            for n in 0..100 {
                tracing::warn!(target: "hathi_api::strangers", "first CN={n}");
                tracing::warn!(target: "hathi_raft::strangers", "second CN={n}");
                tracing::warn!(target: "hathi_api::server", "third CN={n}");
            }
        });
        assert_eq!(
            ["first", "second", "third"].map(|word| lines.matches(word).count()),
            [8, 8, 60]
        );
    }

    /// A line names its logger as `log.loggers` does, whichever crate wrote it.
    #[test]
    fn a_line_has_the_name_of_its_logger() {
        let log = LogSection { format: "%(name)s".into(), ..LogSection::default() };
        let lines = logged(&log, || {
            tracing::warn!(target: "hathi_api::server", "");
            tracing::warn!(target: "hathi_watchdog", "");
            tracing::warn!(target: "hathi::postgres", "");
            tracing::warn!(target: "hathi_raft::node", "");
            tracing::warn!(target: "hathi_raft::bootstrap", "");
        });
        assert_eq!(
            lines,
            "hathi::api::server\nhathi::watchdog\nhathi::postgres\nhathi_raft::node\nhathi_raft::formation\n"
        );
    }

    /// A reload changes the level, the format and the directory, and a directory
    /// that cannot be used changes nothing.
    #[test]
    fn the_log_changes_while_it_is_in_use() {
        let other = tempfile::tempdir().unwrap();
        let first = changed(&LogSection::default(), |control| {
            tracing::debug!("too early");
            tracing::info!("one");
            // The thread takes a new destination with its next line, so the first line has to be written.
            control.queue.drain(std::time::Duration::from_secs(60));
            let nowhere = LogSection {
                dir: Some("/dev/null/log".into()),
                level: Level::ERROR,
                ..LogSection::default()
            };
            assert!(control.apply(&nowhere).is_err());
            tracing::info!("two");
            control.queue.drain(std::time::Duration::from_secs(60));
            let changed = LogSection {
                dir: Some(other.path().to_owned()),
                level: Level::DEBUG,
                format: "%(levelname)s %(message)s".to_owned(),
                ..LogSection::default()
            };
            control.apply(&changed).unwrap();
            tracing::debug!("three");
        });
        let lines: Vec<&str> = first.lines().filter_map(|line| line.rsplit(' ').next()).collect();
        assert_eq!(lines, ["one", "two"]);
        let second = std::fs::read_to_string(other.path().join("patroni.log")).unwrap();
        assert_eq!(second, "DEBUG three\n");
    }

    /// Each line in JSON says which member wrote it, and in which role.
    #[test]
    fn json_lines_name_the_member() {
        let log = LogSection { kind: LogType::Json, ..LogSection::default() };
        let text = changed(&log, |control| {
            let member = serde_json::json!({"cluster": "c", "member": "a", "role": "primary"});
            control.describe(member.as_object().unwrap().clone());
            tracing::info!("led");
        });
        let line: Value = serde_json::from_str(&text).unwrap();
        assert_eq!((&line["cluster"], &line["member"]), (&"c".into(), &"a".into()));
        assert_eq!((&line["role"], &line["message"]), (&"primary".into(), &"led".into()));
    }

    /// A new file, an existing one and the one after a rotation have the configured
    /// permissions.
    #[test]
    fn the_file_has_its_mode() {
        let dir = tempfile::tempdir().unwrap();
        let found =
            || dir.path().join("patroni.log").metadata().unwrap().permissions().mode() & 0o777;
        for mode in [0o666, 0o600, 0o662] {
            let log = LogSection { mode: Some(mode), ..LogSection::default() };
            let mut files = RotatedFiles::open(dir.path().to_owned(), &log).unwrap();
            assert_eq!(found(), mode);
            files.rotate().unwrap();
            assert_eq!(found(), mode);
        }
    }

    #[test]
    fn lines_look_like_patronis() {
        let text = logged(&LogSection::default(), || {
            tracing::warn!(lag = 5, "no action. I am ({})", "a");
            tracing::debug!("not at this level");
            tracing::info!(target: "openraft::core", "a library that chatters");
        });
        let (time, rest) = text.split_at(23);
        assert!(chrono::NaiveDateTime::parse_from_str(time, "%Y-%m-%d %H:%M:%S,%3f").is_ok());
        assert_eq!(rest, " WARNING: no action. I am (a) lag=5\n");

        let log = LogSection {
            format: "%(levelname)-8s[%(module)s] %(message)s".into(),
            dateformat: Some("%H".into()),
            ..LogSection::default()
        };
        let text = logged(&log, || tracing::error!("ends"));
        assert_eq!(text, "ERROR   [tests] ends\n");

        let mut log = LogSection { kind: LogType::Json, ..LogSection::default() };
        log.static_fields.insert("app".into(), "x".into());
        log.loggers = vec![("patroni.postgresql".into(), Level::ERROR)];
        let text = logged(&log, || {
            tracing::info!(target: "hathi::postgres::process::start", "hidden");
            tracing::info!(lag = 5, "shown");
        });
        let line: Value = serde_json::from_str(text.trim()).unwrap();
        assert_eq!((&line["message"], &line["lag"]), (&"shown".into(), &5.into()));
        assert_eq!((&line["levelname"], &line["app"]), (&"INFO".into(), &"x".into()));
        assert!(line["asctime"].is_string());
        log.fields = vec![("message".into(), "msg".into())];
        let text = logged(&log, || tracing::info!("renamed"));
        assert_eq!(text, "{\"msg\":\"renamed\",\"app\":\"x\"}\n");
    }

    #[test]
    fn files_are_rotated_and_limited() {
        let dir = tempfile::tempdir().unwrap();
        let log = LogSection { file_size: 10, file_num: 2, ..LogSection::default() };
        let mut file = RotatedFiles::open(dir.path().to_owned(), &log).unwrap();
        for n in 0..5 {
            file.write_all(format!("line {n}\n").as_bytes()).unwrap();
        }
        let read = |name: &str| std::fs::read_to_string(dir.path().join(name)).unwrap();
        assert_eq!(read("patroni.log"), "line 4\n");
        assert_eq!(read("patroni.log.1"), "line 3\n");
        assert_eq!(read("patroni.log.2"), "line 2\n");
        assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 3);
    }

    /// In the second case a link to a missing directory keeps the new file from being created for two lines.
    #[test]
    fn a_log_that_was_moved_begins_anew_and_the_old_files_stay() {
        for failures in [0, 2] {
            let dir = tempfile::tempdir().unwrap();
            let path = |name: &str| dir.path().join(name);
            let log = LogSection { file_size: 2, file_num: 3, ..LogSection::default() };
            let mut files = RotatedFiles::open(dir.path().to_owned(), &log).unwrap();
            let mut write = |line: &str| files.write_all(line.as_bytes()).unwrap();
            ["a\n", "b\n", "c\n", "d\n"].into_iter().for_each(&mut write);
            std::fs::rename(path("patroni.log"), path("moved")).unwrap();
            if failures > 0 {
                std::os::unix::fs::symlink(path("missing/log"), path("patroni.log")).unwrap();
                (0..failures).for_each(|_| write("x\n"));
                std::fs::remove_file(path("patroni.log")).unwrap();
            }
            write("e\n");
            let read = |name: &str| std::fs::read_to_string(path(name)).unwrap();
            let kept = ["", ".1", ".2", ".3"].map(|end| read(&format!("patroni.log{end}")));
            assert_eq!(kept, ["e\n", "c\n", "b\n", "a\n"]);
            assert_eq!(read("moved"), format!("d\n{}", "x\n".repeat(failures)));
        }
    }
}
