//! Certificates in the files that the configuration names, and when they end.

use super::finding::{Check, Finding};
use chrono::{DateTime, Utc};
use hathi_config::{CertificateFile, CtlConfig, Local, certificate_files, is_expiring};
use hathi_tls::file_validity;
use std::io::ErrorKind;
use std::ops::RangeInclusive;

const RENEWAL: &str =
    "replace it; `hathi renew-certificate FILE` does that for one of `hathi init`";

/// Lists the files: of this tool, of the DCS, and of this node's REST API.
pub fn files(config: &CtlConfig, local: Option<&Local>) -> Vec<CertificateFile> {
    certificate_files(local.map(|local| &local.restapi), &config.ctl, config.dcs.as_ref())
}

/// Reads and judges all files. Blocks on the disk.
pub fn check(files: &[CertificateFile], now: DateTime<Utc>) -> Vec<Finding> {
    let finding = |file: &CertificateFile| {
        let subject = format!("{} {}", file.setting, file.path.display());
        match std::fs::File::open(&file.path) {
            Err(why) if why.kind() == ErrorKind::PermissionDenied => {
                let what = "this user may not read it; run doctor as the user of the agent";
                Finding::skipped(Check::Certificate, subject, what)
            }
            _ => check_validity(&subject, file_validity(&file.path, file.is_authority), now),
        }
    };
    files.iter().map(finding).collect()
}

fn check_validity(
    subject: &str,
    time: Result<RangeInclusive<u64>, String>,
    now: DateTime<Utc>,
) -> Finding {
    let error =
        |what: String, advice: &str| Finding::error(Check::Certificate, subject, what, advice);
    let time = match time {
        Ok(time) => time,
        Err(why) => {
            return error(format!("cannot be used: {why}"), "correct the file or the setting");
        }
    };
    let moment = |seconds: u64| {
        let seconds = i64::try_from(seconds).ok();
        seconds.and_then(|at| DateTime::from_timestamp(at, 0)).unwrap_or(DateTime::<Utc>::MAX_UTC)
    };
    let (begin, end) = (moment(*time.start()), moment(*time.end()));
    let day = end.format("%Y-%m-%d");
    if now < begin {
        let what = format!("is not valid before {}", begin.format("%Y-%m-%d %H:%M:%S UTC"));
        return error(what, "check the clock of this machine");
    }
    if now > end {
        return error(format!("ended on {day}"), &format!("connections fail: {RENEWAL}"));
    }
    if is_expiring(&time, u64::try_from(now.timestamp()).unwrap_or(0)) {
        let what = format!("expires on {day}, in {} days", (end - now).num_days());
        return Finding::warning(Check::Certificate, subject, what, RENEWAL);
    }
    Finding::good(Check::Certificate, subject, format!("is valid until {day}"))
}

#[cfg(test)]
mod tests {
    use super::super::finding::Severity;
    use super::*;

    #[test]
    fn a_certificate_that_ends_is_told_in_time() {
        let now = DateTime::from_timestamp(1_800_000_000, 0).unwrap();
        let day = |days: i64| u64::try_from(now.timestamp() + days * 86_400).unwrap();
        for (time, severity, words) in [
            (Ok(day(-9)..=day(31)), Severity::Good, "is valid until 2027-02-15"),
            (Ok(day(-9)..=day(29)), Severity::Warning, "in 29 days"),
            (Ok(day(-1)..=day(2)), Severity::Good, "is valid until"),
            (Ok(day(-9)..=day(-1)), Severity::Error, "ended on"),
            (Ok(day(1)..=day(9)), Severity::Error, "is not valid before"),
            (Ok(0..=u64::MAX), Severity::Good, "is valid until"),
            (Err("no certificate".to_owned()), Severity::Error, "cannot be used: no certificate"),
        ] {
            let finding = check_validity("restapi.certfile x", time, now);
            assert_eq!(finding.severity, severity, "{finding}");
            assert!(finding.to_string().contains(words), "{finding}");
        }
    }

    #[test]
    fn files_are_those_of_the_configuration() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("x.yaml");
        let yaml = "etcd3: {host: 'h:2379', protocol: https, cacert: /ca, cert: /own}\n\
                    ctl: {cacert: /ca, certfile: /mine}\n";
        std::fs::write(&file, yaml).unwrap();
        let config = hathi_config::load_ctl(
            Some(&file),
            &Default::default(),
            None,
            hathi_config::ALL_STORES,
        )
        .unwrap();
        let files = files(&config, None);
        let settings: Vec<_> =
            files.iter().map(|file| (file.setting.as_str(), file.path.to_str().unwrap())).collect();
        assert_eq!(
            settings,
            [("ctl.certfile", "/mine"), ("ctl.cacert", "/ca"), ("etcd3.cert", "/own")]
        );
        assert!(
            check(&files, Utc::now()).iter().all(|finding| finding.severity == Severity::Error)
        );
    }
}
