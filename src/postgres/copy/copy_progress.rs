//! Measures how far a copy of another server is, whatever program makes it.
//!
//! ```text
//!  files of the databases here ─────────────┐
//!                                           ├─► CopyProgress ─► GET /patroni, the member record
//!  size of the databases on the source ─────┘
//! ```
//! WAL is left out on both sides, because its amount changes during the copy.

use futures::future::{Either, select};
use hathi_dcs::{CopyProgress, Deadline, Millis, State, boottime};
use hathi_pgclient::conninfo::ServerAddress;
use hathi_postgres_data_dir::blocking::run_blocking;
use hathi_postgres_data_dir::disk_space::copied_bytes;
use hathi_postgres_programs::subprocess::LastProgress;
use hathi_postgres_server::sql::remote::connect_to_address;
use hathi_postgres_server::state::ServerState;
use hathi_postgres_settings::ToolOption;
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::path::PathBuf;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

/// Shortest pause between two measurements.
const PAUSE: Duration = Duration::from_secs(2);
/// A measurement looks at every file. So the pause after it is at least this many times as long as it took.
const PAUSE_FACTOR: u32 = 20;
/// Number of measurements from which the speed is computed: those of the last minute.
const MEASUREMENTS: usize = 30;
/// How often the source is asked for its size. A source that refuses logs each question.
const SIZE_QUERIES: usize = 2;
/// Time limit in milliseconds for its answer.
const QUERY_LIMIT_MS: u64 = 10_000;

/// Time without progress after which the log says so.
const SILENCE: Duration = Duration::from_secs(600);

const SIZE_OF_DATABASES: &str = "SELECT (SELECT sum(pg_database_size(oid)) FROM pg_database) AS bytes, \
     (SELECT json_agg(pg_tablespace_location(oid)) FROM pg_tablespace) AS tablespaces";

/// What the source of a copy tells of its databases.
#[derive(Debug)]
struct SourceSize {
    bytes: u64,
    /// Directories on the source.
    tablespaces: Vec<String>,
}

/// The two ways to copy over existing data.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum CopyKind {
    Delta,
    Full,
}

/// What the observation reports about the copy that is being made, or was made last.
pub struct CopyStatus {
    server: Arc<ServerState>,
    /// The last measurement.
    progress: Mutex<Option<CopyProgress>>,
    /// The last method that made no usable copy, and why. Cleared by a copy that succeeds.
    failure: Mutex<Option<String>>,
    /// Why the last copy over existing data was a delta copy, or a full one.
    choice: Mutex<Option<(CopyKind, String)>>,
    /// A delta copy is being fetched while the server runs.
    is_fetching: AtomicBool,
}

impl CopyStatus {
    pub fn new(server: Arc<ServerState>) -> Self {
        Self {
            server,
            progress: Mutex::default(),
            failure: Mutex::default(),
            choice: Mutex::default(),
            is_fetching: AtomicBool::default(),
        }
    }

    /// Runs a program that copies `source` into the data directory, and measures the copy meanwhile.
    /// `basebackup`: the options, if the program is pg_basebackup. New data count as `progress`.
    pub(crate) async fn run_and_measure<T>(
        &self,
        source: Option<&ServerAddress>,
        basebackup: Option<&[ToolOption]>,
        progress: &LastProgress,
        copy: impl Future<Output = T>,
    ) -> T {
        self.set_progress(None);
        let copy = pin!(copy);
        let measuring = pin!(self.measure_copy(source, basebackup, progress));
        match select(copy, measuring).await {
            Either::Left((copied, _)) => copied,
            // The runtime is ending.
            Either::Right(((), copy)) => copy.await,
        }
    }

    async fn measure_copy(
        &self,
        source: Option<&ServerAddress>,
        basebackup: Option<&[ToolOption]>,
        progress: &LastProgress,
    ) {
        let settings = self.server.settings();
        let (mut before, mut is_logged) = (None, false);
        let mut measurements = Measurements::default();
        let (mut size, mut queries_left) = (None, SIZE_QUERIES);
        loop {
            if let Some(source) = source
                && size.is_none()
                && queries_left > 0
            {
                queries_left -= 1;
                size = self.query_source_size(source).await;
            }
            let tablespaces = match (&size, basebackup) {
                (Some(size), Some(options)) => tablespaces_here(size, options),
                // Other programs link a tablespace before they fill it.
                (None, _) | (_, None) => Vec::new(),
            };
            let (data_dir, began) = (settings.data_dir.clone(), boottime());
            let copied = run_blocking(move || copied_bytes(&data_dir, &tablespaces)).await;
            let Some(copied) = copied else { return };
            if before.replace(copied).is_some_and(|before| before != copied) {
                progress.record();
            }
            let idle = progress.idle();
            if idle >= SILENCE && !is_logged {
                tracing::warn!(
                    "the copy shows no progress for {} s: no output and no new data; postgresql.replica_method_timeout \
                     limits this time",
                    idle.as_secs()
                );
            }
            is_logged = idle >= SILENCE;
            let now = boottime();
            let total = size.as_ref().map(|size| size.bytes);
            self.set_progress(Some(measurements.add(now, copied, total)));
            let took = Duration::from_millis(now.since(began));
            tokio::time::sleep(pause_after(took, settings.replica_method_timeout)).await;
        }
    }

    async fn query_source_size(&self, source: &ServerAddress) -> Option<SourceSize> {
        let by = Deadline::in_ms(QUERY_LIMIT_MS);
        let query = async {
            let session = connect_to_address(&self.server, source, by).await?;
            session.rows(SIZE_OF_DATABASES, by).await.map_err(|why| why.to_string())
        };
        let rows = match query.await {
            Ok(rows) => rows,
            Err(why) => {
                tracing::debug!("the size of the source is unknown: {why}");
                return None;
            }
        };
        let text = |name: &str| rows.first()?.try_get(name).ok().flatten();
        let tablespaces = text("tablespaces").and_then(|text| serde_json::from_str(text).ok());
        Some(SourceSize {
            bytes: text("bytes")?.parse().ok()?,
            tablespaces: tablespaces.unwrap_or_default(),
        })
    }

    pub(crate) fn report_choice(&self, kind: CopyKind, line: String) {
        tracing::info!("{line}");
        *self.choice.lock() = Some((kind, line));
    }

    /// Returns the last measurement, while a copy is being made.
    pub fn progress(&self, state: State) -> Option<CopyProgress> {
        self.progress
            .lock()
            .filter(|_| state == State::CreatingReplica || self.is_fetching.load(Ordering::Acquire))
    }

    pub(crate) fn set_progress(&self, progress: Option<CopyProgress>) {
        *self.progress.lock() = progress;
    }

    pub(crate) fn set_fetching(&self, is_fetching: bool) {
        self.is_fetching.store(is_fetching, Ordering::Release);
    }

    pub fn failure(&self) -> Option<String> {
        self.failure.lock().clone()
    }

    pub(crate) fn set_failure(&self, failure: Option<String>) {
        *self.failure.lock() = failure;
    }

    pub fn choice(&self) -> Option<String> {
        self.choice.lock().as_ref().map(|(_, line)| line.clone())
    }

    pub(crate) fn forget_choice(&self) {
        *self.choice.lock() = None;
    }

    pub(crate) fn append_to_choice(&self, line: &str) {
        if let Some((_, choice)) = &mut *self.choice.lock() {
            choice.push_str(&format!("; {line}"));
        }
    }

    /// Forgets the choice of a delta copy, because a full copy replaces it.
    pub(crate) fn forget_delta_choice(&self) {
        self.choice.lock().take_if(|(kind, _)| *kind == CopyKind::Delta);
    }
}

/// Returns the pause after a measurement. New data must be seen before a method is ended for showing none.
pub(crate) fn pause_after(took: Duration, limit_seconds: u32) -> Duration {
    let pause = PAUSE.max(took * PAUSE_FACTOR);
    match limit_seconds {
        0 => pause,
        seconds => pause.min(Duration::from_secs(seconds.into()) / 4),
    }
}

/// Returns the directories in which pg_basebackup puts the tablespaces of the source. It links them into the data
/// directory only at its end.
fn tablespaces_here(size: &SourceSize, options: &[ToolOption]) -> Vec<PathBuf> {
    // The default tablespaces have no location.
    let locations = size.tablespaces.iter().filter(|location| !location.is_empty());
    locations.map(|location| mapped_tablespace(location, options)).collect()
}

/// Returns the directory here for a tablespace of the source, according to the options of pg_basebackup.
pub(crate) fn mapped_tablespace(location: &str, options: &[ToolOption]) -> PathBuf {
    let mapping = options.iter().find_map(|(name, value)| {
        // For pg_basebackup `- tablespace-mapping: a=b` and `- tablespace-mapping=a=b` are the same option.
        let (name, value) = match value {
            Some(value) => (name.as_str(), value.as_str()),
            None => name.split_once('=')?,
        };
        let (old, new) = value.split_once('=').filter(|_| name == "tablespace-mapping")?;
        (old == location).then_some(new)
    });
    PathBuf::from(mapping.unwrap_or(location))
}

/// The last measurements: their times, and the bytes that were there.
#[derive(Debug, Default)]
pub(crate) struct Measurements(VecDeque<(Millis, u64)>);

impl Measurements {
    /// Adds a measurement and returns the progress.
    pub fn add(&mut self, at: Millis, copied: u64, total: Option<u64>) -> CopyProgress {
        // A program that begins again removes what was there.
        if self.0.back().is_some_and(|(_, before)| copied < *before) {
            self.0.clear();
        }
        self.0.push_back((at, copied));
        if self.0.len() > MEASUREMENTS {
            self.0.pop_front();
        }
        // The databases may have grown since the source told their size.
        let total_bytes = total.map(|total| total.max(copied));
        let remaining_seconds =
            total_bytes.and_then(|total| self.seconds_for(total.saturating_sub(copied)));
        CopyProgress { copied_bytes: copied, total_bytes, remaining_seconds, step: None }
    }

    /// Returns the time that so many bytes take at the speed of these measurements; `None` without a speed.
    fn seconds_for(&self, bytes: u64) -> Option<u64> {
        let ((began, first), (ended, last)) = (self.0.front()?, self.0.back()?);
        let ms = u128::from(bytes) * u128::from(ended.since(*began));
        u64::try_from(ms.checked_div(u128::from(last.saturating_sub(*first)))? / 1000).ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A method is not ended because its new data were not looked for.
    #[test]
    fn new_data_are_looked_for_within_the_limit() {
        let seconds = Duration::from_secs;
        for (took, limit, expected) in
            [(0, 0, 2), (60, 0, 1200), (60, 600, 150), (0, 600, 2), (0, 4, 1)]
        {
            assert_eq!(pause_after(seconds(took), limit), seconds(expected), "{took} {limit}");
        }
    }

    #[test]
    fn the_speed_of_the_last_minute_tells_the_remaining_time() {
        let mut measurements = Measurements::default();
        let mut remaining = |second: u64, copied: u64, total| {
            measurements.add(Millis(second * 1000), copied, total).remaining_seconds
        };
        assert_eq!(remaining(0, 100, Some(1100)), None, "no speed yet");
        assert_eq!(remaining(2, 100, Some(1100)), None, "nothing moves");
        assert_eq!(remaining(10, 200, Some(1100)), Some(90));
        assert_eq!(remaining(12, 300, None), None, "the size of the source is unknown");
        // The program began again.
        assert_eq!(remaining(14, 0, Some(1100)), None);
        assert_eq!(remaining(16, 100, Some(1100)), Some(20));
        let grown = measurements.add(Millis(18_000), 1200, Some(1100));
        assert_eq!((grown.total_bytes, grown.remaining_seconds), (Some(1200), Some(0)));
        for second in 20..1000 {
            measurements.add(Millis(second * 1000), 1200, None);
        }
        assert_eq!(measurements.0.len(), MEASUREMENTS);
    }

    #[test]
    fn a_mapped_tablespace_is_found() {
        let tablespaces = ["", "/a", "/b", "/c"].map(str::to_owned).to_vec();
        let size = SourceSize { bytes: 1, tablespaces };
        let option = |name: &str, value: Option<&str>| (name.to_owned(), value.map(str::to_owned));
        let options = [
            option("verbose", None),
            option("tablespace-mapping", Some("/a=/x")),
            option("tablespace-mapping=/c=/z", None),
        ];
        let places = ["/x", "/b", "/z"].map(PathBuf::from);
        assert_eq!(tablespaces_here(&size, &options), places);
    }
}
