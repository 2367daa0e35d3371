//! Prints what the operator does after `hathi init`.

use super::floating_address;
use super::plan::{self, NodePlan, TlsFiles};
use super::systemd::can_start;
use hathi_ctl::console::Console;
use hathi_process::owner::User;
use hathi_secret::ClusterSecret;
use std::io::IsTerminal;
use std::path::Path;

pub(super) fn print_next_steps(
    plan: &NodePlan<'_>,
    secret: &ClusterSecret,
    path: &Path,
    user: Option<&User>,
    document: &serde_json::Value,
    joining_later: Option<&[String]>,
) {
    let (report, console) = (&plan.args.report, Console::default());
    let tls = TlsFiles::beside(path);
    let authority = &tls.authority;
    let file = path.to_string_lossy();
    let file = shell_words::quote(&file);
    if plan.has_tls {
        report.print_line(format!(
            "Clients and balancers verify each node with {}. The certificate is valid for five years; \
             `hathi renew-certificate {file}` replaces it.",
            authority.display()
        ));
    }
    if plan.store != plan::EMBEDDED && !matches!(plan.args.join, Some(Some(_))) {
        console.print_notice(format!(
            "warning: add a login and TLS for {} to {} on each node",
            plan.store,
            path.with_extension("local.yml").display()
        ));
    }
    if plan.store == plan::EMBEDDED && plan.others.len() == 1 {
        console.print_notice(format!(
            "warning: with two voters the built-in store stops when either one fails; when both run, add a third \
             machine, with or without --witness: hathi init --join {}",
            plan::with_port(&plan.address, plan.args.api_port())
        ));
    }
    if plan.others.len() == 1 {
        report.print_line(
            "With two members each commit waits for the standby, but not while that is away: the primary then has the only \
             copy of new commits, and is not replaced if it fails. A third member with data closes that gap.",
        );
    }
    if !plan.starts_service {
        let start = match user {
            Some(_) if can_start(plan.args) => {
                format!("systemctl enable --now --no-block hathi@{}", plan.cluster)
            }
            Some(user) => format!("runuser -u {} -- hathi {file}", user.name),
            None => format!("hathi {file}"),
        };
        report.print_line(format!("\nStart this node:\n  {start}"));
        if plan.floating_address.is_some() {
            floating_address::print_start_command(report, path, can_start(plan.args));
        }
    }
    if plan.others.is_empty() && joining_later.is_none_or(<[_]>::is_empty) {
        report.print_line(format!("\nTo add a node later, run there:\n  {}", plan.join_command()));
    }
    let others = joining_later.unwrap_or(&plan.others);
    if plan.args.join.is_none()
        && (plan.args.secret.is_none() || joining_later.is_some())
        && !others.is_empty()
    {
        let as_root = if user.is_some() { ", as root" } else { "" };
        for other in others {
            let command = match joining_later {
                Some(_) => format!("{} --yes --address {other}", plan.join_command()),
                None => plan.command_for(other),
            };
            report.print_line(format!("\nOn {other}{as_root}:\n  {command}"));
        }
        // Other output may end in a log.
        report.print_line(if std::io::stdout().is_terminal() && !report.json {
            format!("\nThat command asks for this secret:\n  {}", secret.text(&plan.cluster))
        } else {
            format!("\nThat command reads a secret, which this one prints:\n  sed -n 's/^# secret: //p' {file}")
        });
    }
    report.print_line(format!("\nWhen all nodes run:\n  hathi ctl -c {file} list"));
    if plan.args.citus_group.is_some() {
        return report.print_line("\nApplications connect to the database citus of group 0; docs/citus.md goes on with the workers.");
    }
    // A server that was taken over has another superuser, and may have kept its certificate.
    let superuser = &document["postgresql"]["authentication"]["superuser"];
    let is_verified = plan.has_tls && superuser["sslmode"] != "require";
    let name = superuser["username"].as_str().unwrap_or("postgres");
    let later = joining_later.unwrap_or_default();
    let uri = plan.connection_string(name, is_verified.then_some(&tls), later);
    if plan.args.database.is_none() {
        report.print_line(format!(
        "\nThis connects to the primary; the password is that of the superuser in {file}:\n  psql {}",
        shell_words::quote(&uri)
    ));
    }
    if plan.clients.is_empty() && plan.args.join.is_none() && joining_later.is_none() {
        report.print_line(format!(
            "\nOnly the nodes may log in so far. To admit applications, add their network to postgresql.pg_hba:\n  hathi ctl -c {file} edit-config"
        ));
    }
}
