//! The progress of a member's copy in words.

use hathi_config::size_text;
use hathi_dcs::{CopyProgress, CopyStep};

/// Returns `37 % of 12 GB copied, about 4 min left`, or as much of it as the member knows.
pub fn describe(progress: &CopyProgress) -> String {
    let done = match progress.step {
        None => "copied",
        Some(CopyStep::Fetch) => "of changes copied",
        Some(CopyStep::Audit) => "audited",
        Some(CopyStep::Apply) => return "applying the changes".to_owned(),
    };
    let copied = progress.copied_bytes;
    let Some(total) = progress.total_bytes.filter(|total| *total > 0) else {
        return format!("{} {done}", size_text(copied));
    };
    let percent = u128::from(copied) * 100 / u128::from(total);
    let copied = format!("{percent} % of {} {done}", size_text(total));
    match progress.remaining_seconds {
        // The files are there; the rest is WAL, whose amount is unknown.
        None | Some(0) => copied,
        Some(seconds) => format!("{copied}, about {} left", format_duration(seconds)),
    }
}

/// Formats seconds in the unit that suits them.
pub fn format_duration(seconds: u64) -> String {
    match seconds {
        0..100 => format!("{seconds} s"),
        100..6_000 => format!("{} min", (seconds + 30) / 60),
        _ => format!("{} h", seconds.saturating_add(1_800) / 3_600),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_progress_is_told_as_far_as_it_is_known() {
        const GB: u64 = 1 << 30;
        for (copied_bytes, total_bytes, remaining_seconds, expected) in [
            (5 << 20, None, None, "5120 kB copied"),
            (0, Some(0), None, "0 bytes copied"),
            (0, Some(20 * GB), None, "0 % of 20 GB copied"),
            (7 * GB, Some(20 * GB), Some(99), "35 % of 20 GB copied, about 99 s left"),
            (7 * GB, Some(20 * GB), Some(240), "35 % of 20 GB copied, about 4 min left"),
            (7 * GB, Some(20 * GB), Some(9_000), "35 % of 20 GB copied, about 3 h left"),
            (20 * GB, Some(20 * GB), Some(0), "100 % of 20 GB copied"),
        ] {
            let progress =
                CopyProgress { copied_bytes, total_bytes, remaining_seconds, step: None };
            assert_eq!(describe(&progress), expected);
        }
    }
}
