//! `backup --repository`: gives all members a repository.

use super::BackupArguments;
use crate::connection::{Context, ask_member};
use crate::model::cluster_health::{vanished_members, working_leader};
use crate::model::groups::{Groups, line_about};
use crate::outcome::CtlError;
use hathi_config::Repository;
use hathi_dcs::{CitusGroup, Deadline};
use hathi_model::backup;
use hathi_secret::channel::{RepositoryRequest, Request, Response};
use hathi_tasks::join_all;

/// Time limit in milliseconds for one step of a member.
const STEP_LIMIT_MS: u64 = 70_000;

/// Returns the members that archive only after a restart, by group. Each step can be repeated.
pub async fn run(
    context: &Context<'_>,
    groups: &Groups,
    location: &str,
    arguments: &BackupArguments,
) -> Result<Vec<(Option<CitusGroup>, Vec<String>)>, CtlError> {
    context.refuse_named_group("all groups need the same repository")?;
    let unchanged = |why: String| CtlError::refused(format!("{why}; nothing was changed"));
    let repository = Repository::parse(location, arguments.tool.as_deref(), &groups.cluster_name);
    let repository = repository.map_err(|why| unchanged(format!("--repository: {why}")))?;
    let credentials = context
        .node_file("other clusters set backup.repository in the file of each node")?
        .credentials();
    for (group, view) in &groups.views {
        let standby =
            backup::is_standby_cluster(view).then_some("a standby cluster archives no WAL");
        let obstacle = working_leader(view)
            .err()
            .or(backup::running_operation(view).or(standby).map(String::from));
        obstacle
            .or(vanished_members(view).pop())
            .map_or(Ok(()), |why| Err(unchanged(line_about(*group, &why))))?;
    }
    let members = || groups.views.iter().flat_map(|it| &it.1.members);

    // The members say more exactly what is wrong with a directory in which this fails.
    let mark = repository.directory().and_then(|it| tempfile::NamedTempFile::new_in(it).ok());
    let mut request = RepositoryRequest {
        location: location.to_owned(),
        tool: arguments.tool.clone(),
        shared_file: mark.as_ref().map(|it| it.path().to_owned()),
        retention_days: None,
    };
    let ask_all = async |request: &RepositoryRequest| {
        let (request, by) =
            (Request::SetRepository(request.clone()), Deadline::in_ms(STEP_LIMIT_MS));
        let answers =
            join_all(members().map(|it| ask_member(it, &credentials, &request, by))).await;
        answers.into_iter().collect::<Result<Vec<_>, _>>()
    };
    let answers = ask_all(&request).await.map_err(unchanged)?;
    drop(mark);
    request.retention_days = answers.iter().filter_map(|it| it.retention_days()).max();
    let question = format!(
        "All members can use {}. It replaces any other WAL archive, and keeps {} days.\n\
         Each server that does not archive yet is restarted, so writes stop briefly. Turn backups on?",
        repository.location,
        request.retention_days.unwrap_or_default()
    );
    context.console.require_consent(arguments.force, &question, "nothing was changed").await?;
    let answers = ask_all(&request)
        .await
        .map_err(|why| CtlError::refused(format!("{why}; run this command again")))?;
    let waiting = members().zip(answers).filter(|(_, it)| !matches!(it, Response::Done));
    let waiting = groups.split(&Vec::from_iter(waiting.map(|it| it.0))).into_iter();
    Ok(waiting
        .map(|(group, members)| (group.0, members.iter().map(|it| it.name.to_string()).collect()))
        .collect())
}
