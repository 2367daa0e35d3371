//! Copies the running primary without the rows of its tables, for the rehearsal.
//!
//! It is a base backup in which the files of the users' relations are holes. pg_upgrade reads only the catalogs, so it takes
//! as long on this copy as on the real data, and fails for the same reasons.

use crate::local::bundle::{split_relation, walk};
use crate::local::layout::{copy_own_files, entries};
use crate::local::{LocalUpgrader, QUERY_LIMIT_MS, WORK_LIMIT_MS, column};
use hathi_dcs::Deadline;
use hathi_disk::on_disk;
use hathi_postgres::data_dir::atomic_files::create_directory;
use std::collections::HashSet;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::symlink;
use std::path::Path;

/// Lists the files of the users' relations and of the large objects. An extension may read its own tables when it is loaded.
const RELATIONS_QUERY: &str = "\
WITH own AS (SELECT objid AS oid FROM pg_depend WHERE classid = 'pg_class'::regclass AND deptype = 'e'), \
kept AS (SELECT oid FROM own UNION SELECT reltoastrelid FROM pg_class JOIN own USING (oid)) \
SELECT pg_relation_filepath(c.oid) FROM pg_class c LEFT JOIN pg_index i ON i.indexrelid = c.oid \
WHERE c.relkind IN ('r', 'i', 't', 'm') AND (c.oid >= 16384 OR coalesce(i.indrelid, c.oid) = 'pg_largeobject'::regclass) \
AND coalesce(i.indrelid, c.oid) NOT IN (SELECT oid FROM kept)";

/// Returns the paths of the relations whose content the copy leaves out.
pub async fn omitted_relations(node: &LocalUpgrader) -> Result<HashSet<String>, String> {
    let mut relations = HashSet::new();
    for database in node.databases().await? {
        relations.extend(column(&node.connect(Some(&database)).await?, RELATIONS_QUERY).await?);
    }
    Ok(relations)
}

/// True if the copy leaves out the content of this file.
pub fn is_omitted(relations: &HashSet<String>, path: &str) -> bool {
    split_relation(path)
        .is_some_and(|(relation, rest)| rest != "_init" && relations.contains(relation))
}

/// Makes the copy in `copy_dir`, and its tablespaces beside it. Its first start replays the WAL of the backup.
pub async fn create(
    node: &LocalUpgrader,
    major: u32,
    relations: HashSet<String>,
    copy_dir: &Path,
) -> Result<(), String> {
    let (start, stop) = match major {
        15.. => ("pg_backup_start('hathi', true)", "pg_backup_stop(false)"),
        _ => ("pg_start_backup('hathi', true, false)", "pg_stop_backup(false, false)"),
    };
    let session = node.connect(None).await?;
    let query = async |sql: String, limit_ms| {
        session.row(&sql, Deadline::in_ms(limit_ms)).await.map_err(|why| why.to_string())
    };
    let slot = "pg_create_physical_replication_slot('hathi_rehearsal', true, true)";
    // Without a free slot the WAL is very likely still there, and otherwise the start of the copy says so.
    let _ = query(format!("SELECT {slot}"), QUERY_LIMIT_MS).await;
    let first = query(format!("SELECT pg_walfile_name({start})"), WORK_LIMIT_MS).await?;
    let (data_dir, copy) = (node.postgres.settings().data_dir.clone(), copy_dir.to_owned());
    let (from, to) = (data_dir.clone(), copy.clone());
    on_disk(move || copy_files(&from, &to, &relations)).await?;
    let end = query(format!("SELECT labelfile, pg_walfile_name(lsn) FROM {stop}"), QUERY_LIMIT_MS)
        .await?;
    let [first, label, last] = [first.try_get(0), end.try_get(0), end.try_get(1)]
        .map(|it| it.ok().flatten().unwrap_or_default().to_owned());
    on_disk(move || {
        for (name, path) in entries(&data_dir.join("pg_wal"))? {
            if name.ends_with(".history")
                || name.len() == first.len() && (&first..=&last).contains(&&name)
            {
                fs::copy(path, copy.join("pg_wal").join(name))?;
            }
        }
        fs::write(copy.join("backup_label"), label)
    })
    .await
}

fn copy_files(data_dir: &Path, copy_dir: &Path, relations: &HashSet<String>) -> io::Result<()> {
    create_directory(copy_dir)?;
    walk(data_dir, &mut |path, meta| {
        let target = copy_dir.join(path);
        match path.strip_prefix("pg_tblspc/").filter(|rest| !rest.contains('/')) {
            // The link leads to a scratch directory, or pg_upgrade would write into the real tablespace.
            Some(oid) => {
                let scratch = copy_dir.with_file_name(format!("tablespace-{oid}"));
                create_directory(&scratch).and_then(|()| symlink(scratch, target))
            }
            None if meta.is_dir() => create_directory(&target),
            // With its size, because the replay would fill a shorter file with zeros up to a changed page.
            None if is_omitted(relations, path) => File::create(target)?.set_len(meta.len()),
            None => fs::copy(data_dir.join(path), target).map(drop),
        }
    })?;
    copy_own_files(data_dir, copy_dir)
}
