//! Finds the indexes and partition keys under which the new version changes a rule, and of which pg_upgrade says nothing.
//! Such an index misses rows until it is rebuilt. PostgreSQL does not warn either, because initdb notes the new
//! versions of its collations.

use crate::local::reports::shorten;
use crate::local::{LocalUpgrader, column};
use hathi_pgclient::session::Session;

/// Gives each index and each partitioned table of the users a row in `facts`: the providers of its collations, its operator
/// classes, and the functions of its expressions, with `own` for all that are not built in. It locks no table.
const FACTS: &str = "\
WITH db AS (SELECT coalesce(to_jsonb(d) ->> 'datlocprovider', 'c') AS provider, datcollate FROM pg_database d \
WHERE datname = current_database()), \
keys AS (SELECT indexrelid AS oid, indcollation AS collations, indclass AS classes, concat(indexprs, indpred) AS tree \
FROM pg_index WHERE indexrelid >= 16384 \
UNION ALL SELECT partrelid, partcollation, partclass, partexprs::text FROM pg_partitioned_table), \
facts AS (SELECT k.oid, db.provider AS default_provider, \
ARRAY(SELECT CASE collprovider WHEN 'd' THEN db.provider ELSE collprovider::text END FROM pg_collation c \
WHERE c.oid = ANY (k.collations) AND NOT CASE collprovider WHEN 'd' THEN db.provider = 'c' AND db.datcollate ~* '^(C|POSIX|C[.].*)$' \
ELSE collprovider = 'c' AND collcollate ~* '^(C|POSIX|C[.].*)$' END) AS providers, \
ARRAY(SELECT opcname::text FROM pg_opclass c WHERE c.oid = ANY (k.classes)) AS classes, \
ARRAY(SELECT CASE WHEN p.oid < 16384 THEN proname::text ELSE 'own' END \
FROM regexp_matches(k.tree, ':(?:op)?funcid ([0-9]+)', 'g') m JOIN pg_proc p ON p.oid = m[1]::oid) AS functions FROM keys k, db) \
SELECT format('%s in %I', oid::regclass, current_database()) FROM facts";

/// The collation providers whose library the two versions may not share: name, letter, and a collation that has its version.
/// That of a language also changes with ICU's data.
const PROVIDERS: [(&str, char, &str); 2] =
    [("libc", 'c', "collprovider = 'c'"), ("ICU", 'i', "collname = 'sv-x-icu'")];

/// The version of the collations of each of [`PROVIDERS`] in one server; `None`: it has no such collation.
pub type CollationVersions = [Option<String>; 2];

pub async fn collation_versions(session: &Session) -> Result<CollationVersions, String> {
    let mut versions = CollationVersions::default();
    for (version, (_, _, condition)) in versions.iter_mut().zip(PROVIDERS) {
        let sql = format!(
            "SELECT pg_collation_actual_version(oid) FROM pg_collation WHERE {condition} AND collversion IS NOT NULL LIMIT 1"
        );
        *version = column(session, &sql).await?.pop();
    }
    Ok(versions)
}

/// What changes, and the condition on `facts` of the indexes that depend on it.
pub struct Change {
    what: String,
    condition: String,
}

/// Returns the changes of this member's libraries.
pub fn library_changes(old: &CollationVersions, new: &CollationVersions) -> Vec<Change> {
    let mut changes = Vec::new();
    for ((name, letter, _), (old, new)) in PROVIDERS.into_iter().zip(old.iter().zip(new)) {
        if let Some(before) = old.as_ref().filter(|_| old != new) {
            let after = new.as_deref().unwrap_or("none");
            changes.push(Change {
                what: format!("The collations of {name} change from version {before} to {after}"),
                condition: format!("'{letter}' = ANY (providers)"),
            });
        }
    }
    changes
}

/// Returns the changes of PostgreSQL itself, which are the same on all members.
pub fn version_changes(from: u32, to: u32) -> Vec<Change> {
    let all = [
        (
            true,
            "A major version may bring new stemmers for full-text search",
            "functions && '{to_tsvector,json_to_tsvector,jsonb_to_tsvector}' OR 'tsvector_ops' = ANY (classes) AND functions <> '{}'",
        ),
        (
            to >= 18,
            "From PostgreSQL 18 on, text search and extensions such as pg_trgm take letters and their case from the database's \
             locale provider, so stored tsvector values may be outdated too",
            "default_provider <> 'c' AND (array_to_string(classes, ' ') ~ 'trgm|tsvector|ltree' OR 'own' = ANY (functions))",
        ),
        (
            // pg_upgrade looks only for some functions that are built in.
            from >= 17,
            "The builtin locale provider gets a new version of Unicode",
            "'b' = ANY (providers) AND (array_to_string(classes, ' ') ~ 'citext|trgm' OR functions && '{own,casefold}')",
        ),
        (
            // From 17 on pg_upgrade reports these.
            from < 17,
            "Normalization may get a new version of Unicode",
            "functions && '{normalize,is_normalized}'",
        ),
    ];
    let applying = all.into_iter().filter(|(applies, ..)| *applies);
    applying
        .map(|(_, what, condition)| Change { what: what.into(), condition: condition.into() })
        .collect()
}

/// Returns a warning for each change on which an index of the running server depends.
pub async fn warnings(node: &LocalUpgrader, changes: Vec<Change>) -> Result<Vec<String>, String> {
    if changes.is_empty() {
        return Ok(Vec::new());
    }
    let mut found: Vec<(Change, Vec<String>)> =
        changes.into_iter().map(|change| (change, Vec::new())).collect();
    for database in node.databases().await? {
        let session = node.connect(Some(&database)).await?;
        for (change, names) in &mut found {
            let sql = format!("{FACTS} WHERE {} ORDER BY 1", change.condition);
            names.extend(column(&session, &sql).await?);
        }
    }
    let describe = |(change, names): (Change, Vec<String>)| {
        format!(
            "{}. These indexes may miss rows until you run REINDEX after the upgrade (for a partitioned table, check that \
             each row is in its partition): {}",
            change.what,
            shorten(names).join(", ")
        )
    };
    Ok(found.into_iter().filter(|(_, names)| !names.is_empty()).map(describe).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_another_version_of_a_library_is_a_change() {
        let versions = |both: [Option<&str>; 2]| both.map(|it| it.map(str::to_owned));
        for (old, new, expected) in [
            ([Some("2.36"), Some("153.120")], [Some("2.36"), Some("153.120")], ""),
            ([None, None], [Some("2.41"), Some("153.128")], ""),
            ([Some("2.36"), None], [Some("2.41"), None], "'c' = ANY (providers)"),
            ([None, Some("153.120")], [None, None], "'i' = ANY (providers)"),
        ] {
            let changes = library_changes(&versions(old), &versions(new));
            assert_eq!(changes.into_iter().map(|it| it.condition).collect::<String>(), expected);
        }
    }
}
