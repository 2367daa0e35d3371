//! Reports the certificates of this member before they expire.

use super::{Check, Outcome, Parts, Schedule};
use hathi_api::Snapshot;
use hathi_config::{CertificateFile, is_expiring, is_short_lived};
use hathi_dcs::timestamp;
use hathi_model::ha_settings::HaSettings;
use hathi_model::problem::{Problem, ProblemKind};
use std::ops::RangeInclusive;
use std::sync::Arc;

/// Time in milliseconds between two reads of the files. A file with all authorities of a system is slow to parse.
const READ_INTERVAL_MS: u64 = 3_600_000;
/// The same time while a certificate is due for its renewal.
const DUE_READ_INTERVAL_MS: u64 = 5_000;

/// A file, with the first and the last second in which it is of use, counted from 1970.
type Certificate = (CertificateFile, RangeInclusive<u64>);

#[derive(Default)]
pub(super) struct Certificates {
    known: Vec<Certificate>,
    /// The settings at the last read. Each reload makes new ones.
    settings: Option<Arc<HaSettings>>,
}

fn unix_time() -> u64 {
    u64::try_from(chrono::Utc::now().timestamp()).unwrap_or(0)
}

impl Check for Certificates {
    const NAME: &'static str = "certificate";

    fn schedule(&mut self, _: &Parts, snapshot: &Snapshot) -> Schedule {
        if !self.settings.as_ref().is_some_and(|it| Arc::ptr_eq(it, &snapshot.settings)) {
            self.known.clear();
            return Schedule::After(0);
        }
        let is_due = snapshot.problems.iter().any(|it| it.kind == ProblemKind::Certificate)
            || self.known.iter().any(|(_, validity)| is_expiring(validity, unix_time()));
        Schedule::After(if is_due { DUE_READ_INTERVAL_MS } else { READ_INTERVAL_MS })
    }

    async fn run(&mut self, parts: &Parts, snapshot: &Snapshot) -> Outcome {
        self.settings = Some(snapshot.settings.clone());
        self.known.retain(stays_until_reload);
        let (files, kept) = (parts.configuration.certificate_files(), self.known.clone());
        self.known = hathi_tasks::spawn_blocking(move || read(files, &kept)).await.ok()?;
        let expiries: Vec<_> =
            self.known.iter().map(|(file, time)| (file.setting.clone(), *time.end())).collect();
        if expiries != snapshot.certificate_expiries {
            parts.publisher.change(|snapshot| snapshot.certificate_expiries = expiries);
        }
        Some(Vec::from_iter(find_problem(&self.known, unix_time())))
    }
}

/// True if this certificate is in use even after its file was replaced. The program that renews a short-lived one is
/// expected to reload PostgreSQL itself, which the agent does not see.
fn stays_until_reload((file, validity): &Certificate) -> bool {
    file.needs_reload && !is_short_lived(validity)
}

/// Blocks on the files, except for those of `kept`. One that cannot be read is left out, because the part that uses it
/// reports that.
fn read(files: Vec<CertificateFile>, kept: &[Certificate]) -> Vec<Certificate> {
    let with_validity = |file: CertificateFile| {
        if let Some(certificate) = kept.iter().find(|(known, _)| *known == file) {
            return Some(certificate.clone());
        }
        let validity = hathi_tls::file_validity(&file.path, file.is_authority).ok()?;
        Some((file, validity))
    };
    files.into_iter().filter_map(with_validity).collect()
}

fn find_problem(certificates: &[Certificate], now: u64) -> Option<Problem> {
    let describe = |(file, validity): &Certificate| {
        let verb = if now > *validity.end() { "expired" } else { "expires" };
        let time = timestamp::utc(i64::try_from(*validity.end()).unwrap_or(0));
        format!("the certificate in {} ({}) {verb} on {time}", file.path.display(), file.setting)
    };
    let expiring = certificates.iter().filter(|(_, validity)| is_expiring(validity, now));
    let clauses: Vec<String> = expiring.map(describe).collect();
    (!clauses.is_empty()).then(|| Problem::new(ProblemKind::Certificate, &clauses.join("; ")))
}

#[cfg(test)]
mod tests {
    use super::*;

    const DAY_SECONDS: u64 = 86_400;
    use hathi_test_support::certs::Certs;

    #[test]
    fn a_certificate_is_reported_a_month_ahead_unless_its_life_is_short() {
        for (life_hours, left_hours, is_reported) in [
            (365 * 24, 31 * 24, false),
            (365 * 24, 29 * 24, true),
            (20 * 24, 20 * 24, true),
            (48, 5, false),
            (48, 4, true),
        ] {
            let end: u64 = life_hours * 3600;
            let is_found = is_expiring(&(0..=end), end - left_hours * 3600);
            assert_eq!(is_found, is_reported, "{left_hours} of {life_hours} hours");
        }
    }

    #[test]
    fn the_problem_names_the_file_and_its_setting() {
        let dir = tempfile::tempdir().unwrap();
        let files = [Certs::make(dir.path()).cert, dir.path().join("missing")].map(|path| {
            CertificateFile {
                setting: "ctl.certfile".to_owned(),
                path,
                is_authority: false,
                needs_reload: true,
            }
        });
        let certificates = read(files.to_vec(), &[]);
        assert_eq!(certificates.len(), 1);
        let replaced = [(files[0].clone(), 0..=365 * DAY_SECONDS)];
        assert!(stays_until_reload(&replaced[0]) && !stays_until_reload(&certificates[0]));
        assert_eq!(read(files.to_vec(), &replaced), replaced);
        let (start, end) = certificates[0].1.clone().into_inner();
        assert_eq!(find_problem(&certificates, start), None);
        for (now, words) in [(end, "expires on 2"), (end + 1, "expired on 2")] {
            let what = find_problem(&certificates, now).unwrap().what;
            assert!(what.contains(&format!("leaf.crt (ctl.certfile) {words}")), "{what}");
        }
    }
}
