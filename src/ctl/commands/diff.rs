//! Shows how the standbys differ from the leader.

use crate::connection::Context;
use crate::model::dynamic_settings;
use crate::model::groups::line_about;
use crate::outcome::{CtlError, Outcome};
use crate::reports::member_status::fetch_profile;
use futures::future::{join, join_all};
use hathi_dcs::{Member, MemberName};
use hathi_model::profile::{Difference, compare};
use serde_json::json;

/// `diff`
#[derive(Clone, Debug, clap::Args)]
pub struct DiffArguments {
    /// Name of the cluster [default: scope of the configuration]
    cluster_name: Option<String>,
}

/// Runs the command. It exits with 1 if a difference would do harm, or if a member is unknown.
pub async fn run(context: &Context<'_>, arguments: &DiffArguments) -> Result<Outcome, CtlError> {
    let cluster = super::connect(context, arguments.cluster_name.as_deref()).await?;
    let (mut documents, mut has_finding) = (Vec::new(), false);
    for (group, view) in &cluster.load_groups().await?.views {
        let print = |line: &str| context.console.print_line(line_about(*group, line));
        let refuse = |why: &str| CtlError::refused(line_about(*group, why));
        let leader = view
            .leader_member()
            .ok_or_else(|| refuse("there is no leader to compare the members with"))?;
        let standbys = Vec::from_iter(view.members.iter().filter(|it| it.name != leader.name));
        let of_standbys = join_all(standbys.iter().map(|it| fetch_profile(context, it)));
        let (of_leader, of_standbys) = join(fetch_profile(context, leader), of_standbys).await;
        let leader = &leader.name;
        let of_leader = of_leader.map_err(|why| {
            refuse(&format!("the profile of the leader {leader} is unknown: {why}"))
        })?;
        let intended = &dynamic_settings::read(view).intended_differences;
        if standbys.is_empty() {
            print(&format!("The leader {leader} has no standby"));
        }
        for (Member { name, .. }, profile) in standbys.into_iter().zip(of_standbys) {
            let found = profile.map(|profile| compare(&of_leader, &profile));
            print(&match found.as_deref() {
                Ok([]) => format!("{name} is equal to the leader {leader}"),
                Ok(_) => format!("{name} differs from the leader {leader}:"),
                Err(why) => format!("{name} is unknown: {why}"),
            });
            has_finding |= found.is_err();
            for difference in found.iter().flatten() {
                let is_intended = difference.is_intended(intended);
                has_finding |=
                    !is_intended && (difference.harm.is_some() || difference.is_leaders_fault());
                context.console.print_line(describe(difference, leader, name, is_intended));
            }
            documents.push(json!({"member": name, "leader": leader, "differences": found.ok()}));
        }
    }
    context.console.set_json_field("members", documents);
    Ok(if has_finding { Outcome::Finding(1) } else { Outcome::Done })
}

/// Returns a heading, and both values from their first unequal line to their last.
fn describe(
    it: &Difference,
    leader: &MemberName,
    member: &MemberName,
    is_intended: bool,
) -> String {
    let mut text = match it.harm {
        _ if is_intended => format!("  {} (intended)", it.name),
        Some(harm) => format!("  {} (would {} if {member} led)", it.name, harm.describe()),
        None => format!("  {}", it.name),
    };
    let [mut theirs, mut own] = [&it.leader, &it.member].map(|value| Vec::from_iter(value.lines()));
    while own.pop_if(|last| theirs.last() == Some(last)).is_some() {
        theirs.pop();
    }
    let shared = theirs.iter().zip(&own).take_while(|(a, b)| a == b).count();
    for (name, lines) in [(leader, &theirs[shared..]), (member, &own[shared..])] {
        for line in if lines.is_empty() { &["(nothing)"] } else { lines } {
            text += &format!("\n    {name}: {line}");
        }
    }
    text + if it.is_altered { " (by ALTER SYSTEM)" } else { "" }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn equal_rules_are_left_out() {
        for (own, expected) in
            [("x\nz\n", "a: y|b: (nothing)"), ("x\nz\ny\n", "a: y|a: z|b: z|b: y")]
        {
            let [name, leader, member] = ["pg_hba", "x\ny\nz\n", own].map(String::from);
            let it = Difference { name, leader, member, is_altered: false, harm: None };
            let text = describe(&it, &"a".into(), &"b".into(), true).replace("\n    ", "|");
            assert_eq!(text, format!("  pg_hba (intended)|{expected}"));
        }
    }
}
