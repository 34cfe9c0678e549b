//! Advice is only good if it can be typed: commands and flags that messages name go through the parser.

use clap::CommandFactory;
use clap::error::ErrorKind;
use std::sync::{LazyLock, Mutex};

/// Building the parser takes much longer than parsing a line.
static PARSER: LazyLock<Mutex<clap::Command>> = LazyLock::new(|| {
    let mut root = cli::cmd::Cli::command();
    root.build();
    Mutex::new(lenient(root))
});

/// The command line, taking any value for any argument: hints have placeholders.
fn lenient(command: clap::Command) -> clap::Command {
    let any_value = |arg: clap::Arg| match arg.get_action().takes_values() {
        true => arg.value_parser(clap::builder::StringValueParser::new()),
        false => arg,
    };
    command.mut_args(any_value).mut_subcommands(lenient)
}

/// Why these words, which follow `drystone`, are not a command. Arguments may be missing.
pub fn mistake_in(words: &[String]) -> Option<String> {
    let line = std::iter::once("drystone").chain(words.iter().map(String::as_str));
    let error = PARSER.lock().unwrap().try_get_matches_from_mut(line).err()?;
    let is_wrong = matches!(
        error.kind(),
        ErrorKind::UnknownArgument
            | ErrorKind::InvalidSubcommand
            | ErrorKind::TooManyValues
            | ErrorKind::ArgumentConflict
    );
    is_wrong.then(|| format!("drystone {}: {}", words.join(" "), error.to_string().lines().next().unwrap()))
}

/// The first of these words that is an alias or hidden: it works, but the help does not show it.
pub fn unlisted_in(words: &[String]) -> Option<String> {
    let root = PARSER.lock().unwrap();
    let mut command = &*root;

    for word in words {
        let is_listed = if let Some(flag) = word.strip_prefix("--") {
            let flag = flag.split('=').next().unwrap();
            let is_unlisted = |arg: &clap::Arg| {
                arg.get_all_aliases().unwrap_or_default().contains(&flag)
                    || (arg.is_hide_set() && arg.get_long() == Some(flag))
            };
            !command.get_arguments().any(is_unlisted)
        } else if let Some(inner) = command.find_subcommand(word) {
            command = inner;
            inner.get_name() == word && !inner.is_hide_set()
        } else {
            true
        };

        if !is_listed {
            return Some(format!("drystone {}: the help does not list {word}", words.join(" ")));
        }
    }
    None
}

/// The words of a command that begins here, as a shell divides them, up to where prose or the next command begins.
fn words_at(text: &str) -> Vec<String> {
    let (mut words, mut quote, mut depth) = (vec![String::new()], None, 0);
    for (at, c) in text.char_indices() {
        match c {
            '`' | '\n' => break,
            '{' | '}' if quote.is_none() => {
                depth += if c == '{' { 1 } else { -1 };
                // A placeholder that is glued to a word stands for further flags.
                words
                    .last_mut()
                    .filter(|word| c == '{' && word.is_empty())
                    .into_iter()
                    .for_each(|word| word.push('X'));
            }
            _ if depth > 0 => {}
            _ if quote == Some(c) => quote = None,
            '\'' if quote.is_none() => quote = Some(c),
            _ if quote.is_some() => words.last_mut().unwrap().push(c),
            '"' | '|' | ';' | '>' | '<' | '#' | ')' | '&' | '\\' | '[' | '$' => break,
            _ if text[at..].starts_with("  ")
                || text[at..].starts_with(" (")
                || text[at..].starts_with(", ")
                || text[at..].starts_with(". ") =>
            {
                break;
            }
            ' ' => words.push(String::new()),
            _ => words.last_mut().unwrap().push(c),
        }
    }
    words.retain(|word| !word.is_empty() && word != "…");
    words
}

/// The commands in a text: `drystone` in backticks, at the start of a line or string, or after a colon or a pipe.
pub fn commands_in(text: &str) -> Vec<Vec<String>> {
    let begins = |before: &str| {
        before.ends_with(['`', '"', '('])
            || before.trim_end_matches(' ').ends_with([':', '|', '\n'])
            || before.ends_with("\\n  ")
    };
    let starts = text.match_indices("drystone ").filter(|(at, _)| begins(&text[..*at]));
    let commands = starts.map(|(at, name)| words_at(&text[at + name.len()..]));
    commands
        .filter(|words| {
            words.first().is_some_and(|word| word.starts_with(|c: char| c.is_ascii_lowercase() || c == '-'))
        })
        .collect()
}

/// The long flags of the command that these arguments name.
fn flags_of(args: &[String]) -> Vec<String> {
    let root = PARSER.lock().unwrap();
    let command = args.iter().fold(&*root, |command, word| command.find_subcommand(word).unwrap_or(command));
    command.get_arguments().filter_map(clap::Arg::get_long).map(str::to_owned).collect()
}

/// Demands that each command in an error exists, and each flag that is named alone is one of the command that failed.
pub fn check_failure(failed: &std::process::Command, said: &str) {
    let said: Vec<&str> = said
        .lines()
        .skip_while(|line| !line.starts_with("error: "))
        .filter(|line| !line.starts_with('{'))
        .collect();
    let said = said.join("\n");
    let named = commands_in(&said);
    assert_eq!(named.iter().find_map(|words| mistake_in(words)), None, "{said}");

    let args: Vec<String> = failed.get_args().map(|arg| arg.to_string_lossy().into_owned()).collect();
    let flags = flags_of(&args);
    // Other programs and their flags stand in backticks, or in a line of their own.
    let prose = said
        .split('`')
        .step_by(2)
        .flat_map(str::lines)
        .filter(|line| !line.contains(" | ") && !line.contains(" # "));
    let words = prose.flat_map(|line| line.split(|c: char| !c.is_ascii_alphanumeric() && c != '-'));
    for flag in words.filter(|word| word.len() > 2 && word.starts_with("--")) {
        let is_known = flags.iter().any(|known| *known == flag[2..]);
        assert!(
            is_known || named.iter().flatten().any(|word| word == flag),
            "{args:?} has no {flag}: {said}"
        );
    }
}
