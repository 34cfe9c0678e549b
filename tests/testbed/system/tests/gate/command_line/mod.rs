//! The command itself: its messages and advice, the doctor and the demonstration.

mod ambiguous_values;
mod demo;
mod doctor;
mod dry_runs;
mod first_steps;
mod grammar;
mod habits;
mod host_names;
mod messages;
mod operations;
mod spellings;
