//! Spares a test its first `initdb`, which costs more than the start of its three agents.
//!
//! The agents still race for the bootstrap and run all of its steps. Only the program is replaced, by one that copies
//! the result of an earlier run with the same options. The copies share their system identifier, so each test gets one.

use super::Cluster;
use serde_json::json;
use std::os::unix::fs::PermissionsExt;
use std::sync::atomic::{AtomicBool, Ordering};

const SCRIPT: &str = r#"set -eu
mkdir "$0.used" 2>/dev/null || exec "$initdb" "$@"
for data; do :; done
key=$(for word in "$initdb" "$@"; do
    case $word in "$data") ;; --pwfile=*) cat "${word#*=}" ;; *) echo "$word" ;; esac
done | md5sum)
template=$templates/hathi-template-${key%% *}
[ ! -d "$template" ] || exec cp -r --preserve=mode "$template/." "$data"
"$initdb" "$@"
cp -a "$data" "$template.$$"
# Another test may have been quicker.
mv -T "$template.$$" "$template" 2>/dev/null || rm -rf "$template.$$"
"#;

impl Cluster {
    /// Makes the bootstrap copy a template, if `HATHI_TEST_TEMPLATES` names their directory. Files with a
    /// bootstrap of their own keep the real program.
    pub(super) fn use_template(&self) {
        static IS_USED: AtomicBool = AtomicBool::new(false);
        let Ok(templates) = std::env::var("HATHI_TEST_TEMPLATES") else { return };
        if !self.options.local["bootstrap"].is_null()
            || self.options.agent != super::Agent::Hathi
            || IS_USED.swap(true, Ordering::Relaxed)
        {
            return;
        }
        let (script, programs) = (self.dir().join("initdb"), self.bin_dir());
        let text =
            format!("#!/bin/sh\ninitdb='{programs}/initdb' templates='{templates}'\n{SCRIPT}");
        std::fs::write(&script, text).expect("a script");
        std::fs::set_permissions(&script, PermissionsExt::from_mode(0o755)).expect("our script");
        for i in 0..self.nodes.len() {
            self.change_file(i, |file| file["postgresql"]["bin_name"]["initdb"] = json!(script));
        }
    }
}
