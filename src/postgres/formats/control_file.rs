//! Parses `global/pg_control` without starting a process.
//!
//! This module does not read the file. `DataDirectory::control_file` reads it for all callers, and runs
//! `pg_controldata` if the layout is unknown here. Each major version may have a new layout.

use crc32c::crc32c;
use hathi_dcs::{Lsn, SystemId, Timeline};
use hathi_model::observation::ControlState;

/// The fields of the control file that the agent uses.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ControlFile {
    pub system_id: Option<SystemId>,
    pub state: ControlState,
    pub checkpoint: Lsn,
    pub checkpoint_redo: Lsn,
    pub checkpoint_timeline: Timeline,
    /// The second in which that checkpoint began, as Unix time on the primary's clock. `None` from `pg_controldata`.
    pub checkpoint_time: Option<i64>,
    pub min_recovery_end: Lsn,
    pub min_recovery_timeline: Option<Timeline>,
    /// A server has begun to replay a base backup or the result of pg_rewind, and has not become consistent.
    pub is_in_backup_recovery: bool,
    pub wal_log_hints: bool,
    pub data_checksums: bool,
    /// The settings that must not be smaller on a standby, by parameter name.
    pub limits: [(&'static str, i64); 5],
}

/// Reason why a control file could not be read.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ControlFileError {
    #[error("pg_control has {0} bytes")]
    Short(usize),
    #[error("pg_control has an unknown version {0}")]
    Version(u32),
    #[error("pg_control has a wrong checksum")]
    Checksum,
    #[error("pg_control cannot be read: {0}")]
    Io(String),
    #[error("pg_controldata: {0}")]
    Tool(String),
}

/// The states in the order of PostgreSQL's `DBState`, with the words of `pg_controldata`.
const STATES: [(ControlState, &str); 7] = [
    (ControlState::StartingUp, "starting up"),
    (ControlState::ShutDown, "shut down"),
    (ControlState::ShutDownInRecovery, "shut down in recovery"),
    (ControlState::ShuttingDown, "shutting down"),
    (ControlState::InCrashRecovery, "in crash recovery"),
    (ControlState::InArchiveRecovery, "in archive recovery"),
    (ControlState::InProduction, "in production"),
];

/// The differences between the layouts.
struct ControlLayout {
    /// Additional bytes in the copy of the last checkpoint, compared with 13.
    longer: usize,
    checksum_version: usize,
    crc: usize,
}

fn layout(version: u32) -> Option<ControlLayout> {
    match version {
        // 13 to 16, and 17, which has another number but the same layout.
        1300 | 1700 => Some(ControlLayout { longer: 0, checksum_version: 252, crc: 288 }),
        // 18: default_char_signedness.
        1800 => Some(ControlLayout { longer: 0, checksum_version: 252, crc: 292 }),
        // 19: the checkpoint also records logical decoding.
        1905 => Some(ControlLayout { longer: 8, checksum_version: 264, crc: 308 }),
        _ => None,
    }
}

/// Parses the bytes of a control file of PostgreSQL 13 to 19, in the byte order of this machine.
///
/// # Errors
/// The file is torn or damaged, or its layout is unknown here. Then `pg_controldata` has to read it.
pub fn parse(bytes: &[u8]) -> Result<ControlFile, ControlFileError> {
    let short = || ControlFileError::Short(bytes.len());
    let u32_at = |at: usize| -> Result<u32, ControlFileError> {
        let raw = bytes.get(at..at + 4).ok_or_else(short)?;
        Ok(u32::from_ne_bytes(raw.try_into().map_err(|_| short())?))
    };
    let u64_at = |at: usize| -> Result<u64, ControlFileError> {
        let raw = bytes.get(at..at + 8).ok_or_else(short)?;
        Ok(u64::from_ne_bytes(raw.try_into().map_err(|_| short())?))
    };
    let i32_at = |at: usize| u32_at(at).map(|value| i64::from(value.cast_signed()));
    let version = u32_at(8)?;
    let layout = layout(version).ok_or(ControlFileError::Version(version))?;
    let covered = bytes.get(..layout.crc).ok_or_else(short)?;
    if crc32c(covered) != u32_at(layout.crc)? {
        return Err(ControlFileError::Checksum);
    }
    let after = |at: usize| at + layout.longer;
    Ok(ControlFile {
        system_id: SystemId::parse(&u64_at(0)?.to_string()),
        state: STATES.get(u32_at(16)? as usize).map_or(ControlState::Unknown, |(state, _)| *state),
        checkpoint: Lsn(u64_at(32)?),
        checkpoint_redo: Lsn(u64_at(40)?),
        checkpoint_timeline: Timeline(u32_at(48)?),
        checkpoint_time: Some(u64_at(after(104))?.cast_signed()),
        min_recovery_end: Lsn(u64_at(after(136))?),
        min_recovery_timeline: Timeline::from_wire(u32_at(after(144))?),
        is_in_backup_recovery: u64_at(after(152))? != 0,
        wal_log_hints: bytes.get(after(176)).is_some_and(|byte| *byte != 0),
        data_checksums: u32_at(layout.checksum_version)? != 0,
        limits: [
            ("max_connections", i32_at(after(180))?),
            ("max_worker_processes", i32_at(after(184))?),
            ("max_wal_senders", i32_at(after(188))?),
            ("max_prepared_transactions", i32_at(after(192))?),
            ("max_locks_per_transaction", i32_at(after(196))?),
        ],
    })
}

/// Returns the Unix time at which a standby was stopped in order. `None`: the file shows another state, or cannot be parsed.
pub fn standby_stop_time(bytes: &[u8]) -> Option<i64> {
    let time = i64::from_ne_bytes(bytes.get(24..32)?.try_into().ok()?);
    (parse(bytes).ok()?.state == ControlState::ShutDownInRecovery).then_some(time)
}

/// Raises the position before which a recovery accepts neither readers nor a promotion, as pg_rewind does.
///
/// # Errors
/// As for [`parse`]; the bytes are unchanged then.
pub fn raise_min_recovery_end(
    bytes: &mut [u8],
    timeline: Timeline,
    lsn: Lsn,
) -> Result<(), ControlFileError> {
    if parse(bytes)?.min_recovery_end >= lsn {
        return Ok(());
    }
    // `parse` has checked the length.
    let version = u32::from_ne_bytes([bytes[8], bytes[9], bytes[10], bytes[11]]);
    let layout = layout(version).ok_or(ControlFileError::Version(version))?;
    bytes[136 + layout.longer..][..8].copy_from_slice(&lsn.0.to_ne_bytes());
    bytes[144 + layout.longer..][..4].copy_from_slice(&timeline.0.to_ne_bytes());
    let crc = crc32c(&bytes[..layout.crc]);
    bytes[layout.crc..][..4].copy_from_slice(&crc.to_ne_bytes());
    Ok(())
}

/// Parses the output of `pg_controldata` under `LANG=C`.
pub fn parse_tool_output(text: &str) -> Result<ControlFile, ControlFileError> {
    let find = |label: &str| {
        text.lines().find_map(|line| {
            let (name, value) = line.split_once(':')?;
            let name = name.strip_prefix("Current ").unwrap_or(name);
            (name == label).then(|| value.trim())
        })
    };
    let missing = |label: &str| ControlFileError::Tool(format!("no line {label:?}"));
    let need = |label: &str| find(label).ok_or_else(|| missing(label));
    let lsn = |label: &str| need(label).map(|value| Lsn::parse(value).unwrap_or_default());
    let number = |label: &str| find(label).and_then(|v| v.parse::<i64>().ok()).unwrap_or_default();
    let timeline = |label: &str| u32::try_from(number(label)).unwrap_or_default();
    let state = need("Database cluster state")?;
    let state = STATES.iter().find(|(_, text)| *text == state);
    Ok(ControlFile {
        system_id: find("Database system identifier").and_then(SystemId::parse),
        state: state.map_or(ControlState::Unknown, |(state, _)| *state),
        checkpoint: lsn("Latest checkpoint location")?,
        checkpoint_redo: lsn("Latest checkpoint's REDO location")?,
        checkpoint_timeline: Timeline(timeline("Latest checkpoint's TimeLineID")),
        checkpoint_time: None,
        min_recovery_end: lsn("Minimum recovery ending location")?,
        min_recovery_timeline: Timeline::from_wire(timeline("Min recovery ending loc's timeline")),
        is_in_backup_recovery: find("Backup start location").and_then(Lsn::parse) > Some(Lsn(0)),
        wal_log_hints: find("wal_log_hints setting") == Some("on"),
        data_checksums: number("Data page checksum version") != 0,
        limits: [
            ("max_connections", number("max_connections setting")),
            ("max_worker_processes", number("max_worker_processes setting")),
            ("max_wal_senders", number("max_wal_senders setting")),
            ("max_prepared_transactions", number("max_prepared_xacts setting")),
            ("max_locks_per_transaction", number("max_locks_per_xact setting")),
        ],
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn image(version: u32) -> Vec<u8> {
        let ControlLayout { longer, checksum_version, crc: crc_at } = layout(version).unwrap();
        let mut bytes = vec![0_u8; 8192];
        bytes[0..8].copy_from_slice(&7_711_468_355_016_940_526_u64.to_ne_bytes());
        bytes[8..12].copy_from_slice(&version.to_ne_bytes());
        bytes[16..20].copy_from_slice(&5_u32.to_ne_bytes());
        bytes[32..40].copy_from_slice(&0x0400_0060_u64.to_ne_bytes());
        bytes[40..48].copy_from_slice(&0x0400_0028_u64.to_ne_bytes());
        bytes[48..52].copy_from_slice(&2_u32.to_ne_bytes());
        bytes[longer + 136..longer + 144].copy_from_slice(&0x0407_8FC8_u64.to_ne_bytes());
        bytes[longer + 144..longer + 148].copy_from_slice(&3_u32.to_ne_bytes());
        bytes[longer + 152..longer + 160].copy_from_slice(&0x0400_0028_u64.to_ne_bytes());
        bytes[longer + 176] = 1;
        for (at, value) in [(180, 40_u32), (184, 8), (188, 10), (192, 0), (196, 64)] {
            let at = at + longer;
            bytes[at..at + 4].copy_from_slice(&value.to_ne_bytes());
        }
        bytes[checksum_version..checksum_version + 4].copy_from_slice(&1_u32.to_ne_bytes());
        let crc = crc32c(&bytes[..crc_at]);
        bytes[crc_at..crc_at + 4].copy_from_slice(&crc.to_ne_bytes());
        bytes
    }

    /// `tests/e2e/local_postgres` reads real files.
    #[test]
    fn each_layout_is_read() {
        assert_eq!(crc32c(b"123456789"), 0xE306_9283, "the check value of CRC-32C");
        for version in [1300, 1700, 1800, 1905] {
            let control = parse(&image(version)).unwrap();
            assert_eq!(control.system_id, SystemId::parse("7711468355016940526"));
            assert_eq!(control.state, ControlState::InArchiveRecovery);
            assert_eq!(control.checkpoint, Lsn(0x0400_0060));
            assert_eq!(control.checkpoint_timeline, Timeline(2));
            assert_eq!(control.min_recovery_end, Lsn(0x0407_8FC8));
            assert_eq!(control.min_recovery_timeline, Some(Timeline(3)));
            assert!(control.is_in_backup_recovery);
            assert!(control.wal_log_hints && control.data_checksums);
            assert_eq!(control.limits[0], ("max_connections", 40));
            assert_eq!(control.limits[4], ("max_locks_per_transaction", 64));
        }
    }

    /// A standby may be stopped before its first restartpoint.
    #[test]
    fn only_a_stopped_standby_has_a_stop_time() {
        let (mut bytes, crc_at) = (image(1300), layout(1300).unwrap().crc);
        assert_eq!(standby_stop_time(&bytes), None);
        bytes[16..20].copy_from_slice(&2_u32.to_ne_bytes());
        bytes[24..32].copy_from_slice(&1_800_000_000_i64.to_ne_bytes());
        let crc = crc32c(&bytes[..crc_at]);
        bytes[crc_at..crc_at + 4].copy_from_slice(&crc.to_ne_bytes());
        assert_eq!(standby_stop_time(&bytes), Some(1_800_000_000));
    }

    #[test]
    fn a_damaged_file_is_distinguished_from_an_unknown_one() {
        let mut bytes = image(1300);
        bytes[33] ^= 1;
        assert_eq!(parse(&bytes), Err(ControlFileError::Checksum));
        let mut unknown = image(1300);
        unknown[8..12].copy_from_slice(&2001_u32.to_ne_bytes());
        assert_eq!(parse(&unknown), Err(ControlFileError::Version(2001)));
        assert_eq!(parse(&bytes[..100]), Err(ControlFileError::Short(100)));
        assert_eq!(parse(&[]), Err(ControlFileError::Short(0)));
    }

    #[test]
    fn the_output_of_the_program_is_read() {
        let text = "pg_control version number:            1300\n\
             Database system identifier:           7711468355016940526\n\
             Database cluster state:               shut down in recovery\n\
             Latest checkpoint location:           0/4000060\n\
             Latest checkpoint's REDO location:    0/4000028\n\
             Latest checkpoint's TimeLineID:       2\n\
             Minimum recovery ending location:     0/4078FC8\n\
             Min recovery ending loc's timeline:   3\n\
             Backup start location:                0/4000028\n\
             Current wal_log_hints setting:        on\n\
             max_connections setting:              40\n\
             Data page checksum version:           0\n";
        let control = parse_tool_output(text).unwrap();
        assert_eq!(control.state, ControlState::ShutDownInRecovery);
        assert_eq!(control.min_recovery_end, Lsn(0x0407_8FC8));
        assert!(control.is_in_backup_recovery);
        let consistent = parse_tool_output(&text.replace("0/4000028", "0/0")).unwrap();
        assert!(!consistent.is_in_backup_recovery);
        assert!(control.wal_log_hints && !control.data_checksums);
        assert_eq!(control.limits[0], ("max_connections", 40));
        assert!(parse_tool_output("nonsense").is_err());
    }

    proptest::proptest! {
        /// Any bytes are parsed without a panic, and a damaged file is refused.
        #[test]
        fn no_bytes_panic(
            bytes in proptest::collection::vec(proptest::num::u8::ANY, 0..600),
            at in 0_usize..288,
            flip in 1_u8..=255,
            text in ".*",
        ) {
            let _ = parse(&bytes);
            let _ = parse_tool_output(&text);
            let mut damaged = image(1300);
            damaged[at] ^= flip;
            proptest::prop_assert!(parse(&damaged).is_err());
        }
    }
}
