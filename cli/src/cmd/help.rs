//! The help that clap cannot derive: commands grouped by task, and suggestions from other groups.

use clap::Command;
use clap::error::{ContextKind, ContextValue};

/// The headings of `drystone --help` with their commands. Whatever is not named here is listed last.
const GROUPS: [(&str, &[&str]); 6] = [
    ("Get started", &["start", "demo", "cluster", "console"]),
    ("Store data", &["pool", "image", "fs", "s3", "snap", "trash", "backup"]),
    ("Serve it to clients", &["serve", "attach", "map", "unmap", "key"]),
    (
        "Monitor and diagnose",
        &["status", "explain", "top", "usage", "tasks", "log", "doctor", "bench", "report"],
    ),
    ("Maintain the cluster", &["node", "disk", "pg", "set", "unset", "meta"]),
    ("Other commands", &[]),
];

/// The width of the column of names.
const NAME_WIDTH: usize = 11;

/// The index of a command's group, and its position there.
fn position_of(command: &Command) -> (usize, usize) {
    for (group, (_, names)) in GROUPS.iter().enumerate() {
        if let Some(position) = names.iter().position(|name| *name == command.get_name()) {
            return (group, position);
        }
    }
    (GROUPS.len() - 1, 0)
}

/// Lists the commands under several headings, where clap has only one.
pub(super) fn grouped(root: Command) -> Command {
    let header = root.get_styles().get_header();
    let literal = root.get_styles().get_literal();
    let mut commands = Vec::from_iter(root.get_subcommands().filter(|command| !command.is_hide_set()));
    commands.sort_by_key(|command| position_of(command));

    let mut template = "{about-with-newline}\n{usage-heading} {usage}\n".to_owned();
    for (group, (heading, _)) in GROUPS.iter().enumerate() {
        template += &format!("\n{header}{heading}:{header:#}\n");
        for command in commands.iter().filter(|command| position_of(command).0 == group) {
            let about = command.get_about().cloned().unwrap_or_default();
            template += &format!("  {literal}{:NAME_WIDTH$}{literal:#} {about}\n", command.get_name());
        }
    }

    template += &format!("\n{header}Options:{header:#}\n{{options}}{{after-help}}");
    root.help_template(template)
}

/// Suggests the commands of other groups that have the name which was not found, like `s3 bucket` for `bucket`. Clap looks only
/// for similar names in the same group.
pub(super) fn suggest_nested(root: &Command, error: &mut clap::Error) {
    let typed = error.get(ContextKind::InvalidSubcommand).map(ToString::to_string).unwrap_or_default();
    let mut before = std::env::args_os().skip(1).take_while(|word| *word != *typed);
    let is_first_word = before.all(|word| root.find_subcommand(word).is_none());
    if typed.is_empty() || !is_first_word {
        return;
    }

    let mut found = Vec::new();
    for group in root.get_subcommands() {
        for command in group.get_subcommands().filter(|command| !command.is_hide_set()) {
            let name = command.get_name();
            if typed == name || typed.strip_suffix('s') == Some(name) {
                found.push(format!("{} {name}", group.get_name()));
            }
        }
    }

    if !found.is_empty() {
        error.insert(ContextKind::SuggestedSubcommand, ContextValue::Strings(found));
    }
}
