//! Members that a command acts on: by role, by name, and after a question.

use crate::console::Console;
use crate::model::groups::Groups;
use crate::outcome::CtlError;
use crate::output::cluster_table;
use clap::ValueEnum;
use hathi_dcs::{ClusterView, Member, Role};
use hathi_model::cluster_settings::ClusterSettings;

/// The values of `--role`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum)]
pub enum RoleFilter {
    Leader,
    Primary,
    StandbyLeader,
    Replica,
    Standby,
    #[default]
    Any,
}

impl RoleFilter {
    /// Returns the role as the command line spells it.
    pub fn name(self) -> String {
        self.to_possible_value().map(|value| value.get_name().to_owned()).unwrap_or_default()
    }

    /// Returns the members with this role, in the order of the DCS.
    pub fn members(self, view: &ClusterView) -> Vec<&Member> {
        let has_role = |member: &&Member| {
            let leads = view.leader_name() == Some(&member.name);
            match self {
                Self::Leader => leads,
                Self::Primary => leads && member.data.role != Some(Role::StandbyLeader),
                Self::StandbyLeader => leads && member.data.role != Some(Role::Primary),
                Self::Replica | Self::Standby => !leads,
                Self::Any => true,
            }
        };
        view.members.iter().filter(has_role).collect()
    }
}

/// Arguments of a command that acts on several members of one cluster.
#[derive(Clone, Debug, Default, clap::Args)]
pub struct MemberArguments {
    /// Name of the cluster
    pub cluster_name: String,
    /// Names of members [default: all]
    pub member_names: Vec<String>,
    /// Only members with this role
    #[arg(short = 'r', long, value_enum, default_value = "any")]
    pub role: RoleFilter,
}

/// Prints the cluster, and returns the members with this role and one of these names; without names all with the
/// role.
///
/// # Errors
/// No member is left, or a name is not unique.
pub fn select<'a>(
    console: &Console,
    groups: &'a Groups,
    role: RoleFilter,
    names: &[String],
) -> Result<Vec<&'a Member>, CtlError> {
    select_by_role_and_name(console, groups, role, names, &format!("'{}'", role.name()))
}

/// As [`select`], for a command that acts on replicas only.
///
/// # Errors
/// No member is left.
pub fn select_replicas<'a>(
    console: &Console,
    groups: &'a Groups,
    names: &[String],
) -> Result<Vec<&'a Member>, CtlError> {
    // A standby leader that cannot follow is copied like a replica. Each agent refuses what it must not do.
    let is_cut_off = |(_, view): &(_, _)| {
        ClusterView::leader_member(view).is_some_and(|it| {
            names == [it.name.as_str()]
                && !it.data.is_streaming()
                && ClusterSettings::stored(view).standby_cluster.is_some()
        })
    };
    let role =
        if groups.views.iter().any(is_cut_off) { RoleFilter::Any } else { RoleFilter::Replica };
    select_by_role_and_name(console, groups, role, names, "replica")
}

fn select_by_role_and_name<'a>(
    console: &Console,
    groups: &'a Groups,
    role: RoleFilter,
    names: &[String],
    role_in_words: &str,
) -> Result<Vec<&'a Member>, CtlError> {
    names.iter().try_for_each(|name| groups.check_name(name))?;
    let cluster = &groups.cluster_name;
    let mut members: Vec<&Member> =
        groups.views.iter().flat_map(|(_, view)| role.members(view)).collect();
    if members.is_empty() && names.is_empty() {
        return Err(CtlError::refused(format!("{cluster} cluster doesn't have any members")));
    }
    cluster_table::print_pretty(console, groups);
    if names.is_empty() {
        return Ok(members);
    }
    let is_named = |member: &&Member| names.iter().any(|name| name == member.name.as_str());
    members.retain(is_named);
    for name in names {
        if !members.iter().any(|member| member.name.as_str() == name) {
            console.warn(format!(
                "{name} is left out: it is not a member of {cluster} with the role that was asked for"
            ));
        }
    }
    if members.is_empty() {
        return Err(CtlError::refused(format!("No {role_in_words} among provided members")));
    }
    Ok(members)
}

/// Returns the members that may answer `dsn` or `query`: the one with this name, or else those with the role. They belong
/// to the first group that has any, so that a query whose connection fails does not go on to another group.
///
/// # Errors
/// The name is not unique.
pub fn candidates<'a>(
    groups: &'a Groups,
    role: Option<RoleFilter>,
    name: Option<&str>,
) -> Result<Vec<&'a Member>, CtlError> {
    if let Some(name) = name {
        groups.check_name(name)?;
        let members = groups.views.iter().flat_map(|(_, view)| &view.members);
        return Ok(members.filter(|member| member.name.as_str() == name).collect());
    }
    let role = role.unwrap_or(RoleFilter::Leader);
    let mut by_group = groups.views.iter().map(|(_, view)| role.members(view));
    Ok(by_group.find(|members| !members.is_empty()).unwrap_or_default())
}

/// Asks whether to act on these members.
///
/// # Errors
/// The answer is no.
pub async fn confirm(
    console: &Console,
    action: &str,
    members: &[&Member],
    force: bool,
) -> Result<(), CtlError> {
    let question = format!("Are you sure you want to {action} members {}?", names(members));
    console.require_consent(force, &question, &format!("Aborted {action}")).await
}

/// Returns the names of members for a sentence: `a, b`.
pub fn names(members: &[&Member]) -> String {
    members.iter().map(|member| member.name.as_str()).collect::<Vec<_>>().join(", ")
}

/// Returns all members, the leader first, as those who may answer a request that any member can carry out.
pub fn leader_first(view: &ClusterView) -> Vec<&Member> {
    let mut members: Vec<&Member> = view.members.iter().collect();
    members.sort_by_key(|member| view.leader_name() != Some(&member.name));
    members
}

#[cfg(test)]
mod tests {
    use super::*;
    use hathi_dcs::{Version, ViewBuilder};

    fn view(leader: &str, role_of_a: &str) -> ClusterView {
        let mut builder = ViewBuilder::default();
        builder
            .put("leader", leader, Version(1))
            .put("members/a", &format!(r#"{{"role":"{role_of_a}"}}"#), Version(1))
            .put("members/b", r#"{"role":"replica"}"#, Version(1))
            .put("members/c", r#"{"role":"replica"}"#, Version(1));
        builder.build()
    }

    #[test]
    fn roles_choose_members() {
        for (leader, role_of_a, role, expected) in [
            ("a", "primary", RoleFilter::Leader, "a"),
            ("a", "primary", RoleFilter::Primary, "a"),
            ("a", "master", RoleFilter::Primary, "a"),
            ("a", "primary", RoleFilter::StandbyLeader, ""),
            ("a", "master", RoleFilter::StandbyLeader, ""),
            ("a", "standby_leader", RoleFilter::Leader, "a"),
            ("a", "standby_leader", RoleFilter::Primary, ""),
            ("a", "standby_leader", RoleFilter::StandbyLeader, "a"),
            // Between the election and the promotion.
            ("a", "replica", RoleFilter::Primary, "a"),
            ("a", "primary", RoleFilter::Replica, "b, c"),
            ("a", "primary", RoleFilter::Standby, "b, c"),
            ("a", "primary", RoleFilter::Any, "a, b, c"),
            ("gone", "primary", RoleFilter::Leader, ""),
            ("gone", "primary", RoleFilter::Replica, "a, b, c"),
        ] {
            let view = view(leader, role_of_a);
            assert_eq!(names(&role.members(&view)), expected, "{leader} {role_of_a} {role:?}");
        }
        assert_eq!(names(&leader_first(&view("b", "replica"))), "b, a, c");
    }

    #[test]
    fn members_are_chosen_among_all_groups() {
        let groups = crate::model::groups::tests::two_groups();
        let console = Console::new(true);
        let replicas = select(&console, &groups, RoleFilter::Replica, &[]).unwrap();
        assert_eq!(names(&replicas), "p2, p3, p2, w");
        assert!(select(&console, &groups, RoleFilter::Any, &["p2".to_owned()]).is_err());
        let chosen = |role, name| candidates(&groups, role, name).map(|it| names(&it)).ok();
        assert_eq!(chosen(Some(RoleFilter::Replica), None).as_deref(), Some("p2, p3"));
        assert_eq!(chosen(None, Some("w")).as_deref(), Some("w"));
        assert_eq!(chosen(None, Some("p2")), None);
    }

    #[test]
    fn names_choose_among_candidates() {
        let groups = Groups::one("x", None, view("a", "primary"));
        let selected = |role: RoleFilter, names: &[&str]| {
            let names: Vec<String> = names.iter().map(|name| (*name).to_owned()).collect();
            let members = select(&Console::new(true), &groups, role, &names);
            members.map(|members| self::names(&members)).map_err(|error| error.to_string())
        };
        let refused = |text: &str| Err(text.to_owned());
        assert_eq!(selected(RoleFilter::Any, &[]), Ok("a, b, c".to_owned()));
        assert_eq!(selected(RoleFilter::Any, &["c", "a", "c", "typo"]), Ok("a, c".to_owned()));
        assert_eq!(selected(RoleFilter::Leader, &["a", "b"]), Ok("a".to_owned()));
        assert_eq!(
            selected(RoleFilter::Any, &["typo"]),
            refused("No 'any' among provided members")
        );
        assert_eq!(
            selected(RoleFilter::Leader, &["b"]),
            refused("No 'leader' among provided members")
        );
        let none = refused("x cluster doesn't have any members");
        assert_eq!(selected(RoleFilter::StandbyLeader, &[]), none);
        let reinit = select_replicas(&Console::new(true), &groups, &["a".to_owned()]);
        let text = "No replica among provided members";
        assert_eq!(reinit.map(|members| names(&members)), Err(CtlError::refused(text)));
    }
}
