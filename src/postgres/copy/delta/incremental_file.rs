//! A file of an incremental backup that has only the changed blocks of one segment.
//!
//! ```text
//!  magic, count, truncation length, count block numbers (4 bytes each) │ zeros to a full page │ count pages
//! ```

use super::{PAGE_BYTES, SEGMENT_PAGES, with_path};
use std::fs::File;
use std::io::{self, BufReader, Read};
use std::os::unix::fs::FileExt;
use std::path::Path;

const MAGIC: u32 = 0xD3AE_1F0D;

/// An open file whose header was checked.
pub struct IncrementalFile {
    file: File,
    /// The blocks that it has, in ascending order.
    blocks: Vec<u32>,
    /// Blocks of the old segment stay only below this number.
    truncation_length: u32,
}

impl IncrementalFile {
    pub fn open(path: &Path) -> io::Result<Self> {
        File::open(path).and_then(Self::read).map_err(with_path(path))
    }

    fn read(file: File) -> io::Result<Self> {
        let damaged = || io::Error::other("not an incremental file of a known format");
        let mut reader = BufReader::new(&file);
        let mut number = || {
            let mut bytes = [0; 4];
            reader.read_exact(&mut bytes).map(|()| u32::from_ne_bytes(bytes))
        };
        let (magic, count, truncation_length) = (number()?, number()?, number()?);
        if magic != MAGIC || count.max(truncation_length) > SEGMENT_PAGES {
            return Err(damaged());
        }
        let blocks = (0..count).map(|_| number()).collect::<io::Result<Vec<u32>>>()?;
        let read = Self { file, blocks, truncation_length };
        let is_whole = count == 0 || read.file.metadata()?.len() == read.offset_of(count.into());
        if !is_whole || !read.blocks.is_sorted_by(|a, b| a < b) || read.pages() > SEGMENT_PAGES {
            return Err(damaged());
        }
        Ok(read)
    }

    /// Returns the position in this file of its page with this index.
    fn offset_of(&self, index: u64) -> u64 {
        (4 * (3 + self.blocks.len() as u64)).next_multiple_of(PAGE_BYTES) + index * PAGE_BYTES
    }

    /// Returns the new length of the segment in pages.
    pub fn pages(&self) -> u32 {
        self.blocks.last().map_or(0, |last| last.saturating_add(1)).max(self.truncation_length)
    }

    pub fn truncation_length(&self) -> u32 {
        self.truncation_length
    }

    pub fn has(&self, block: u32) -> bool {
        self.blocks.binary_search(&block).is_ok()
    }

    /// True if no block from this one on is taken from the old segment.
    pub fn has_all_from(&self, first: u32) -> bool {
        (first..self.pages()).all(|block| self.has(block))
    }

    /// Turns the old segment into the new one. A repetition gives the same result, also after an interruption.
    pub fn apply(&self, segment: &Path) -> io::Result<()> {
        let target = File::options().write(true).open(segment)?;
        let retained_bytes = u64::from(self.truncation_length) * PAGE_BYTES;
        if target.metadata()?.len() != retained_bytes {
            target.set_len(retained_bytes)?;
        }
        let mut page = [0; PAGE_BYTES as usize];
        for (index, block) in (0..).zip(&self.blocks) {
            self.file.read_exact_at(&mut page, self.offset_of(index))?;
            target.write_all_at(&page, u64::from(*block) * PAGE_BYTES)?;
        }
        Ok(())
    }
}

#[cfg(test)]
pub mod tests {
    use super::*;

    /// Returns a segment in which each page consists of one of these bytes.
    pub fn pages(bytes: &[u8]) -> Vec<u8> {
        bytes.iter().flat_map(|byte| [*byte; PAGE_BYTES as usize]).collect()
    }

    /// Returns an incremental file whose pages consist of `n`.
    pub fn incremental(truncation_length: u32, blocks: &[u32]) -> Vec<u8> {
        let header = [MAGIC, blocks.len() as u32, truncation_length];
        let mut bytes: Vec<u8> =
            header.iter().chain(blocks).flat_map(|it| it.to_ne_bytes()).collect();
        if !blocks.is_empty() {
            bytes.resize(PAGE_BYTES as usize, 0);
        }
        [bytes, pages(&vec![b'n'; blocks.len()])].concat()
    }

    #[test]
    fn a_segment_shrinks_changes_and_grows() {
        let dir = tempfile::tempdir().unwrap();
        let (old, changes) = (dir.path().join("7"), dir.path().join("changes"));
        for (length, blocks, expected) in [
            (3, &[][..], &b"ooo"[..]),
            (3, &[1], b"ono"),
            (1, &[], b"o"),
            (1, &[3], b"o\0\0n"),
            (5, &[0, 3], b"noon\0"),
        ] {
            std::fs::write(&old, pages(b"ooo")).unwrap();
            std::fs::write(&changes, incremental(length, blocks)).unwrap();
            for _ in 0..2 {
                IncrementalFile::open(&changes).unwrap().apply(&old).unwrap();
                assert!(std::fs::read(&old).unwrap() == pages(expected), "{length} {blocks:?}");
            }
        }
        let cut = incremental(3, &[1])[..9000].to_vec();
        for damaged in
            [vec![], pages(b"x"), cut, incremental(3, &[2, 1]), incremental(3, &[u32::MAX])]
        {
            std::fs::write(&changes, damaged).unwrap();
            assert!(IncrementalFile::open(&changes).is_err());
        }
    }
}
