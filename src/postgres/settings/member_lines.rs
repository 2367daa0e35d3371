//! The lines of pg_hba.conf that admit the members.

use crate::PostgresSettings;
use crate::last_start::AccessFile;
use std::collections::BTreeSet;
use std::net::IpAddr;

const PLACEHOLDER: &str = "{address}";
/// Ends a line, before the member's address.
const MARK: &str = " # member ";

/// Returns each line for this machine, and for each address.
pub fn expand(templates: &[String], members: &BTreeSet<IpAddr>) -> Vec<String> {
    let mut lines = Vec::new();
    for template in templates {
        lines.push(template.replace(PLACEHOLDER, "samehost"));
        for address in members.iter().filter(|_| template.contains(PLACEHOLDER)) {
            let network = format!("{address}/{}", if address.is_ipv4() { 32 } else { 128 });
            lines.push(format!("{}{MARK}{address}", template.replace(PLACEHOLDER, &network)));
        }
    }
    lines
}

/// Returns the members that the file admits now, so that a new agent locks none out before it has read the DCS. Blocks
/// on the disk.
pub fn admitted_members(settings: &PostgresSettings) -> BTreeSet<IpAddr> {
    let lines = AccessFile::PgHba.read_lines(settings);
    lines.iter().filter_map(|line| line.rsplit_once(MARK)?.1.parse().ok()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_member_gets_its_lines_and_the_file_remembers_them() {
        let members: BTreeSet<IpAddr> =
            ["10.0.0.2", "fd00::3"].map(|text| text.parse().unwrap()).into();
        let lines =
            expand(&["local all all peer".into(), "host all all {address} md5".into()], &members);
        let expected = [
            "local all all peer",
            "host all all samehost md5",
            "host all all 10.0.0.2/32 md5 # member 10.0.0.2",
            "host all all fd00::3/128 md5 # member fd00::3",
        ];
        assert_eq!(lines, expected);
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join("pg_hba.conf"), lines.join("\n")).unwrap();
        assert_eq!(admitted_members(&PostgresSettings::new("a", "s", dir.path(), 1)), members);
    }
}
