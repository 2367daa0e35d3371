//! The Citus groups that a command covers. A cluster without Citus is one group without a number.

use crate::outcome::CtlError;
use hathi_dcs::{CitusGroup, ClusterView, GroupViews, Member};

/// The number of a group, and its records.
pub type Group = (Option<CitusGroup>, ClusterView);

/// One read of a cluster: of its only group, of the group that was named, or of all groups.
#[derive(Clone, Debug)]
pub struct Groups {
    pub cluster_name: String,
    /// These are all groups of a Citus cluster, even if it has only one.
    pub is_all: bool,
    /// In the order of their numbers, and never empty.
    pub views: Vec<Group>,
}

impl Groups {
    /// Wraps the view of one group.
    pub fn one(cluster_name: &str, group: Option<CitusGroup>, view: ClusterView) -> Self {
        Self { cluster_name: cluster_name.to_owned(), is_all: false, views: vec![(group, view)] }
    }

    /// Takes the groups that exist. The coordinator always counts, because no cluster is healthy without it.
    pub fn all(cluster_name: &str, mut views: GroupViews) -> Self {
        views.retain(|_, view| exists(view));
        views.entry(CitusGroup::COORDINATOR).or_default();
        let views = views.into_iter().map(|(group, view)| (Some(group), view)).collect();
        Self { cluster_name: cluster_name.to_owned(), is_all: true, views }
    }

    /// Returns the only group, or of all groups the coordinator.
    pub fn first(&self) -> &Group {
        self.views.first().expect("both constructors add a group")
    }

    /// Returns the records of this group, if it is covered.
    pub fn view(&self, group: Option<CitusGroup>) -> Option<&ClusterView> {
        self.views.iter().find(|(number, _)| *number == group).map(|(_, view)| view)
    }

    /// Returns the numbers of the groups that have a member of this name.
    pub fn with_member(&self, name: &str) -> Vec<CitusGroup> {
        let has_it = |view: &ClusterView| view.members.iter().any(|it| it.name.as_str() == name);
        self.views.iter().filter_map(|(group, view)| group.filter(|_| has_it(view))).collect()
    }

    /// Checks that a name means at most one member. Names are unique only within a group.
    ///
    /// # Errors
    /// Several groups have a member of this name.
    pub fn check_name(&self, name: &str) -> Result<(), CtlError> {
        let groups = self.with_member(name);
        if groups.len() < 2 {
            return Ok(());
        }
        Err(CtlError::refused(format!(
            "the Citus groups {} each have a member {name}: name one of them with --group",
            numbers(groups)
        )))
    }

    /// Sorts members that were taken from these views by their groups. A group without any is left out.
    pub fn split<'a>(&self, members: &[&'a Member]) -> Vec<(&Group, Vec<&'a Member>)> {
        let mut parts = Vec::new();
        for group in &self.views {
            // Two groups may have members that are equal.
            let is_in = |it: &&Member| group.1.members.iter().any(|own| std::ptr::eq(own, *it));
            let of_group: Vec<&Member> = members.iter().copied().filter(is_in).collect();
            if !of_group.is_empty() {
                parts.push((group, of_group));
            }
        }
        parts
    }
}

/// False for what `remove` leaves of a group: an empty history.
pub fn exists(view: &ClusterView) -> bool {
    view.initialize.is_some() || view.config.is_some() || !view.members.is_empty()
}

/// Returns the numbers of groups for a sentence: `0, 1`.
pub fn numbers(groups: impl IntoIterator<Item = CitusGroup>) -> String {
    groups.into_iter().map(|group| group.to_string()).collect::<Vec<_>>().join(", ")
}

/// Returns the name of a cluster for a sentence: `demo`, or `demo (group 1)`.
pub fn label(cluster_name: &str, group: Option<CitusGroup>) -> String {
    match group {
        Some(group) => format!("{cluster_name} (group {group})"),
        None => cluster_name.to_owned(),
    }
}

/// Returns a line about one group among those about others: `group 1: ...`.
pub fn line_about(group: Option<CitusGroup>, line: &str) -> String {
    match group {
        Some(group) => format!("group {group}: {}", with_group_option(group, line)),
        None => line.to_owned(),
    }
}

/// The commands that act on all groups, and refuse `--group`.
const FORMATION_COMMANDS: [&str; 4] =
    ["restore", "backup --repository", "change-passwords", "rotate-secret"];

/// Adds `--group` to the commands in an advice, which would otherwise act on the group of the reader's file.
pub fn with_group_option(group: CitusGroup, advice: &str) -> String {
    hathi_model::advice::change_commands(advice, |command| {
        let takes_group = !FORMATION_COMMANDS.iter().any(|it| command.starts_with(it));
        takes_group.then(|| format!("--group {group} {command}"))
    })
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use crate::model::cluster_health::tests::cluster;
    use serde_json::json;

    /// Builds the cluster `s`: the coordinator has p1, p2 and p3, and the paused group 1 has p1, p2 and w.
    pub fn two_groups() -> Groups {
        let worker = cluster(&[
            ("config", Some(json!({"pause": true}))),
            ("members/p3", None),
            ("members/w", Some(json!({"state": "running", "role": "replica"}))),
        ]);
        Groups::all("s", [(CitusGroup(0), cluster(&[])), (CitusGroup(1), worker)].into())
    }

    #[test]
    fn the_coordinator_counts_and_a_removed_group_does_not() {
        let views = [(CitusGroup(2), ClusterView::default()), (CitusGroup(10), cluster(&[]))];
        let groups = Groups::all("s", views.into());
        assert_eq!(numbers(groups.views.iter().filter_map(|(group, _)| *group)), "0, 10");
    }

    #[test]
    fn equal_members_of_two_groups_are_told_apart() {
        let groups = two_groups();
        assert_eq!((groups.check_name("w"), groups.check_name("typo")), (Ok(()), Ok(())));
        let refusal = groups.check_name("p2").unwrap_err().to_string();
        assert!(refusal.starts_with("the Citus groups 0, 1 each have a member p2"), "{refusal}");
        let [first, second] = [0, 1].map(|at| &groups.views[at].1.members[1]);
        assert_eq!(first, second);
        let parts = groups.split(&[second]);
        assert_eq!(parts.iter().map(|(it, _)| it.0).collect::<Vec<_>>(), [Some(CitusGroup(1))]);
    }

    #[test]
    fn an_advice_names_its_group() {
        let line = "it is paused; run `hathi ctl resume`";
        assert_eq!(line_about(None, line), line);
        assert_eq!(
            line_about(Some(CitusGroup(2)), line),
            "group 2: it is paused; run `hathi ctl --group 2 resume`"
        );
        assert_eq!(
            with_group_option(CitusGroup(2), "`hathi ctl restore --again`, `hathi ctl backup`"),
            "`hathi ctl restore --again`, `hathi ctl --group 2 backup`"
        );
    }
}
