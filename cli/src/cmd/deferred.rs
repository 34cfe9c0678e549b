//! Groups of commands that are defined only when one of them is used. Defining all takes longer than most commands run.

use super::{Cli, help, output, values};
use clap::{ArgMatches, Command, CommandFactory, FromArgMatches, Subcommand};
use std::cell::Cell;

thread_local! {
    /// Set only within [`parse`]. Help, suggestions, completion and the man pages need every command.
    static DEFERS: Cell<bool> = const { Cell::new(false) };
}

/// Parses the program's arguments. It ends the program after help or wrong usage.
pub fn parse() -> Cli {
    DEFERS.set(true);
    let parsed = Cli::command().try_get_matches();
    DEFERS.set(false);

    let matches = parsed.unwrap_or_else(|_| parse_with_all_commands());
    Cli::from_arg_matches(&matches).unwrap_or_else(|error| error.format(&mut Cli::command()).exit())
}

fn parse_with_all_commands() -> ArgMatches {
    let mut root = help::grouped(Cli::command());
    let mut error = match root.try_get_matches_from_mut(std::env::args_os()) {
        Ok(matches) => return matches,
        Err(error) => error,
    };

    if error.use_stderr() {
        help::suggest_nested(&root, &mut error);
        for note in values::variable_notes(&root, &error).into_iter().chain(values::unit_note(&error)) {
            output::aside(&note);
        }
    }
    error.exit()
}

/// Such a group. With clap's own `defer` attribute the doc comments of types would replace the descriptions of commands.
#[derive(Debug)]
pub struct Deferred<T>(pub T);

impl<T: Subcommand> Subcommand for Deferred<T> {
    fn augment_subcommands(group: Command) -> Command {
        if DEFERS.get() { group.defer(T::augment_subcommands) } else { T::augment_subcommands(group) }
    }

    fn augment_subcommands_for_update(group: Command) -> Command {
        T::augment_subcommands_for_update(group)
    }

    fn has_subcommand(name: &str) -> bool {
        T::has_subcommand(name)
    }
}

impl<T: FromArgMatches> FromArgMatches for Deferred<T> {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        T::from_arg_matches(matches).map(Self)
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        self.0.update_from_arg_matches(matches)
    }
}
