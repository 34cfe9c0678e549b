//! `drystone set` and `unset`: flags and thresholds of the whole cluster.

use super::{Global, Table};
use admin::Error;
use admin::operations::settings::{Set, default_of, values};
use clap::{Args, ValueEnum};

/// A setting on the command line.
#[derive(ValueEnum, Clone, Copy, PartialEq, Eq, Debug)]
pub enum Name {
    /// No recovery in the background where copies are lacking; a write still recovers its object first
    Norecover,
    /// No copying in the background where all copies are there and only in the wrong place
    Norebalance,
    /// No scrubs by schedule; those asked for are made
    Noscrub,
    /// Nodes that are down keep their copies and votes, however long it takes
    Noout,
    /// How long a node may be down before others take its copies and its vote
    #[value(name = "out_after", alias = "out-after")]
    OutAfter,
    /// How full a slice may be until `status` warns
    Nearfull,
    /// How full a slice may be until recovery in the background puts no more on it
    Backfillfull,
    /// How full a slice may be until writes that need more space fail
    Full,
    /// When a loss in an erasure-coded pool is accepted, blocks read as an older state where one is left, instead of failing
    #[value(name = "accept_stale", alias = "accept-stale")]
    AcceptStale,
}

impl Name {
    fn text(self) -> String {
        self.to_possible_value().map(|value| value.get_name().to_owned()).unwrap_or_default()
    }
}

/// What to set.
#[derive(Args, Debug)]
#[command(after_help = "Examples:
  drystone set                        what is set now
  drystone set norebalance            before several nodes are added
  drystone set nearfull 80%
  drystone set out_after 30m

`drystone status` warns of flags that are set.")]
pub struct SetArgs {
    /// Which
    #[arg(value_enum)]
    pub name: Option<Name>,
    /// For a threshold: 85% or 0.85. For a time: 90s, 10m or 2h
    pub value: Option<String>,
}

/// What to unset.
#[derive(Args, Debug)]
#[command(after_help = "Example:
  drystone unset norebalance")]
pub struct UnsetArgs {
    /// Which
    #[arg(value_enum)]
    pub name: Name,
}

/// Runs `set`.
pub fn set(global: &Global, args: &SetArgs) -> Result<(), Error> {
    let Some(name) = args.name else {
        let settings = global.connect()?.settings()?;
        let all = values(&settings);
        let table = Table::of(&all).with("SETTING", |(name, _)| name).with("VALUE", |(_, value)| value);
        return global.either(&settings, &table.text());
    };
    let request = usable(Set::typed(&name.text(), args.value.as_deref())?);
    global.perform(&mut global.connect()?, request)
}

/// A value that cannot be read is wrong usage, as with any other argument.
fn usable<T>(parsed: Result<T, String>) -> T {
    parsed.unwrap_or_else(|why| clap::Error::raw(clap::error::ErrorKind::ValueValidation, why + "\n").exit())
}

/// Runs `unset`.
pub fn unset(global: &Global, args: &UnsetArgs) -> Result<(), Error> {
    let name = args.name.text();
    global.perform(&mut global.connect()?, Set { value: default_of(&name)?, name })
}
