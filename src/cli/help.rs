//! The list of commands in `ratoon --help`, grouped by task. Clap can only list them all under one heading.

use std::fmt::Write as _;

use clap::Command;

/// The groups with their commands. Everyday commands come first.
pub const GROUPS: [(&str, &[&str]); 7] = [
    ("Get started", &["dev", "status"]),
    (
        "Records and files",
        &["put", "get", "delete", "scan", "patch", "increment", "copy", "move", "watch", "lock"],
    ),
    ("Collections", &["collection", "namespace", "import", "export", "du"]),
    ("Clones and revisions", &["clone", "diff", "merge", "revert", "restore", "log", "tag"]),
    ("Backups and other clusters", &["backup", "mirror", "remote", "fetch", "push"]),
    ("Run a cluster", &["init", "start", "node", "cluster"]),
    ("Access and setup", &["client", "profile", "completions"]),
];

pub(crate) fn with_groups(grammar: Command) -> Command {
    let heading = *grammar.get_styles().get_header();
    let literal = *grammar.get_styles().get_literal();
    let mut list = String::new();
    for (title, names) in GROUPS {
        writeln!(list, "{heading}{title}:{heading:#}").expect("a string grows");
        for name in names {
            let command = grammar.find_subcommand(name).expect("a test checks the names");
            let about = command.get_about().expect("every command has a doc comment");
            writeln!(list, "  {literal}{name:<11}{literal:#} {about}").expect("a string grows");
        }
        list.push('\n');
    }
    grammar.help_template(format!(
        "{{about}}\n\n{{usage-heading}} {{usage}}\n\n{list}\
         {heading}Global options:{heading:#}\n{{options}}{{after-help}}"
    ))
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::*;
    use crate::arguments::CommandLine;

    #[test]
    fn every_command_is_listed_once() {
        let grouped = GROUPS.iter().flat_map(|(_, names)| names.iter());
        let mut listed: Vec<&str> = grouped.copied().collect();
        listed.sort_unstable();
        let grammar = CommandLine::command();
        let mut commands: Vec<&str> = grammar.get_subcommands().map(Command::get_name).collect();
        commands.sort_unstable();
        assert_eq!(listed, commands);
    }

    #[test]
    fn the_first_screen_has_the_everyday_commands() {
        let help = crate::grammar().render_help().to_string();
        let screen: Vec<&str> = help.lines().take(24).collect();
        for name in ["dev", "status", "put", "get", "delete", "scan", "watch", "collection"] {
            assert!(screen.iter().any(|line| line.starts_with(&format!("  {name} "))), "{name}");
        }
    }
}
