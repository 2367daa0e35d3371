//! Runs the plan on all small cases, against a model of `pg_dist_node` that refuses what Citus refuses.

use super::*;

const GROUPS: [CitusGroup; 2] = [CitusGroup(0), CitusGroup(1)];

fn address(n: usize) -> Address {
    Address { host: format!("h{n}"), port: 5432 }
}

fn row(id: u32, group: CitusGroup, address: Address, is_primary: bool) -> Row {
    Row { id, group, address, is_primary, has_metadata: is_primary, is_synced: true }
}

fn wanted_at(formation: &Formation, row: &Row) -> Option<Wanted> {
    formation[&row.group].iter().find(|node| node.address == row.address).map(|node| node.wanted)
}

fn is_up(formation: &Formation, row: &Row) -> bool {
    wanted_at(formation, row) == Some(Wanted::Primary)
}

/// Carries out a call as Citus does. The error tells why Citus would not.
fn apply(rows: &mut Vec<Row>, formation: &Formation, call: &Call) -> Result<(), &'static str> {
    if let Call::Add { address, .. } | Call::Update { address, .. } = call
        && rows.iter().any(|row| row.address == *address)
    {
        return Err("the address is taken");
    }
    let is_ready = |row: &Row| !row.is_primary || (row.is_synced && is_up(formation, row));
    if !matches!(call, Call::Update { .. }) && !rows.iter().all(is_ready) {
        return Err("a primary is down or out of sync");
    }
    match call {
        Call::Add { group, address, is_primary } => {
            if primary_row(rows, *group).is_some() == *is_primary {
                return Err("a second primary, or a secondary without a primary");
            }
            let id = rows.iter().map(|row| row.id + 1).max().unwrap_or(0);
            rows.push(row(id, *group, address.clone(), *is_primary));
        }
        Call::Update { id, address } => {
            rows.iter_mut().find(|row| row.id == *id).ok_or("no row")?.address = address.clone();
            for row in rows.iter_mut() {
                row.is_synced = row.group.is_coordinator();
            }
        }
        Call::Remove { id } => {
            let at = rows.iter().position(|row| row.id == *id && !row.is_primary);
            rows.remove(at.ok_or("no secondary")?);
        }
    }
    Ok(())
}

/// Makes calls until none is left. Citus syncs the workers only when the plan has nothing else to do.
fn settle(mut rows: Vec<Row>, formation: &Formation) -> Result<Vec<Row>, &'static str> {
    for _ in 0..30 {
        let others = upkeep(&rows, formation);
        for call in &others {
            apply(&mut rows.clone(), formation, call)?;
        }
        let mut moves = GROUPS.iter().filter_map(|group| {
            Some(move_primary(&rows, *group, &primary_node(&formation[group])?.address))
        });
        let transaction = moves.find(|calls| !calls.is_empty());
        let calls = transaction.unwrap_or_else(|| others.into_iter().take(1).collect());
        for call in &calls {
            apply(&mut rows, formation, call)?;
        }
        if calls.is_empty() {
            match rows.iter().position(|row| !row.is_synced && is_up(formation, row)) {
                Some(at) => rows[at].is_synced = true,
                None => return Ok(rows),
            }
        }
    }
    Err("the calls do not end")
}

fn check(before: &[Row], formation: &Formation) -> Result<(), &'static str> {
    let after = settle(before.to_vec(), formation)?;
    for old in before {
        let new = after.iter().find(|row| row.id == old.id);
        let is_kept = matches!(wanted_at(formation, old), Some(Wanted::Unchanged));
        if !old.is_primary && is_kept && new.is_none_or(|new| new.address != old.address) {
            return Err("a secondary has lost its row in a restart");
        }
    }
    let is_abandoned = |row: &Row| row.is_primary && formation[&row.group].is_empty();
    let are_all_up = after.iter().all(|row| !row.is_primary || is_up(formation, row));
    for (&group, nodes) in formation {
        let Some(primary) = primary_node(nodes) else { continue };
        let is_blocked = after.iter().any(|it| it.address == primary.address && is_abandoned(it));
        if !is_blocked && primary_row(&after, group).is_some_and(|row| !is_up(formation, row)) {
            return Err("the row of a primary is wrong");
        }
        let role_of = |node: &Node| {
            let own = after.iter().find(|row| row.group == group && row.address == node.address);
            own.map(|row| row.is_primary)
        };
        let is_right = |node: &Node| match node.wanted {
            Wanted::Primary => role_of(node) == Some(true),
            Wanted::Secondary => role_of(node) == Some(false),
            Wanted::Unchanged => role_of(node) != Some(true),
            Wanted::NoRow => role_of(node).is_none(),
        };
        let is_stray = |row: &Row| row.group == group && wanted_at(formation, row).is_none();
        if are_all_up && (!nodes.iter().all(is_right) || after.iter().any(is_stray)) {
            return Err("the table differs from the members");
        }
    }
    if are_all_up && !differences(&after, formation).is_empty() {
        return Err("a difference is reported for a table that is right");
    }
    Ok(())
}

/// Returns each way to give `length` addresses one of the numbers up to `most`.
fn assignments(length: u32, most: usize) -> impl Iterator<Item = Vec<usize>> {
    let base = most + 1;
    (0..base.pow(length)).map(move |n| (0..length).map(|at| n / base.pow(at) % base).collect())
}

/// Returns the index of each address that is used, its group, and the index of its role. The first role is the primary.
fn decode(assignment: &[usize]) -> Option<Vec<(usize, CitusGroup, usize)>> {
    let count = |code: usize| assignment.iter().filter(|it| **it == code).count();
    let used = assignment.iter().enumerate().filter(|(_, code)| **code > 0);
    let decoded = used.map(|(at, code)| (at, GROUPS[(code - 1) % 2], (code - 1) / 2));
    (count(1) <= 1 && count(2) <= 1).then(|| decoded.collect())
}

/// Checks all tables and all formations of two groups on this number of addresses, and returns the number of cases.
fn check_all(addresses: u32, wishes: &[Wanted]) -> usize {
    // The addresses are interchangeable, so one order of the rows is enough.
    let tables = assignments(addresses, 4).filter(|it| it.is_sorted());
    let tables: Vec<_> = tables.filter_map(|it| decode(&it)).collect();
    let mut cases = 0;
    for members in assignments(addresses, 2 * wishes.len()).filter_map(|it| decode(&it)) {
        let mut formation: Formation = GROUPS.iter().map(|group| (*group, Vec::new())).collect();
        for (at, group, wish) in members {
            let node = Node { address: address(at), wanted: wishes[wish] };
            formation.entry(group).or_default().push(node);
        }
        for (table, is_synced) in tables.iter().flat_map(|it| [(it, true), (it, false)]) {
            let mut rows = Vec::new();
            for &(at, group, role) in table {
                let is_synced = is_synced || group.is_coordinator();
                rows.push(Row { is_synced, ..row(at as u32, group, address(at), role == 0) });
            }
            assert_eq!(check(&rows, &formation), Ok(()), "{rows:#?} {formation:#?}");
            cases += 1;
        }
    }
    cases
}

#[test]
fn every_small_table_comes_to_agree_with_the_members() {
    let all = [Wanted::Primary, Wanted::Secondary, Wanted::Unchanged, Wanted::NoRow];
    assert!(check_all(3, &all) > 10_000);
    assert!(check_all(4, &all[..2]) > 10_000);
}

#[test]
fn a_switchover_exchanges_two_addresses() {
    let group = GROUPS[1];
    let rows = [row(4, group, address(0), true), row(5, group, address(1), false)];
    let expected = [
        Call::Update { id: 4, address: Address { host: "node-4.invalid".into(), port: 5432 } },
        Call::Update { id: 5, address: address(0) },
        Call::Update { id: 4, address: address(1) },
    ];
    assert_eq!(move_primary(&rows, group, &address(1)), expected);
}

#[test]
fn a_group_without_records_is_left_alone() {
    let rows = [row(1, CitusGroup(7), address(0), true), row(2, CitusGroup(7), address(1), false)];
    let calls = |at| {
        let nodes = vec![Node { address: address(at), wanted: Wanted::Primary }];
        upkeep(&rows, &Formation::from([(GROUPS[1], nodes)]))
    };
    assert_eq!(calls(2), [Call::Add { group: GROUPS[1], address: address(2), is_primary: true }]);
    assert!(calls(0).is_empty());
}
