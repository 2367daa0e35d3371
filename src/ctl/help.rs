//! The groups of commands in `hathi ctl --help`. clap itself has only one heading for all commands.

use clap::Command;

/// The headings, each with its commands in their order. The commands that are not named here follow under [`OTHERS`].
const GROUPS: [(&str, &str); 6] = [
    ("Every day", "health list top events psql switchover restart edit-config show-config"),
    ("Look closer", "doctor explain diff topology history clusters version"),
    ("Backups", "backup with-backup restore"),
    ("Repair and maintain", "failover reinit pause resume reload flush accept-loss upgrade"),
    (
        "Change the cluster",
        "use-defaults dcs change-passwords rotate-secret demote-cluster promote-cluster remove",
    ),
    ("Scripts", "dsn query wait"),
];
const OTHERS: &str = "Other";

pub trait GroupedHelp {
    /// Lists the commands that are defined so far under the headings of their groups.
    fn with_groups(self) -> Self;
}

impl GroupedHelp for Command {
    fn with_groups(self) -> Self {
        let (heading, literal) = (self.get_styles().get_header(), self.get_styles().get_literal());
        let mut rest = Vec::from_iter(self.get_subcommands());
        let width = rest.iter().map(|it| it.get_name().len()).max().unwrap_or_default();
        let mut groups = Vec::from_iter(GROUPS.map(|(title, names)| {
            let take =
                |name: &str| Some(rest.remove(rest.iter().position(|it| it.get_name() == name)?));
            (title, Vec::from_iter(names.split(' ').filter_map(take)))
        }));
        groups.push((OTHERS, rest));
        let mut text = "{about-with-newline}\n{usage-heading} {usage}\n".to_owned();
        for (title, commands) in groups {
            text += &format!("\n{heading}{title}:{heading:#}\n");
            for command in commands {
                let about = command.get_about().map(ToString::to_string).unwrap_or_default();
                text += &format!("  {literal}{:width$}{literal:#}  {about}\n", command.get_name());
            }
        }
        text += &format!("\n{heading}Options:{heading:#}\n{{options}}");
        self.help_template(text)
    }
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    #[test]
    fn the_help_has_each_command_once_and_the_daily_ones_first() {
        let mut program = crate::LinkedProgram::command();
        let names = Vec::from_iter(program.get_subcommands().map(|it| it.get_name().to_owned()));
        let help = program.render_help().to_string();
        assert!(
            help.contains("\n\nEvery day:\n  health ") && help.contains("--time-limit"),
            "{help}"
        );
        for name in names {
            assert_eq!(help.matches(&format!("\n  {name} ")).count(), 1, "{name}: {help}");
        }
    }
}
