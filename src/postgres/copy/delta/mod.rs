//! Delta copy: brings a data directory up to date by the pages that changed on the leader.
//!
//! ```text
//!  plan ──► manifest ──► fetch ──► audit ──┃──► apply
//!  conditions,  the files   incremental   page LSNs   ┃    in place, repeatable
//!  estimate     here        backup into   of both     ┃
//!                           the stage     servers     ┃
//!       the old data are unchanged and usable         ┃    without pg_control: no server starts
//! ```
//! PostgreSQL's list of changed blocks has been wrong in released versions (tests/upstream/reports/postgresql.md). So
//! it only chooses what is sent, and the audit checks each page that was not. No step keeps a list of all files or
//! pages in memory.

mod apply;
mod conditions;
pub mod copier;
mod incremental_file;
mod manifest;
pub mod page_lsns;
mod relation_files;
pub(crate) mod source;

use hathi_disk::with_path;
use std::collections::BTreeSet;

/// Size of a page in bytes. A server that was compiled for another one gets a full copy.
const PAGE_BYTES: u64 = 8192;
/// Pages of one file of a relation.
const SEGMENT_PAGES: u32 = 131_072;
/// Most files that are asked for whole, because their names are kept in memory.
const MAX_WHOLE_FILES: usize = 20_000;

/// Paths of the files that are asked for whole, relative to the data directory.
type WholeFiles = BTreeSet<String>;
