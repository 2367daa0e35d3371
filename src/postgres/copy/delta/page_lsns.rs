//! Reads the LSNs of pages from the files of a server, for the audit of a delta copy.
//!
//! Only the LSNs leave this module. The content of a page needs a login to PostgreSQL.

use crate::delta::{PAGE_BYTES, SEGMENT_PAGES, relation_files, with_path};
use async_trait::async_trait;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use hathi_dcs::{Deadline, Lsn};
use hathi_model::command::OperatorReply;
use hathi_postgres_server::directory::DataDirectory;
use hathi_postgres_server::state::ServerState;
use rustix::fs::{Advice, fadvise};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use std::fs::File;
use std::io;
use std::num::NonZeroU64;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Most pages and files of one request.
pub(super) const MAX_PAGES: u32 = 16_384;
pub(super) const MAX_RANGES: usize = 512;
/// Pages that the kernel is asked to read ahead at a time; it cuts larger requests. It does not read ahead by
/// itself, because the reads skip most of each page.
const READ_AHEAD_PAGES: u32 = 16;
/// Distance in pages by which these requests precede the reads.
const READ_AHEAD_DISTANCE: u32 = 128;
/// Nice value of the reading thread. Linux derives the priority for the disk from it.
const NICE: i32 = 15;
/// Longest wait for the requests of other members.
const QUEUE_LIMIT: Duration = Duration::from_secs(60);

/// Sends `POST /page_lsns` to another member.
#[async_trait]
pub trait PageLsnClient: Send + Sync {
    /// Returns the body of the answer; the error is a line for the operator.
    async fn page_lsns(
        &self,
        api_url: &str,
        request: &Value,
        by: Deadline,
    ) -> Result<Value, String>;
}

/// Consecutive pages of one file.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct PageRange {
    /// Relative to the data directory.
    pub path: String,
    pub first: u32,
    pub count: u32,
}

#[derive(Serialize, Deserialize)]
pub(super) struct PageLsnRequest {
    /// The member that is meant. Behind a wrong address, a member could compare its pages with themselves.
    pub member: String,
    /// The cluster that is meant. Another one may have a member of that name, and would lack every file.
    pub system_id: Option<String>,
    pub ranges: Vec<PageRange>,
}

/// Serves the audits of other members' delta copies.
pub struct PageLsnService {
    server: Arc<ServerState>,
    data_dir: Arc<DataDirectory>,
    /// The requests that may wait, and below the one that reads.
    queue: tokio::sync::Semaphore,
    reader: Arc<tokio::sync::Mutex<()>>,
}

impl PageLsnService {
    pub fn new(server: Arc<ServerState>, data_dir: Arc<DataDirectory>) -> Self {
        Self { server, data_dir, queue: tokio::sync::Semaphore::new(8), reader: Arc::default() }
    }

    /// Answers `POST /page_lsns`: one request at a time, with a low priority, at the configured rate.
    ///
    /// # Errors
    /// 400: the request is wrong. 503: it may work later.
    pub async fn serve_page_lsns(&self, request: Value) -> Result<Value, OperatorReply> {
        let settings = self.server.settings();
        let request = parse(request, settings.name.as_str(), self.data_dir.known_system_id())
            .map_err(|why| OperatorReply::new(400, why))?;
        let later = |why: &str| OperatorReply::new(503, why);
        // Waiting requests must not take the places of operators' commands.
        let _permit = self.queue.try_acquire().map_err(|_| later("too many audits are running"))?;
        let turn = tokio::time::timeout(QUEUE_LIMIT, self.reader.clone().lock_owned()).await;
        let turn = turn.map_err(|_| later("the disk is busy with other audits"))?;
        let (reply, answer) = tokio::sync::oneshot::channel();
        // A thread of its own, because an unprivileged thread cannot get its priority back.
        let thread = std::thread::Builder::new().name("hathi-audit".into()).spawn(move || {
            let _ = rustix::process::setpriority_process(Some(rustix::thread::gettid()), NICE);
            let began = Instant::now();
            let lsns = request
                .ranges
                .iter()
                .map(|range| read(&settings.data_dir, range).map(|it| encode(&it)));
            let _ = reply.send(lsns.collect::<io::Result<Vec<String>>>());
            std::thread::sleep(pause(
                bytes_from_disk(),
                settings.delta_copy_audit_rate,
                began.elapsed(),
            ));
            drop(turn);
        });
        thread.map_err(|why| later(&why.to_string()))?;
        match tokio::time::timeout(QUEUE_LIMIT, answer).await {
            Ok(Ok(Ok(lsns))) => Ok(json!({ "lsns": lsns })),
            Ok(Ok(Err(why))) => Err(later(&why.to_string())),
            Ok(Err(_)) | Err(_) => Err(later("the disk does not answer")),
        }
    }
}

fn parse(
    request: Value,
    own_name: &str,
    system_id: Option<String>,
) -> Result<PageLsnRequest, String> {
    let request: PageLsnRequest = serde_json::from_value(request).map_err(|why| why.to_string())?;
    if request.member != own_name {
        return Err(format!("this is the member {own_name}: check restapi.connect_address"));
    }
    if request.system_id.is_some() && request.system_id != system_id {
        return Err(
            "this member has another system identifier: check restapi.connect_address".into()
        );
    }
    let pages: u64 = request.ranges.iter().map(|range| u64::from(range.count)).sum();
    if pages > u64::from(MAX_PAGES) || request.ranges.len() > MAX_RANGES {
        return Err(format!("at most {MAX_PAGES} pages in {MAX_RANGES} ranges are read at a time"));
    }
    let is_valid = |range: &PageRange| {
        relation_files::is_main_fork(&range.path) && range.first < SEGMENT_PAGES
    };
    if !request.ranges.iter().all(is_valid) {
        return Err("a range is not within a file of a table or an index".into());
    }
    Ok(request)
}

/// Returns the bytes that this thread made the disk read; cached pages do not count. If the kernel does not tell,
/// a whole request counts.
fn bytes_from_disk() -> u64 {
    let text = std::fs::read_to_string("/proc/thread-self/io").unwrap_or_default();
    let bytes = text.lines().find_map(|line| line.strip_prefix("read_bytes: ")?.parse().ok());
    bytes.unwrap_or(u64::from(MAX_PAGES) * PAGE_BYTES)
}

/// Returns the pause that keeps a rate in MB/s; 0 is no limit.
fn pause(bytes: u64, rate: u32, took: Duration) -> Duration {
    let ms = bytes.saturating_mul(1000).checked_div(u64::from(rate) << 20).unwrap_or(0);
    Duration::from_millis(ms).saturating_sub(took).min(QUEUE_LIMIT / 4)
}

/// Returns the LSNs of those of the pages that exist. Blocks on the disk.
pub(super) fn read(data_dir: &Path, range: &PageRange) -> io::Result<Vec<Lsn>> {
    let path = data_dir.join(&range.path);
    let file = match File::open(&path) {
        Err(why) if why.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        file => file.map_err(with_path(&path))?,
    };
    let (mut lsns, mut ahead, end) = (Vec::new(), range.first, range.first + range.count);
    for block in range.first..end {
        while ahead < end.min(block + READ_AHEAD_DISTANCE) {
            let length = NonZeroU64::new(u64::from(READ_AHEAD_PAGES) * PAGE_BYTES);
            // The read-ahead is only a hint, so an error does no harm.
            let _ = fadvise(&file, u64::from(ahead) * PAGE_BYTES, length, Advice::WillNeed);
            ahead += READ_AHEAD_PAGES;
        }
        let mut header = [0; 8];
        match file.read_exact_at(&mut header, u64::from(block) * PAGE_BYTES) {
            Ok(()) => lsns.push(lsn_of(&header)),
            Err(why) if why.kind() == io::ErrorKind::UnexpectedEof => break,
            Err(why) => return Err(with_path(&path)(why)),
        }
    }
    Ok(lsns)
}

/// Returns the LSN with which a page begins: the upper half first, each half in the byte order of the machine.
pub(super) fn lsn_of(&[a, b, c, d, e, f, g, h]: &[u8; 8]) -> Lsn {
    Lsn(u64::from(u32::from_ne_bytes([a, b, c, d])) << 32
        | u64::from(u32::from_ne_bytes([e, f, g, h])))
}

fn encode(lsns: &[Lsn]) -> String {
    STANDARD.encode(lsns.iter().map(|lsn| lsn.0.to_be_bytes()).collect::<Vec<_>>().as_flattened())
}

/// Reads an answer: the LSNs of each range.
pub(super) fn decode(answer: &Value) -> Option<Vec<Vec<Lsn>>> {
    let range = |text: &Value| {
        let bytes = STANDARD.decode(text.as_str()?).ok()?;
        let (lsns, []) = bytes.as_chunks() else { return None };
        Some(lsns.iter().map(|lsn| Lsn(u64::from_be_bytes(*lsn))).collect())
    };
    answer.get("lsns")?.as_array()?.iter().map(range).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_are_limited() {
        for (member, path, first, count, expected) in [
            ("a", "base/5/7", 0, MAX_PAGES, true),
            ("b", "base/5/7", 0, 1, false),
            ("a", "PG_VERSION", 0, 1, false),
            ("a", "base/5/7", 0, MAX_PAGES + 1, false),
            ("a", "base/5/7", u32::MAX, 1, false),
        ] {
            let request = json!({"member": member, "ranges": [{"path": path, "first": first, "count": count}]});
            assert_eq!(parse(request.clone(), "a", None).is_ok(), expected, "{request}");
        }
        let request = json!({"member": "a", "system_id": "7", "ranges": []});
        for (own, expected) in [("7", true), ("8", false)] {
            assert_eq!(parse(request.clone(), "a", Some(own.into())).is_ok(), expected);
        }
    }

    #[test]
    fn the_pause_keeps_the_rate() {
        let ms = Duration::from_millis;
        for (megabytes, rate, took, expected) in
            [(100, 200, 100, 400), (100, 200, 900, 0), (100, 0, 1, 0), (0, 9, 0, 0)]
        {
            assert_eq!(pause(megabytes << 20, rate, ms(took)), ms(expected));
        }
    }
}
