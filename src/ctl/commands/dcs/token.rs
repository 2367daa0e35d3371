//! Makes and withdraws the tokens with which a node joins.

use crate::connection::{Cluster, Context, ask_member};
use crate::outcome::{CtlError, Outcome};
use hathi_dcs::timestamp;
use hathi_secret::channel::{Request, Response};
use hathi_tasks::join_all;
use std::collections::BTreeSet;

/// `dcs token`
#[derive(Clone, Debug, clap::Args)]
pub struct TokenArguments {
    /// Minutes for which the token is valid
    #[arg(long, default_value_t = 15, value_parser = clap::value_parser!(u32).range(1..=10_080))]
    minutes: u32,
    /// Make no token, and withdraw all that are valid
    #[arg(long, conflicts_with = "minutes")]
    revoke: bool,
}

/// Tells all members. Only the token is printed on stdout, so that it can be piped.
pub async fn run(
    context: &Context<'_>,
    cluster: &Cluster,
    arguments: &TokenArguments,
) -> Result<Outcome, CtlError> {
    let console = context.console;
    let file = context.node_file("if no file is from `hathi init`, copy one for the new node")?;
    let token = hathi_secret::generate_token().map_err(|why| CtlError::refused(why.0))?;
    let seconds = 60 * arguments.minutes;
    let request = if arguments.revoke {
        Request::RevokeTokens
    } else {
        Request::AddToken { token: token.clone(), seconds }
    };
    let (view, credentials) = (cluster.load_view().await?, file.credentials());
    let ask = |member| ask_member(member, &credentials, &request, cluster.deadline());
    let answers = join_all(view.members.iter().map(ask)).await;
    let failures: Vec<&str> =
        answers.iter().filter_map(|it| it.as_ref().err()).map(String::as_str).collect();
    let failures = failures.join("; ");

    if arguments.revoke {
        let names = answers.iter().filter_map(|answer| match answer {
            Ok(Response::Names(names)) => Some(names),
            _ => None,
        });
        let names: BTreeSet<_> = names.flatten().collect();
        names.iter().for_each(|name| console.print_line(format!("The token {name} is withdrawn.")));
        if !failures.is_empty() {
            return Err(CtlError::refused(format!(
                "a token may still be valid at {failures}; run this command again, or restart that agent"
            )));
        }
        console.print_line("No token is valid now.");
        return Ok(Outcome::Done);
    }

    let accepting = view.members.iter().zip(&answers).filter(|(_, answer)| answer.is_ok());
    let url = accepting.filter_map(|(member, _)| member.data.api_url.as_deref()).next();
    let address = url.and_then(hathi_rest::client::address_of);
    let address = address
        .ok_or_else(|| CtlError::refused(format!("no member has taken the token: {failures}")))?;
    if !failures.is_empty() {
        console.warn(format!("the token is not valid at {failures}"));
    }
    console.print_notice(format!(
        "Until {}, the token {} gives the secret and all passwords of the cluster. On the new node, run: hathi init --join {address}",
        timestamp::utc(chrono::Utc::now().timestamp() + i64::from(seconds)),
        hathi_secret::credential_name(&token),
    ));
    console.print_line(&token);
    console.set_json_field("token", token);
    Ok(Outcome::Done)
}
