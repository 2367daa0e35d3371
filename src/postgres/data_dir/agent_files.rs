//! The one list of the agent's own files in the data directory.
//!
//! PostgreSQL's tools and the usual backup tools leave out the names that begin with `pgsql_tmp`, so no other member gets
//! those files. After a crash PostgreSQL removes the names in `pg_wal` that begin with `xlogtemp`.

use std::ffi::OsStr;

/// The last `/config`, for a start without the DCS.
pub const DYNAMIC_CONFIG_FILE: &str = "patroni.dynamic.json";
/// The cluster's operations. Copies have it, because an agent must find the programs of upgraded data before it reads the DCS.
pub const OPERATIONS_FILE: &str = "hathi.operation";
/// How clients reach the cluster. Backups have it, for a rebuild.
pub const CLIENTS_FILE: &str = "hathi.clients";
/// Says why diverged data are kept.
pub const DIVERGED_DATA_FILE: &str = "hathi.kept";
/// Is written to see whether the disk works.
pub const PROBE_FILE: &str = "hathi.disk";
pub const ORIGIN_FILE: &str = "hathi.restored";
pub const UNFINISHED_FILE: &str = "hathi.unfinished_copy";
/// Directory of an unfinished bootstrap, which only its owner may enter. The server gets the relative path, so that it is
/// never too long for a socket.
pub const RESTORE_DIR: &str = "hathi.bootstrap";
/// Says that `hathi init` has restored these data, so that the bootstrap goes on with them whatever its method is.
pub const OF_INIT_FILE: &str = "hathi.bootstrap/of_init";
/// The time of the last commit that the recovery of a backup has replayed.
pub const LAST_COMMIT_FILE: &str = "pgsql_tmp.hathi.last_commit";

pub const LAST_START_FILE: &str = "pgsql_tmp.hathi.last_start";
pub const RECORDS_FILE: &str = "pgsql_tmp.hathi.records";
pub const MEMBERS_FILE: &str = "pgsql_tmp.hathi.members";
/// The differences from the leader that would corrupt data, for the election after a power cut.
pub const DIFFERENCES_FILE: &str = "pgsql_tmp.hathi.differences";
/// Names the directory of the programs of upgraded data.
pub const PROGRAMS_FILE: &str = "pgsql_tmp.hathi.programs";
pub const STAGE_DIR: &str = "pgsql_tmp.hathi.delta";
pub const UNUSED_COPY_FILE: &str = "pgsql_tmp.hathi.unused_copy";
/// Has what must outlast a rewind, if there is no place beside the data directory. pg_rewind removes all that its source
/// lacks, but leaves a path with `.DS_Store` alone, since the minor releases of May 2024.
pub const KEPT_DIR: &str = "pgsql_tmp.hathi.kept.DS_Store";
/// Names the databases in which PostgreSQL has met a damaged page. It outlasts a rewind as [`KEPT_DIR`] does.
pub const DAMAGE_FILE: &str = "pgsql_tmp.hathi.damage.DS_Store";
/// Marks an unfinished rewind. The timeline and the name of the source follow.
pub const REWIND_PREFIX: &str = "pgsql_tmp.hathi.rewind.";

/// Precedes the name of a spare file in `pg_wal` that was moved out of the way of a promotion.
pub const SPARE_WAL_PREFIX: &str = "pgsql_tmp.hathi.spare.";
/// The files in `pg_wal` to which `restore_command` writes for the agent.
pub const FETCHED_FILE: &str = "xlogtemp.hathi";
pub const ARCHIVE_PROBE_FILE: &str = "pg_wal/xlogtemp.hathi_probe";

pub(crate) fn is_agent_file(name: &OsStr) -> bool {
    let name = name.to_string_lossy();
    let name = name.strip_prefix("pgsql_tmp.").unwrap_or(&name);
    name.starts_with("hathi.") || name.ends_with(".hathi") || name == DYNAMIC_CONFIG_FILE
}
