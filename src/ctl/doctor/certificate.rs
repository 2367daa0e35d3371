//! Certificates in the files that the configuration names, and when they end. (CTL-387)

use super::finding::{Check, Finding};
use chrono::{DateTime, TimeDelta, Utc};
use hathi_config::{CtlConfig, Local};
use std::io::ErrorKind;
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};

/// How long before its end a certificate is a finding.
const EXPIRY_WARNING: TimeDelta = TimeDelta::days(30);

const RENEWAL: &str =
    "replace it; `hathi renew-certificate FILE` does that for one of `hathi init`";

/// A file with certificates.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CertificateFile {
    /// The setting that names it.
    setting: String,
    path: PathBuf,
    /// It holds authorities. One that has ended does no harm as long as another one has replaced it.
    is_authority: bool,
}

/// Lists the files: of this tool, of the DCS, and of this node's REST API.
pub fn files(config: &CtlConfig, local: Option<&Local>) -> Vec<CertificateFile> {
    let (ctl, restapi) = (&config.ctl, local.map(|local| &local.restapi));
    let (store, store_files) = match &config.dcs {
        Some(section) => (section.name(), section.certificate_files()),
        None => ("", (None, None)),
    };
    let all = [
        ("restapi.certfile".to_owned(), restapi.and_then(|api| api.certfile.as_deref()), false),
        ("restapi.cafile".to_owned(), restapi.and_then(|api| api.cafile.as_deref()), true),
        ("ctl.certfile".to_owned(), ctl.certfile.as_deref(), false),
        ("ctl.cacert".to_owned(), ctl.cacert.as_deref(), true),
        (format!("{store}.cert"), store_files.1, false),
        (format!("{store}.cacert"), store_files.0, true),
    ];
    let mut files: Vec<CertificateFile> = Vec::new();
    for (setting, path, is_authority) in all {
        // `ctl` takes over the authorities of `restapi`.
        if let Some(path) = path
            && !files.iter().any(|file| file.path == path)
        {
            files.push(CertificateFile { setting, path: path.to_owned(), is_authority });
        }
    }
    files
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
            _ => check_validity(&subject, read_validity(&file.path, file.is_authority), now),
        }
    };
    files.iter().map(finding).collect()
}

/// Returns the time in which the file is of use, in seconds since 1970. Of a chain every certificate is needed, of
/// authorities the one that lasts longest.
fn read_validity(path: &Path, is_authority: bool) -> Result<RangeInclusive<u64>, String> {
    let certificates = hathi_tls::certificates(path)?;
    let times: Vec<_> =
        certificates.iter().map(|one| hathi_tls::validity(one)).collect::<Result<_, _>>()?;
    let validity = if is_authority {
        times.into_iter().max_by_key(|time| *time.end())
    } else {
        times.into_iter().min_by_key(|time| *time.end())
    };
    validity.ok_or_else(|| "there is no certificate in it".to_owned())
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
    if end - now < EXPIRY_WARNING {
        let what = format!("expires on {day}, in {} days", (end - now).num_days());
        return Finding::warning(Check::Certificate, subject, what, RENEWAL);
    }
    Finding::good(Check::Certificate, subject, format!("is valid until {day}"))
}

#[cfg(test)]
mod tests {
    use super::super::finding::Severity;
    use super::*;

    /// Proves CTL-387 (certificates).
    #[test]
    fn a_certificate_that_ends_is_told_in_time() {
        let now = DateTime::from_timestamp(1_800_000_000, 0).unwrap();
        let day = |days: i64| u64::try_from(now.timestamp() + days * 86_400).unwrap();
        for (time, severity, words) in [
            (Ok(day(-9)..=day(31)), Severity::Good, "is valid until 2027-02-15"),
            (Ok(day(-9)..=day(29)), Severity::Warning, "in 29 days"),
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

    /// Proves CTL-387 (the files, each once).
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
