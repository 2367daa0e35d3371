//! The conditions of a delta copy, as pure functions. Each error is a line for the operator.

use crate::copy_check::SourceTimelines;
use hathi_config::size_text;
use hathi_dcs::{Lsn, SystemId, Timeline};
use hathi_model::observation::ControlState;
use hathi_postgres_formats::backup_label::WalPosition;
use hathi_postgres_formats::control_file::ControlFile;

/// The cost of the additional steps of any delta copy, as the bytes that a full copy moves in that time.
const FIXED_COST_BYTES: u64 = 64 << 20;
/// A changed page is written twice and read once more. That limits the gain where the network is fast.
const COST_FACTOR: u64 = 3;

/// The state of the data on this member.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LocalData {
    pub system_id: Option<SystemId>,
    /// The files have every change before this position.
    pub base: WalPosition,
    /// They have no change after this one.
    pub newest: WalPosition,
    pub data_checksums: bool,
}

impl LocalData {
    /// `label`: the start that `backup_label` names, if there is one.
    pub fn of(control: &ControlFile, label: Option<WalPosition>) -> Result<Self, String> {
        let timeline = control.checkpoint_timeline;
        let newest = match (control.state, control.min_recovery_timeline) {
            (
                ControlState::ShutDownInRecovery | ControlState::InArchiveRecovery,
                Some(timeline),
            ) if control.min_recovery_end > Lsn(0) => {
                WalPosition { timeline, lsn: control.min_recovery_end }
            }
            // A history that ends where the checkpoint record begins does not contain it.
            (ControlState::ShutDown, _) => {
                WalPosition { timeline, lsn: Lsn(control.checkpoint.0.saturating_add(1)) }
            }
            _ => {
                return Err(
                    "the control file here does not tell the position of the newest page".into()
                );
            }
        };
        let base = label.unwrap_or(WalPosition { timeline, lsn: control.checkpoint_redo });
        Ok(Self {
            system_id: control.system_id.clone(),
            base,
            newest,
            data_checksums: control.data_checksums,
        })
    }
}

/// Checks that the data here are an earlier state of the source. PostgreSQL 18 does not check that itself.
pub fn check_history(local: &LocalData, source: &SourceTimelines) -> Result<(), String> {
    if local.system_id.is_none() || local.system_id != source.system_id {
        return Err("it has another system identifier than the data here".into());
    }
    let is_shared = |position: &WalPosition| {
        position.timeline == source.timeline
            || end_of(source, position.timeline).is_some_and(|end| position.lsn <= end)
    };
    match [local.newest, local.base].iter().find(|position| !is_shared(position)) {
        Some(position) => {
            Err(format!("the data here reach {position}, which is not in its history"))
        }
        None => Ok(()),
    }
}

/// Returns the position at which the source left this timeline.
pub fn end_of(source: &SourceTimelines, timeline: Timeline) -> Option<Lsn> {
    source.ends.iter().find(|end| end.timeline == timeline).map(|end| end.switch_lsn)
}

/// Checks that the fetched backup is of the history that was checked, and newer than every page here.
pub fn check_start(local: &LocalData, checked: Timeline, start: WalPosition) -> Result<(), String> {
    if start.timeline != checked || start.lsn < local.newest.lsn {
        return Err(format!(
            "its backup begins at {start}; expected timeline {checked}, not before {}",
            local.newest.lsn
        ));
    }
    Ok(())
}

/// Checks that a delta copy is quicker than a full one, however fast the network is.
pub fn check_gain(changed_bytes: u64, total_bytes: u64) -> Result<(), String> {
    if changed_bytes.saturating_add(FIXED_COST_BYTES).saturating_mul(COST_FACTOR) > total_bytes {
        let (changed, total) = (size_text(changed_bytes), size_text(total_bytes));
        return Err(format!("it would not be quicker: about {changed} of {total} changed"));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use hathi_postgres_formats::timeline_history;

    fn at((timeline, lsn): (u32, u64)) -> WalPosition {
        WalPosition { timeline: Timeline(timeline), lsn: Lsn(lsn) }
    }

    fn local(base: (u32, u64), newest: (u32, u64)) -> LocalData {
        let system_id = SystemId::parse("7722048678296668198");
        LocalData { system_id, base: at(base), newest: at(newest), data_checksums: true }
    }

    /// The source never was on timeline 2.
    #[test]
    fn only_an_earlier_state_of_the_source_is_a_base() {
        let mut source = SourceTimelines {
            system_id: local((1, 0), (1, 0)).system_id,
            timeline: Timeline(4),
            ends: timeline_history::parse("1\t0/100\tx\n3\t0/300\tx\n"),
        };
        for (base, newest, expected) in [
            ((1, 0x50), (1, 0x100), true),
            ((1, 0x50), (1, 0x101), false),
            ((1, 0x50), (2, 0x200), false),
            ((1, 0x50), (4, 0x900), true),
            ((1, 0x150), (3, 0x200), false),
            ((4, 0x400), (5, 0x500), false),
        ] {
            let checked = check_history(&local(base, newest), &source);
            assert_eq!(checked.is_ok(), expected, "{base:?} {newest:?}");
        }
        source.system_id = SystemId::parse("7722051835142921904");
        let why = check_history(&local((4, 0x400), (4, 0x400)), &source).unwrap_err();
        assert!(why.contains("system identifier"), "{why}");
    }

    #[test]
    fn a_backup_from_before_the_newest_page_is_refused() {
        for (start, expected) in [((2, 20), true), ((2, 19), false), ((3, 30), false)] {
            let checked = check_start(&local((1, 5), (2, 20)), Timeline(2), at(start));
            assert_eq!(checked.is_ok(), expected, "{start:?}");
        }
    }

    #[test]
    fn a_small_gain_is_left_to_the_full_copy() {
        for (changed, total, expected) in
            [(0, 30, false), (20, 2000, true), (500, 2000, true), (700, 2000, false)]
        {
            assert_eq!(
                check_gain(changed << 20, total << 20).is_ok(),
                expected,
                "{changed} of {total} MB"
            );
        }
    }
}
