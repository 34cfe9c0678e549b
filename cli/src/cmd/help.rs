//! The help that clap cannot derive: commands grouped by task, and the words for file systems and stores.

use clap::builder::StyledStr;
use clap::{Arg, Command};
use placement::files::Kind;

/// The headings of `drystone --help` with their commands. Whatever is not named here is listed last.
const GROUPS: [(&str, &[&str]); 6] = [
    ("Get started", &["start", "demo", "cluster", "console"]),
    ("Store data", &["pool", "image", "fs", "s3", "snap", "trash"]),
    ("Serve it to clients", &["serve", "attach", "map", "unmap", "key"]),
    ("Monitor and diagnose", &["status", "explain", "top", "usage", "tasks", "log", "doctor", "bench"]),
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

fn reword(text: &StyledStr, kind: Kind) -> String {
    let example = if kind == Kind::Store { "main" } else { "home" };
    text.to_string()
        .replace("drystone snap ", &format!("drystone {} snap ", kind.command()))
        .replace("vm1", example)
        .replace("contents and size", "contents")
        .replace("an image", &format!("a {}", kind.noun()))
        .replace("image", kind.noun())
}

/// Rewords an argument that volumes share with images.
pub(super) fn argument_for(kind: Kind, mut arg: Arg) -> Arg {
    if let Some(help) = arg.get_help().map(|help| reword(help, kind)) {
        arg = arg.help(help);
    }

    match arg.get_value_names().and_then(<[_]>::first).map(|name| name.as_str()) {
        Some("IMAGE") => arg.value_name("NAME"),
        Some("IMAGE@SNAPSHOT") => arg.value_name("NAME@SNAPSHOT"),
        Some("[IMAGE@]SNAPSHOT") => arg.value_name("[NAME@]SNAPSHOT"),
        Some("[IMAGE@]NAME") => arg.value_name("[NAME@]NEW_NAME"),
        _ => arg,
    }
}

/// Rewords a command that volumes share with images.
pub(super) fn command_for(kind: Kind, mut command: Command) -> Command {
    if let Some(about) = command.get_about().map(|about| reword(about, kind)) {
        command = command.about(about);
    }
    if let Some(examples) = command.get_after_help().map(|examples| reword(examples, kind)) {
        command = command.after_help(examples);
    }
    command.mut_args(|arg| argument_for(kind, arg))
}
