//! Finds the parameters that wait for a restart, with their old and new values.

use crate::observer::Observer;
use hathi_dcs::{Deadline, PendingChange};
use hathi_postgres_server::sql::monitoring::MonitoringRow;
use hathi_postgres_settings::postgresql_conf::is_recovery;
use hathi_postgres_settings::{FORCED_PARAMETERS, PostgresSettings};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

impl Observer {
    /// Updates the reasons for a pending restart. Queries the server only if the set of parameters has
    /// changed.
    pub(super) async fn update_pending_restart(
        &self,
        settings: &PostgresSettings,
        row: &MonitoringRow,
        by: Deadline,
    ) {
        let waiting: BTreeMap<_, _> = row
            .pending
            .iter()
            .filter(|(name, _)| name.as_str() != "hot_standby" && !is_recovery(name))
            .map(|(name, value)| (name.clone(), value.clone()))
            .collect();
        let last_known = self.monitor.last_known();
        // The configured values are part of the key, because they may change while the set does not.
        let mut key = waiting.clone();
        let is_needed = !waiting.is_empty() || !last_known.raised_settings.is_empty();
        let configured = if is_needed { settings.effective_parameters() } else { BTreeMap::new() };
        for name in waiting.keys() {
            if let Some(value) = configured.get(name) {
                key.insert(format!("={name}"), value.clone());
            }
        }
        // The new values come from the files, which are written later than the configured values change.
        key.extend((!waiting.is_empty()).then(|| ("@loaded".to_owned(), row.loaded.clone())));
        let mut reasons = last_known.raised_above(&configured);
        for (name, change) in &reasons {
            key.insert(format!("<{name}"), change.new_value.clone());
        }
        let reverted = self.server.active_settings.start_memory().reverted_parameters();
        for (name, change) in &reverted {
            key.insert(format!("!{name}"), change.configured.clone().unwrap_or_default());
        }
        if key == last_known.pending_of {
            return;
        }
        let settings =
            self.parameter_checker.without_refused_parameters(Arc::new(settings.clone())).await;
        if !waiting.is_empty() || !reverted.is_empty() {
            let names = waiting.keys().chain(reverted.keys()).cloned().collect();
            let values = self.query_parameter_values(&names, by).await;
            // After a failure the stored key must differ, so that the next observation repeats the query.
            key.extend(values.is_none().then(|| ("@failed".to_owned(), String::new())));
            let ParameterValues { units, in_files, current, default } = values.unwrap_or_default();
            let all = settings.effective_parameters();
            for (name, old) in &waiting {
                // The command line will set a forced parameter, so ALTER SYSTEM has no effect on it.
                let configured = all.get(name);
                let forced = FORCED_PARAMETERS.contains(&name.as_str());
                let new = if forced { configured } else { in_files.get(name).or(configured) };
                // PostgreSQL keeps its flag when a line is removed again before the restart.
                let is_removed = new.is_none();
                let new = new.or_else(|| default.get(name));
                let unit = units.get(name).map(String::as_str).unwrap_or_default();
                let new = new.map_or_else(|| "?".to_owned(), |value| in_largest_unit(value, unit));
                if (forced || is_removed) && new == *old {
                    continue; // A restart would change nothing.
                }
                reasons
                    .entry(name.clone())
                    .or_insert(PendingChange { old_value: old.clone(), new_value: new });
            }
            // The files contain the values of the last start, so PostgreSQL does not know the configured ones.
            for (name, change) in &reverted {
                let unit = units.get(name).map(String::as_str).unwrap_or_default();
                let new = change.configured.as_ref().or_else(|| default.get(name));
                let old = current.get(name).or(change.used.as_ref());
                let format_value = |value: Option<&String>| {
                    value.map_or_else(|| "?".to_owned(), |value| in_largest_unit(value, unit))
                };
                let change =
                    PendingChange { old_value: format_value(old), new_value: format_value(new) };
                reasons.insert(name.clone(), change);
            }
        }
        self.monitor.set_pending_restart(reasons, key);
    }

    async fn query_parameter_values(
        &self,
        names: &BTreeSet<String>,
        by: Deadline,
    ) -> Option<ParameterValues> {
        let list: Vec<_> =
            names.iter().map(|name| hathi_pgclient::session::literal(name)).collect();
        let list = list.join(", ");
        let sql = format!(
            "SELECT 'u', name, unit FROM pg_settings WHERE name IN ({list}); \
             SELECT 'c', name, current_setting(name) FROM pg_settings WHERE name IN ({list}); \
             SELECT 'd', name, boot_val FROM pg_settings WHERE name IN ({list}); \
             SELECT 'f', name, setting FROM pg_file_settings WHERE name IN ({list}) ORDER BY seqno"
        );
        let mut values = ParameterValues::default();
        let session = self.supervisor.session.lock(by).await.ok()?;
        let rows = session.as_ref()?.rows(&sql, by).await.ok()?;
        for row in rows {
            let text = |at: usize| row.try_get(at).ok().flatten().map(str::to_owned);
            let (Some(kind), Some(name), Some(value)) = (text(0), text(1), text(2)) else {
                continue;
            };
            let map = match kind.as_str() {
                "u" => &mut values.units,
                "c" => &mut values.current,
                "d" => &mut values.default,
                _ => &mut values.in_files,
            };
            map.insert(name, value);
        }
        Some(values)
    }
}

/// The values of parameters by name.
#[derive(Default)]
struct ParameterValues {
    units: BTreeMap<String, String>,
    in_files: BTreeMap<String, String>,
    current: BTreeMap<String, String>,
    default: BTreeMap<String, String>,
}

/// Formats a value as PostgreSQL shows it: in the largest unit that divides it.
fn in_largest_unit(value: &str, base: &str) -> String {
    let memory: &[(&str, i64)] =
        &[("B", 1), ("kB", 1 << 10), ("MB", 1 << 20), ("GB", 1 << 30), ("TB", 1 << 40)];
    let time: &[(&str, i64)] = &[
        ("us", 1),
        ("ms", 1000),
        ("s", 1_000_000),
        ("min", 60_000_000),
        ("h", 3_600_000_000),
        ("d", 86_400_000_000),
    ];
    let digits = |text: &str| text.chars().take_while(char::is_ascii_digit).count();
    let split = |text: &str| -> Option<(i64, String)> {
        let at = digits(text);
        let unit = text.get(at..)?.trim().to_owned();
        match (at, text.get(..at)?.parse().ok()) {
            (0, _) => Some((1, unit)),
            (_, number) => Some((number?, unit)),
        }
    };
    let convert = |table: &[(&str, i64)]| -> Option<String> {
        let factor = |unit: &str| table.iter().find(|(name, _)| *name == unit).map(|(_, f)| *f);
        let (times, base_unit) = split(base)?;
        let base = factor(&base_unit)?.checked_mul(times)?;
        if digits(value) == 0 {
            return None;
        }
        let (number, unit) = split(value)?;
        let smallest = if unit.is_empty() {
            number.checked_mul(base)?
        } else {
            number.checked_mul(factor(&unit)?)?
        };
        if smallest == 0 {
            return Some("0".into());
        }
        let (unit, factor) = table.iter().rev().find(|(_, factor)| smallest % factor == 0)?;
        Some(format!("{}{unit}", smallest / factor))
    };
    convert(memory).or_else(|| convert(time)).unwrap_or_else(|| value.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_are_shown_in_the_largest_exact_unit() {
        for (value, base, shown) in [
            ("16384", "8kB", "128MB"),
            ("16MB", "8kB", "16MB"),
            ("1536MB", "8kB", "1536MB"),
            ("1024MB", "8kB", "1GB"),
            ("8192", "kB", "8MB"),
            ("300", "s", "5min"),
            ("1000", "ms", "1s"),
            ("0", "ms", "0"),
            ("-1", "8kB", "-1"),
            ("60", "", "60"),
            ("pg_stat_statements", "", "pg_stat_statements"),
        ] {
            assert_eq!(in_largest_unit(value, base), shown, "{value} {base}");
        }
    }
}
