//! The audit: compares the LSN of each page that was not fetched with that on the source.
//!
//! It runs before the data directory changes. A thread computes the LSNs that the pages will have, and the source's
//! agent reads its own meanwhile. The right content of a wrong page goes into the stage.

use crate::copy_progress::Measurements;
use crate::delta::copier::DeltaCopier;
use crate::delta::incremental_file::IncrementalFile;
use crate::delta::page_lsns::{MAX_PAGES, MAX_RANGES, PageLsnRequest, PageRange};
use crate::delta::source::DeltaSource;
use crate::delta::{
    MAX_WHOLE_FILES, PAGE_BYTES, WholeFiles, apply, page_lsns, relation_files, with_path,
};
use crate::wal_summaries::read_remote;
use hathi_dcs::{CopyProgress, CopyStep, Deadline, Lsn, boottime};
use hathi_disk::on_disk;
use hathi_model::delta_copy::DeltaRequest;
use hathi_postgres_data_dir::delta_stage::{INCREMENTAL_PREFIX, Stage, check_free};
use std::collections::BTreeMap;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::time::Duration;
use tokio::sync::mpsc;

/// Time limit in milliseconds for an answer of the source's agent, which may wait for other audits.
const ANSWER_LIMIT_MS: u64 = 130_000;
/// Attempts for each request, a second apart. A restart of the source's agent must not cost a full copy.
const ATTEMPTS: u32 = 15;
/// Most wrong pages of one range that are replaced one by one. With more, the file comes whole.
const MAX_REPAIRS: usize = 2048;

/// Ranges with the LSN that each of their pages will have; `None`: the page was fetched.
type Batch = Vec<(PageRange, Vec<Option<Lsn>>)>;

/// The judgement of a page that was not fetched.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum PageVerdict {
    Right,
    /// The summaries have missed a change.
    Older,
    /// Usually harmless: the WAL had an image of the page for its hint bits, and the source never wrote them.
    Newer,
    /// The source's page is empty. It does not tell since when, so it cannot serve as a repair.
    Emptied,
}

/// `there`: `None` if the source has no such page. `start`: the position from which the copy replays WAL.
fn judge_page(here: Lsn, there: Option<Lsn>, start: Lsn) -> PageVerdict {
    match there {
        // The replay removes the page, or replaces it by an image. The LSN of a page is the end of a record.
        None => PageVerdict::Right,
        Some(there) if there > start || there == here => PageVerdict::Right,
        Some(Lsn(0)) => PageVerdict::Emptied,
        Some(there) if here < there => PageVerdict::Older,
        Some(_) => PageVerdict::Newer,
    }
}

/// What the audit has found so far.
#[derive(Default)]
pub(super) struct AuditResult {
    pages: u64,
    older: u64,
    newer: u64,
    /// The first older page, or else the first newer one.
    example: Option<String>,
    /// The files with wrong pages that have to be fetched whole.
    pub unrepaired: WholeFiles,
    /// A page could not be compared, because the source has changed or removed it since the backup began.
    /// Such a page is certain only after the replay of the WAL that the source has written until now.
    pub has_unproved: bool,
}

impl DeltaCopier {
    pub(super) async fn audit(
        &self,
        stage: &Stage,
        request: &DeltaRequest,
        source: &DeltaSource,
        start: Lsn,
    ) -> Result<AuditResult, String> {
        let measured = stage.clone();
        let total = on_disk(move || measure_stage(&measured)).await?;
        let (sender, mut batches) = mpsc::channel::<Batch>(1);
        let read = stage.clone();
        let reading = on_disk(move || {
            read_batches(&read, &mut |batch| {
                sender.blocking_send(batch).map_err(|_| io::ErrorKind::BrokenPipe.into())
            })
        });
        let comparing = async move {
            let (mut result, mut measurements) = (AuditResult::default(), Measurements::default());
            while let Some(batch) = batches.recv().await {
                let measured = measurements.add(boottime(), result.pages * PAGE_BYTES, Some(total));
                self.copy_status
                    .set_progress(Some(CopyProgress { step: Some(CopyStep::Audit), ..measured }));
                let ranges = batch.iter().map(|(range, _)| range.clone()).collect();
                for ((range, here), there) in
                    batch.iter().zip(self.source_lsns(request, ranges).await?)
                {
                    let wrong = result.compare(range, here, &there, start);
                    if !repair_pages(stage, source, &range.path, &wrong).await? {
                        result.unrepaired.insert(range.path.clone());
                    }
                }
                if result.unrepaired.len() >= MAX_WHOLE_FILES {
                    return Err(format!("the audit found wrong pages in {MAX_WHOLE_FILES} files"));
                }
            }
            Ok(result)
        };
        let (result, ()) = tokio::try_join!(comparing, reading)?;
        self.report_audit(&result);
        Ok(result)
    }

    fn report_audit(&self, result: &AuditResult) {
        let AuditResult { pages, older, newer, example, .. } = result;
        let Some(example) = example else {
            return tracing::info!("delta copy: the audit of {pages} pages found no difference");
        };
        let line = format!(
            "REPAIRED by the audit: {older} outdated pages and {newer} with a newer LSN than on the source, such as {example}"
        );
        tracing::warn!("delta copy: {line}; docs/members.md#delta-copy says what that means");
        self.copy_status.append_to_choice(&line);
    }

    /// Asks the source's agent for the LSNs of each range. Without ranges it only finds out whether the agent answers.
    pub(super) async fn source_lsns(
        &self,
        request: &DeltaRequest,
        ranges: Vec<PageRange>,
    ) -> Result<Vec<Vec<Lsn>>, String> {
        let failed = |why: &str| format!("its agent does not take part in the audit: {why}");
        let (Some(client), Some(url)) = (self.memory.page_lsn_client.get(), &request.api_url)
        else {
            return Err(failed("it has no REST API"));
        };
        let count = ranges.len();
        let (member, system_id) =
            (request.source.name.to_string(), self.data_dir.known_system_id());
        let body = serde_json::json!(PageLsnRequest { member, system_id, ranges });
        let mut attempts = if count == 0 { 3 } else { ATTEMPTS };
        let answer = loop {
            attempts -= 1;
            match client.page_lsns(url, &body, Deadline::in_ms(ANSWER_LIMIT_MS)).await {
                Ok(answer) => break answer,
                Err(why) if attempts == 0 => return Err(failed(&why)),
                Err(_) => tokio::time::sleep(Duration::from_secs(1)).await,
            }
        };
        let lsns = page_lsns::decode(&answer).filter(|lsns| lsns.len() == count);
        lsns.ok_or_else(|| failed("its answer is not understood"))
    }
}

impl AuditResult {
    /// Counts the pages of a range, and returns the wrong ones with their LSN on the source.
    fn compare(
        &mut self,
        range: &PageRange,
        here: &[Option<Lsn>],
        there: &[Lsn],
        start: Lsn,
    ) -> Vec<(u32, Lsn)> {
        self.pages += u64::from(range.count);
        let (mut wrong, mut there) = (Vec::new(), there.iter().copied());
        for (block, here) in (range.first..).zip(here) {
            let there = there.next();
            self.has_unproved |= here.is_some() && there.is_none_or(|there| there > start);
            let is_example =
                match here.map_or(PageVerdict::Right, |here| judge_page(here, there, start)) {
                    PageVerdict::Right => continue,
                    PageVerdict::Older | PageVerdict::Emptied => {
                        self.older += 1;
                        self.older == 1
                    }
                    PageVerdict::Newer => {
                        self.newer += 1;
                        self.example.is_none()
                    }
                };
            if is_example {
                self.example = Some(format!("block {block} of {}", range.path));
            }
            wrong.push((block, there.unwrap_or_default()));
        }
        wrong
    }
}

/// Adds the source's version of these pages to the stage. False: the file has to be fetched whole instead.
async fn repair_pages(
    stage: &Stage,
    source: &DeltaSource,
    path: &str,
    wrong: &[(u32, Lsn)],
) -> Result<bool, String> {
    if wrong.len() > MAX_REPAIRS || wrong.iter().any(|(_, lsn)| *lsn == Lsn(0)) {
        return Ok(false);
    }
    for &(block, lsn) in wrong {
        let read =
            || read_remote(&source.0, path, u64::from(block) * PAGE_BYTES, PAGE_BYTES as usize);
        // A page that is being written may be torn, and a later version is from the future of the copy.
        let (Ok(page), Ok(again)) = (read().await, read().await) else { return Ok(false) };
        if page != again
            || page.len() as u64 != PAGE_BYTES
            || page.first_chunk().map(page_lsns::lsn_of) != Some(lsn)
        {
            return Ok(false);
        }
        let (stage, path) = (stage.clone(), path.to_owned());
        on_disk(move || apply::add_repair(&stage, &path, block, &page)).await?;
    }
    Ok(true)
}

/// Calls `visit` with the path of each segment that came in part, and with its changes.
fn each_incremental(
    stage: &Stage,
    visit: &mut dyn FnMut(String, IncrementalFile) -> io::Result<()>,
) -> io::Result<()> {
    relation_files::walk(&stage.backup(), &mut |path, entry| {
        if path.contains(INCREMENTAL_PREFIX) {
            visit(path.replace(INCREMENTAL_PREFIX, ""), IncrementalFile::open(&entry.path())?)
        } else {
            Ok(())
        }
    })
}

/// Returns the bytes to audit. Checks that each segment can be written, and that the disks have room for its growth.
fn measure_stage(stage: &Stage) -> io::Result<u64> {
    let (mut total, mut growth) = (0, BTreeMap::<u64, u64>::new());
    each_incremental(stage, &mut |path, changes| {
        let path = stage.data_dir().join(path);
        let old = std::fs::File::options()
            .write(true)
            .open(&path)
            .map_err(with_path(&path))?
            .metadata()?;
        let bytes = u64::from(changes.pages()) * PAGE_BYTES;
        total += bytes;
        if bytes <= old.len() {
            return Ok(());
        }
        let needed = growth.entry(old.dev()).or_default();
        *needed += bytes - old.len();
        check_free(&path, hathi_postgres_data_dir::disk_space::measure(&path)?.free, *needed)
    })?;
    Ok(total)
}

fn read_batches(stage: &Stage, send: &mut dyn FnMut(Batch) -> io::Result<()>) -> io::Result<()> {
    let (mut batch, mut room) = (Batch::new(), MAX_PAGES);
    each_incremental(stage, &mut |path, changes| {
        let mut first = 0;
        while first < changes.pages() {
            let range =
                PageRange { path: path.clone(), first, count: room.min(changes.pages() - first) };
            let mut old = page_lsns::read(stage.data_dir(), &range)?.into_iter();
            let lsns = (first..first + range.count).map(|block| {
                let old_lsn = old.next().filter(|_| block < changes.truncation_length());
                (!changes.has(block)).then(|| old_lsn.unwrap_or_default())
            });
            (first, room) = (first + range.count, room - range.count);
            batch.push((range, lsns.collect()));
            if room == 0 || batch.len() == MAX_RANGES {
                room = MAX_PAGES;
                send(std::mem::take(&mut batch))?;
            }
        }
        Ok(())
    })?;
    if batch.is_empty() { Ok(()) } else { send(batch) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::delta::incremental_file::tests::{incremental, pages};

    /// The copy replays from position 100 on.
    #[test]
    fn a_page_is_right_if_it_is_equal_or_the_wal_replaces_it() {
        for (here, there, expected) in [
            (50, Some(50), PageVerdict::Right),
            (0, Some(0), PageVerdict::Right),
            (50, Some(101), PageVerdict::Right),
            (50, None, PageVerdict::Right),
            (50, Some(100), PageVerdict::Older),
            (0, Some(50), PageVerdict::Older),
            (60, Some(50), PageVerdict::Newer),
            (50, Some(0), PageVerdict::Emptied),
        ] {
            assert_eq!(
                judge_page(Lsn(here), there.map(Lsn), Lsn(100)),
                expected,
                "{here} {there:?}"
            );
        }
    }

    #[test]
    fn a_long_segment_is_audited_in_parts() {
        let dir = tempfile::tempdir().unwrap();
        let stage = Stage::of(dir.path());
        for name in ["global", "base/5", "pg_tblspc"] {
            std::fs::create_dir_all(stage.backup().join(name)).unwrap();
            std::fs::create_dir_all(dir.path().join(name)).unwrap();
        }
        std::fs::write(dir.path().join("base/5/7.1"), pages(&[1, 1, 1])).unwrap();
        std::fs::write(stage.incremental_file("base/5/7.1"), incremental(2, &[0, MAX_PAGES + 1]))
            .unwrap();
        let mut all = Vec::new();
        read_batches(&stage, &mut |batch| {
            all.push(batch);
            Ok(())
        })
        .unwrap();
        let [first, second] = &all[..] else { panic!("{} batches", all.len()) };
        assert_eq!(first[0].1[..3], [None, Some(Lsn(0x0101_0101_0101_0101)), Some(Lsn(0))]);
        assert_eq!((second[0].0.first, &second[0].1[..]), (MAX_PAGES, &[Some(Lsn(0)), None][..]));
    }
}
