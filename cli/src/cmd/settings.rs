//! `drystone set`: flags and thresholds of the whole cluster.

use super::{Global, Table};
use crate::consent::WithConsent;
use admin_cluster::Error;
use admin_operations::settings::{Set, values};

/// Changes a setting, or without a name shows all.
pub fn set(global: &Global, change: WithConsent<Set>) -> Result<(), Error> {
    if change.request.name.is_none() {
        return list(global);
    }

    // A value that cannot be read is wrong usage, as with any other argument.
    if let Err(why) = change.request.parse_value()? {
        clap::Error::raw(clap::error::ErrorKind::ValueValidation, why + "\n").exit();
    }

    global.change(&mut global.connect()?, change)
}

fn list(global: &Global) -> Result<(), Error> {
    let settings = global.connect()?.settings()?;
    let all = values(&settings);
    let table = Table::of(&all).with("SETTING", |(name, _)| name).with("VALUE", |(_, value)| value);
    global.either(&settings, &table.text())
}
