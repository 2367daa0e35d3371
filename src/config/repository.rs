//! A repository of backups, and the one table of the commands with which pgBackRest and Barman use it.
//!
//! No command has a credential. Each tool reads those from its own files.

use super::Postgresql;
use hathi_dcs::CitusGroup;
use std::path::Path;

/// The name of the repository among the methods for a new standby, and among those of a restore.
pub const REPOSITORY_METHOD: &str = "repository";
/// While this file is in the data directory, the standby's recovery reads the archive.
pub const NEEDS_ARCHIVE_FILE: &str = "pgsql_tmp.hathi.needs_archive";

/// The most processes of a restore. Each has its own connection to the repository.
const MAX_PROCESSES: usize = 8;

/// Begins the name of a note about damage. It is an annotation of a backup for pgBackRest, and an empty file for Barman.
const DAMAGE_PREFIX: &str = "hathi-damaged-";

/// Barman has no command that lists its files or writes one. This does both with Barman's own Python and library, and so
/// with its credentials. The lists have the form of pgBackRest's.
const BARMAN_SCRIPT: &str = r#"import boto3, json, sys
action, endpoint, bucket, *paths = sys.argv[1:]
s3 = boto3.client("s3", endpoint_url=endpoint or None)
if action == "note":
    s3.put_object(Bucket=bucket, Key=paths.pop(), Body=b"")
if action == "write":
    s3.put_object(Bucket=bucket, Key=paths[0] + "probe", Body=bytes(1 << 20))
    s3.delete_object(Bucket=bucket, Key=paths[0] + "probe")
for path in paths:
    found = {}
    for page in s3.get_paginator("list_objects_v2").paginate(Bucket=bucket, Prefix=path, Delimiter="/"):
        print(file=sys.stderr)
        found.update((it["Key"][len(path):], {"time": int(it["LastModified"].timestamp())}) for it in page.get("Contents", []) if action == "files")
        found.update((it["Prefix"][len(path):-1], {}) for it in page.get("CommonPrefixes", []))
    print(json.dumps(found))"#;

/// Runs a program of Barman, and shows each answer of the storage as progress.
const BARMAN_WITH_PROGRESS: &str = r#"import botocore.handlers, runpy, sys
botocore.handlers.BUILTIN_HANDLERS.append(("after-call", lambda **_: print(file=sys.stderr)))
del sys.argv[0]
runpy.run_path(sys.argv[0], run_name="__main__")"#;

/// The program that copies the data.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BackupTool {
    PgBackRest,
    /// The programs `barman-cloud-*`, which need no backup host.
    Barman,
}

/// The place of one cluster's backups. No part has a character with a meaning in a shell or in `archive_command`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Repository {
    pub tool: BackupTool,
    /// `backup.repository` without its options.
    pub location: String,
    /// The name of the cluster there. pgBackRest calls it the stanza.
    pub cluster: String,
    bucket: Option<String>,
    /// Without a slash at either end.
    path: String,
    endpoint: Option<String>,
    region: Option<String>,
}

/// What a tool is asked to do. Those that need the server log in as libpq's variables say. A question that takes many
/// requests shows its progress by empty lines on the standard error.
#[derive(Clone, Copy, Debug)]
pub enum ToolAction<'a> {
    /// `archive_command`. It is the same on all members.
    PushWal,
    /// `restore_command`.
    FetchWal,
    /// Prints the tool's own JSON.
    ListBackups,
    /// The same for one backup, with its damaged files.
    DescribeBackup(&'a str),
    /// The same for all repositories that pgBackRest has for the cluster. Ours has the number 1.
    ListRepositories,
    /// Prints a JSON object whose keys are the clusters in the repository.
    ListClusters,
    /// Prints for each directory a JSON object with the name and the `time` of each entry. "" is the archive itself.
    ListWal { archive: &'a str, directories: &'a [String] },
    /// The same for the directories of these backups.
    ListFiles(&'a [String]),
    /// Prints a history file.
    ReadHistory { archive: &'a str, name: &'a str },
    /// Writes a segment under its name into the directory, which need not be a data directory.
    CopySegment { archive: &'a str, name: &'a str },
    /// The same as a recovery does it, for a directory with the data of the cluster.
    FetchSegment(&'a str),
    /// Stores a note, at least for as long as the backup is kept. [`Repository::damaged_by`] reads its name.
    NoteDamage { backup: &'a str, subject: &'a str },
    /// Writes something under the cluster's name, and deletes all of that name in the repositories with these numbers.
    TestWrite(&'a [u64]),
    /// Makes all repositories accept the cluster's WAL.
    Prepare,
    /// Takes a backup, and deletes those that have expired.
    Backup { is_full: bool, retention_days: u64 },
    /// Takes a full backup for another repository, whose retention is that of pgBackRest's file.
    BackupTo(u64),
    /// Makes the archive accept the WAL of stopped data with a new system identifier.
    AcceptUpgrade,
    /// `tablespaces`: their names if the tool lists them, and the directory below which they go instead of their own.
    Restore { backup: &'a str, tablespaces: Option<(&'a [String], &'a Path)> },
}

fn is_plain(text: &str, others: &str) -> bool {
    text.chars().all(|c| c.is_ascii_alphanumeric() || "_-.".contains(c) || others.contains(c))
}

fn quote(path: &Path) -> String {
    shell_words::quote(&path.to_string_lossy()).into_owned()
}

impl Repository {
    /// Reads a directory, or `s3://BUCKET/PATH?region=REGION&endpoint=URL`. The default tool is pgBackRest.
    ///
    /// # Errors
    /// What was expected. It does not repeat the text, which may contain a key by mistake.
    pub fn parse(text: &str, tool: Option<&str>, cluster: &str) -> Result<Self, &'static str> {
        const FORM: &str = "an absolute directory or s3://BUCKET/PATH is expected, of letters, digits and _ - . /; \
                            a bucket may have ?region=REGION&endpoint=https://HOST:PORT";
        let (location, options) = text.split_once('?').unwrap_or((text, ""));
        let (bucket, path) = match location.strip_prefix("s3://") {
            Some(rest) => rest.split_once('/').map_or((Some(rest), ""), |it| (Some(it.0), it.1)),
            None if location.starts_with('/') && options.is_empty() => (None, location),
            None => return Err(FORM),
        };
        if !is_plain(path, "/") || bucket.is_some_and(|it| it.is_empty() || !is_plain(it, "")) {
            return Err(FORM);
        }
        let (mut endpoint, mut region) = (None, None);
        for option in options.split_terminator('&') {
            match option.split_once('=').filter(|it| !it.1.is_empty() && is_plain(it.1, ":/")) {
                Some(("endpoint", url)) if url.contains("://") => endpoint = Some(url.to_owned()),
                Some(("region", name)) => region = Some(name.to_owned()),
                _ => return Err(FORM),
            }
        }
        let tool = match (tool, bucket) {
            (None | Some("pgbackrest"), _) => BackupTool::PgBackRest,
            (Some("barman"), Some(_)) => BackupTool::Barman,
            (Some("barman"), None) => {
                return Err(
                    "Barman needs a backup host for a directory; name a bucket, or take pgbackrest",
                );
            }
            (Some(_), _) => return Err("the tool must be pgbackrest or barman"),
        };
        if !is_plain(cluster, "") || !cluster.starts_with(|c: char| c.is_ascii_alphanumeric()) {
            return Err("the name of the cluster may only have letters, digits and _ - .");
        }
        let [location, cluster, path] = [location, cluster, path.trim_matches('/')].map(Into::into);
        Ok(Self { tool, location, cluster, bucket: bucket.map(Into::into), path, endpoint, region })
    }

    /// Returns the name under which a repository has a cluster, or one of its Citus groups.
    pub fn name_of(scope: &str, group: Option<CitusGroup>) -> String {
        group.map_or(scope.to_owned(), |group| format!("{scope}-{group}"))
    }

    /// Returns the place of another group in the same repository. `scope` is that of this one.
    pub fn of_group(&self, scope: &str, group: Option<CitusGroup>) -> Self {
        Self { cluster: Self::name_of(scope, group), ..self.clone() }
    }

    /// Returns the subject, if this is the name of a note about damage.
    pub fn damaged_by(name: &str) -> Option<String> {
        name.strip_prefix(DAMAGE_PREFIX).map(str::to_owned)
    }

    /// Returns the directory; `None` for a bucket.
    pub fn directory(&self) -> Option<&Path> {
        self.bucket.is_none().then(|| Path::new(&self.location))
    }

    /// Returns a line for the shell. `major`: the version of PostgreSQL; `None`: that of `data_dir` when the line runs.
    pub fn command(&self, action: ToolAction<'_>, data_dir: &Path, major: Option<u32>) -> String {
        let data_dir = match action {
            ToolAction::PushWal => "\"$PWD\"".to_owned(),
            ToolAction::FetchWal => quote(data_dir).replace('%', "%%"),
            _ => quote(data_dir),
        };
        match self.tool {
            BackupTool::PgBackRest => self.pgbackrest_command(action, &data_dir),
            BackupTool::Barman => self.barman_command(action, &data_dir, major),
        }
    }

    fn pgbackrest_command(&self, action: ToolAction<'_>, data_dir: &str) -> String {
        let Self { cluster, path, .. } = self;
        let mut tool = format!("pgbackrest --stanza={cluster} --repo1-path=/{path}");
        tool += &self.bucket.as_ref().map_or(" --repo1-type=posix".to_owned(), |bucket| {
            format!(" --repo1-type=s3 --repo1-s3-bucket={bucket}")
        });
        // Without either, pgBackRest's own file names them.
        if self.endpoint.is_some() || self.region.is_some() {
            let region = self.region.as_deref().unwrap_or("us-east-1");
            let own = self.endpoint.as_ref().map(|url| format!("{url} --repo1-s3-uri-style=path"));
            let endpoint = own.unwrap_or_else(|| format!("s3.{region}.amazonaws.com"));
            tool += &format!(" --repo1-s3-region={region} --repo1-s3-endpoint={endpoint}");
        }
        let quiet =
            format!("{tool} --log-level-file=off --log-level-console=off --log-level-stderr=warn");
        let read = format!("{quiet} --repo=1 --io-timeout=10");
        let local = format!("{quiet} --pg1-path={data_dir}");
        let online = format!("{local} --pg1-port=$PGPORT --pg1-database=\"$PGDATABASE\"");
        let list = |parent: String, names: &[String]| {
            let paths =
                names.iter().map(|it| format!(" {parent}/{it}").trim_end_matches('/').to_owned());
            let paths = paths.collect::<String>();
            format!("for d in{paths}; do {read} --output=json repo-ls $d || exit; echo >&2; done")
        };
        match action {
            ToolAction::PushWal => format!("{tool} --pg1-path={data_dir} archive-push %p"),
            ToolAction::FetchWal => format!("{tool} --pg1-path={data_dir} archive-get %f \"%p\""),
            ToolAction::ListBackups => format!("{read} --output=json info"),
            ToolAction::DescribeBackup(name) => format!("{read} --output=json --set={name} info"),
            ToolAction::ListRepositories => format!("{quiet} --io-timeout=10 --output=json info"),
            ToolAction::ListClusters => format!("{read} --output=json repo-ls backup"),
            ToolAction::ListWal { archive, directories } => {
                list(format!("archive/{cluster}/{archive}"), directories)
            }
            ToolAction::ListFiles(backups) => list(format!("backup/{cluster}"), backups),
            ToolAction::ReadHistory { archive, name } => {
                format!("{read} repo-get archive/{cluster}/{archive}/{name}")
            }
            // archive-get needs the control file of the cluster, and repo-get does not decompress.
            ToolAction::CopySegment { archive, name } => format!(
                "d=archive/{cluster}/{archive}/{name:.16} && f=$({read} --filter=^{name}- repo-ls $d) && \
                 {read} repo-get \"$d/$f\" >{data_dir}/stored && case $f in *.gz) gzip -dc;; *.bz2) bzip2 -dc;; \
                 *.lz4) lz4 -dc;; *.zst) zstd -dc;; *) cat;; esac <{data_dir}/stored >{data_dir}/{name}"
            ),
            ToolAction::FetchSegment(name) => {
                format!("{local} --no-archive-async archive-get {name} {data_dir}/{name}")
            }
            ToolAction::NoteDamage { backup, subject } => {
                format!("{read} --set={backup} --annotation={DAMAGE_PREFIX}{subject}=yes annotate")
            }
            // stanza-create writes to all repositories, and stanza-delete to one.
            ToolAction::TestWrite(numbers) => format!(
                "export PGBACKREST_LOCK_PATH={data_dir}; {local} --io-timeout=10 --no-online stanza-create; s=$?; \
                 for n in {}; do pgbackrest --stanza={cluster} --log-level-file=off stop && \
                 {local} --io-timeout=10 --repo=$n stanza-delete || s=1; done; exit $s",
                numbers.iter().map(|it| format!("{it} ")).collect::<String>()
            ),
            // Status 50: it does not wait for the lock that the asynchronous archiver holds during each attempt.
            ToolAction::Prepare => format!(
                "n=0; until {online} stanza-create; do s=$?; test $s = 50 -a $((n += 1)) -lt 30 || exit $s; sleep 1; done"
            ),
            // After a change of the timeline pgBackRest compares checksums by itself, so a failover needs no full backup.
            ToolAction::Backup { is_full, retention_days } => format!(
                "{online} --repo=1 --start-fast --repo1-bundle --type={} \
                 --repo1-retention-full-type=time --repo1-retention-full={retention_days} backup",
                if is_full { "full" } else { "incr" }
            ),
            // Status 72: only the host of that repository can take its backups.
            ToolAction::BackupTo(number) => {
                format!("{online} --repo={number} --start-fast --type=full backup || test $? = 72")
            }
            ToolAction::AcceptUpgrade => format!("{local} --no-online stanza-upgrade"),
            ToolAction::Restore { backup, tablespaces } => format!(
                "{local} --repo=1 --set={backup} --target-timeline=current {} restore",
                tablespaces.map_or_else(|| self.processes_option(), |(_, to)| format!(
                    "--no-link-all --reset-link-map --reset-tablespace-map --tablespace-map-all={}",
                    quote(to)
                ))
            ),
        }
    }

    /// Returns the words with which a restore uses the processors of a machine whose server is down. An option would
    /// override pgBackRest's own file, so the help is asked whether that has a value.
    fn processes_option(&self) -> String {
        let count =
            std::thread::available_parallelism().map_or(1, |it| it.get().min(MAX_PROCESSES));
        format!(
            "$(pgbackrest --stanza={} help restore process-max | grep -q ^current: || echo --process-max={count})",
            self.cluster
        )
    }

    fn barman_command(&self, action: ToolAction<'_>, data_dir: &str, major: Option<u32>) -> String {
        // Barman overwrites a file of the same name, and the names of WAL files repeat after an upgrade.
        let major = major.map_or(format!("$(cat {data_dir}/PG_VERSION)"), |it| it.to_string());
        let (name, bucket) =
            (format!("{}-{major}", self.cluster), self.bucket.as_deref().unwrap_or(""));
        let region = self.region.as_ref().map(|it| format!("AWS_DEFAULT_REGION={it} "));
        let (region, endpoint) =
            (region.unwrap_or_default(), self.endpoint.as_deref().unwrap_or(""));
        let option = if endpoint.is_empty() { "" } else { "--endpoint-url=" };
        let place = format!("{option}{endpoint} s3://{bucket}/{} {name}", self.path);
        let tool = |program: &str| format!("{region}barman-cloud-{program} {place}");
        let python =
            format!("{region}$(sed -n '1s/^#!//p' \"$(command -v barman-cloud-backup)\") -I -c");
        let script = |action: &str, paths: Vec<String>| {
            let paths = paths.iter().map(|it| format!("{}/{}", self.path, it.replace("//", "/")));
            let paths = paths.map(|it| format!(" \"{}\"", it.trim_start_matches('/')));
            format!(
                "{python} '{BARMAN_SCRIPT}' {action} '{endpoint}' {bucket}{}",
                paths.collect::<String>()
            )
        };
        let list = |parent: &str, names: &[String]| {
            script("files", names.iter().map(|it| format!("{name}/{parent}/{it}/")).collect())
        };
        match action {
            ToolAction::PushWal => tool("wal-archive --gzip") + " %p",
            ToolAction::FetchWal => tool("wal-restore") + " %f \"%p\"",
            ToolAction::ListBackups | ToolAction::DescribeBackup(_) => format!(
                "{python} '{BARMAN_WITH_PROGRESS}' \"$(command -v barman-cloud-backup-list)\" --format=json {place}"
            ),
            ToolAction::ListRepositories => "echo []".to_owned(),
            ToolAction::ListClusters => script("names", vec![String::new()]),
            ToolAction::ListWal { directories, .. } => list("wals", directories),
            ToolAction::ListFiles(backups) => list("base", backups),
            ToolAction::ReadHistory { name, .. } => {
                format!("{} {name} /dev/stdout", tool("wal-restore"))
            }
            ToolAction::CopySegment { name, .. } | ToolAction::FetchSegment(name) => {
                format!("{} {name} {data_dir}/{name}", tool("wal-restore"))
            }
            ToolAction::NoteDamage { subject, .. } => {
                script("note", vec![format!("{name}/wals/{DAMAGE_PREFIX}{subject}")])
            }
            ToolAction::TestWrite(_) => script("write", vec![format!("{name}/")]),
            // Each backup is a full one. Older releases list their times in the session's zone, and do not name it.
            ToolAction::Backup { retention_days, .. } => format!(
                "PGTZ=UTC {} --dbname=\"$PGDATABASE\" && {} --retention-policy='RECOVERY WINDOW OF {retention_days} DAYS'",
                tool("backup --gzip --immediate-checkpoint"),
                tool("backup-delete")
            ),
            ToolAction::Prepare | ToolAction::BackupTo(_) | ToolAction::AcceptUpgrade => {
                "true".to_owned()
            }
            ToolAction::Restore { backup, tablespaces } => {
                let (names, to) = tablespaces.unwrap_or((&[], Path::new("")));
                let moved = names.iter().enumerate().map(|(n, name)| {
                    format!(" --tablespace={}:{}/{n}", shell_words::quote(name), quote(to))
                });
                format!("{} {backup} {data_dir}{}", tool("restore"), moved.collect::<String>())
            }
        }
    }

    /// Turns archiving on. The operator's own `archive_timeout` and `restore_command` stay.
    pub(super) fn configure(&self, postgresql: &mut Postgresql, data_dir: &Path) {
        let parameters = &mut postgresql.parameters;
        parameters.insert("archive_mode".into(), "on".into());
        parameters
            .insert("archive_command".into(), self.command(ToolAction::PushWal, data_dir, None));
        parameters.entry("archive_timeout".into()).or_insert_with(|| "60".into());
        // pg_rewind and the agent fetch to other paths, and always get an answer.
        // After a fetch that hangs, streaming gets the next turn.
        let fetch = format!(
            "case \"%p\" in pg_wal/RECOVERY*) test -e {NEEDS_ARCHIVE_FILE};; esac && \
             timeout --foreground 30 env {} || {{ test $? != 124 || rm -f {NEEDS_ARCHIVE_FILE}; false; }}",
            self.command(ToolAction::FetchWal, data_dir, None)
        );
        postgresql.recovery_conf.entry("restore_command".into()).or_insert(fetch);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_restore_has_several_processes_unless_the_operator_has_chosen() {
        let repository = Repository::parse("/srv", None, "main").unwrap();
        let action = ToolAction::Restore { backup: "1F", tablespaces: None };
        let line = repository.command(action, Path::new("/d"), Some(17));
        for (help, expected) in [("default: 1", true), ("current: 1\ndefault: 1", false)] {
            let tool = format!(
                "pgbackrest() {{ if test $2 = help; then echo '{help}'; else echo $*; fi; }}; {line}"
            );
            let run = std::process::Command::new("sh").args(["-c", &tool]).output().unwrap();
            let words = String::from_utf8(run.stdout).unwrap();
            assert!(words.ends_with(" restore\n"), "{words}");
            assert_eq!(words.contains("--process-max="), expected, "{words}");
        }
    }

    #[test]
    fn a_repository_is_a_directory_or_a_bucket() {
        for (text, tool, expected) in [
            ("/srv/backups/", None, "--repo1-path=/srv/backups --repo1-type=posix"),
            ("s3://b", None, "--repo1-path=/ --repo1-type=s3 --repo1-s3-bucket=b --pg1"),
            ("s3://b/p?region=eu-west-1", None, "--repo1-s3-endpoint=s3.eu-west-1.amazonaws.com"),
            ("s3://b/p?endpoint=https://h:9", Some("barman"), "=https://h:9 s3://b/p main-17 %p"),
            ("backups", None, "is expected"),
            ("/my backups", None, "is expected"),
            ("/100%", None, "is expected"),
            ("s3://", None, "is expected"),
            ("s3://key:dummy@b/p", None, "is expected"),
            ("s3://b?key=dummy", None, "is expected"),
            ("/srv", Some("barman"), "name a bucket"),
            ("/srv", Some("tar"), "pgbackrest or barman"),
        ] {
            let push = |it: Repository| it.command(ToolAction::PushWal, Path::new("/d"), Some(17));
            let actual = Repository::parse(text, tool, "main").map_or_else(str::to_owned, push);
            assert!(actual.contains(expected), "{text}: {actual}");
        }
    }
}
