//! The servers that run beside hathi in the tests. A variable replaces each of them with any other build.

use crate::etcd::cache_dir;
use std::path::PathBuf;

/// A server that the tests start.
pub struct Neighbour {
    /// The variable that names another build.
    pub variable: &'static str,
    /// The place of the build that `scripts/setup test` provides. A relative one lies in the cache.
    usual: &'static str,
}

pub const ETCD: Neighbour = Neighbour { variable: "HATHI_ETCD", usual: "trixie/usr/bin/etcd" };
pub const HAPROXY: Neighbour = Neighbour { variable: "HATHI_HAPROXY", usual: "/usr/sbin/haproxy" };
pub const PGBOUNCER: Neighbour =
    Neighbour { variable: "HATHI_PGBOUNCER", usual: "/usr/sbin/pgbouncer" };
pub const REDIS: Neighbour = Neighbour { variable: "HATHI_REDIS", usual: "/usr/bin/redis-server" };
/// Its path is the directory that has `zookeeper.jar` and the libraries.
pub const ZOOKEEPER: Neighbour =
    Neighbour { variable: "HATHI_ZOOKEEPER", usual: "/usr/share/java" };

impl Neighbour {
    /// Returns the build that this test is to run.
    pub fn path(&self) -> PathBuf {
        std::env::var_os(self.variable).map_or_else(|| self.usual_path(), PathBuf::from)
    }

    pub fn usual_path(&self) -> PathBuf {
        cache_dir().join(self.usual)
    }
}
