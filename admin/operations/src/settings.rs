//! Flags and thresholds of the whole cluster.

use admin_cluster::Error;
use admin_cluster::cluster::Cluster;
use admin_cluster::context::Context;
use admin_cluster::operation::fields::OrNone;
use admin_cluster::operation::{
    ApplyResult, Definition, Done, Operation, Outcome, PlanResult, Planned, RequiredRole, done, fields,
};
use admin_cluster::plan::Plan;
use admin_cluster::units::{ByteRate, ByteSize, Seconds, typed};
use clap::Args;
use clap::builder::{PossibleValue, PossibleValuesParser, TypedValueParser};
use meta::txn::change::{change_settings, reads_settings};
use placement::{Preference, Settings};
use schemars::JsonSchema;
use serde::Deserialize;
use std::fmt;

pub(crate) const OPERATIONS: &[Definition] = &[
    Definition::of::<Set>("settings/set").command("set"),
    Definition::of::<Unset>("settings/unset").command("unset"),
];

/// A lower limit on recovery is most likely a number that lacks its unit.
const RECOVERY_RATE_MIN: ByteSize = ByteSize(1 << 20);

/// The value of a setting.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Value {
    /// On or off.
    Flag(bool),
    /// A threshold.
    Percent(u8),
    /// A length of time.
    Time(Seconds),
    /// Who goes first.
    Preference(Preference),
    /// Bytes a second; 0 for no limit.
    Rate(ByteSize),
}

impl fmt::Display for Value {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Flag(on) => f.write_str(if *on { "on" } else { "off" }),
            Self::Percent(percent) => write!(f, "{percent}%"),
            Self::Time(time) => write!(f, "{time}"),
            Self::Preference(Preference::Clients) => f.write_str("clients"),
            Self::Preference(Preference::Recovery) => f.write_str("recovery"),
            Self::Rate(ByteSize(0)) => f.write_str("none"),
            Self::Rate(bytes) => write!(f, "{bytes}/s"),
        }
    }
}

/// All settings by name.
pub fn values(settings: &Settings) -> [(&'static str, Value); 11] {
    [
        ("norecover", Value::Flag(settings.norecover)),
        ("norebalance", Value::Flag(settings.norebalance)),
        ("noscrub", Value::Flag(settings.noscrub)),
        ("nearfull", Value::Percent(settings.nearfull_percent)),
        ("backfillfull", Value::Percent(settings.backfillfull_percent)),
        ("full", Value::Percent(settings.full_percent)),
        ("noout", Value::Flag(settings.noout)),
        ("out_after", Value::Time(Seconds(settings.out_after_s))),
        ("accept_stale", Value::Flag(settings.accept_stale)),
        ("prefer", Value::Preference(settings.prefer)),
        ("recovery_rate", Value::Rate(ByteSize(settings.recovery_rate))),
    ]
}

/// A setting's value in a new cluster.
fn default_of(name: &str) -> Result<Value, Error> {
    for (known, value) in values(&Settings::default()) {
        if known == name {
            return Ok(value);
        }
    }
    Err(Error::not_found("setting", name))
}

fn parse_percent(text: &str) -> Result<u8, String> {
    let percent = match text.strip_suffix('%') {
        Some(number) => number.trim().parse().ok(),
        None => fraction_as_percent(text),
    };

    match percent {
        Some(percent @ 0..=100) => Ok(percent),
        _ => Err(format!("'{text}' is not a threshold: write 85% or 0.85")),
    }
}

fn parse_preference(text: &str) -> Result<Preference, String> {
    match text {
        "clients" => Ok(Preference::Clients),
        "recovery" => Ok(Preference::Recovery),
        _ => Err(format!("'{text}' is not a preference: write clients or recovery")),
    }
}

fn parse_rate(text: &str) -> Result<ByteSize, String> {
    let rate: OrNone<ByteRate> = text.parse()?;
    let bytes = ByteSize(rate.or_zero(|rate| rate.0));
    if (1..RECOVERY_RATE_MIN.0).contains(&bytes.0) {
        return Err(format!(
            "{bytes}/s is too slow: write at least {RECOVERY_RATE_MIN}, or pause with norecover"
        ));
    }
    Ok(bytes)
}

/// Reads a number from 0 to 1 that is a whole percentage.
fn fraction_as_percent(text: &str) -> Option<u8> {
    const ROUNDING_TOLERANCE: f64 = 1e-9;

    let fraction: f64 = text.parse().ok()?;
    let percent = (fraction * 100.0).round();
    if !(0.0..=1.0).contains(&fraction) || (percent / 100.0 - fraction).abs() > ROUNDING_TOLERANCE {
        return None;
    }
    Some(percent as u8)
}

/// The command line's parser for the names in [`values`].
fn name_parser() -> impl clap::builder::TypedValueParser<Value = String> {
    let setting = |name: &'static str, help: &'static str| PossibleValue::new(name).help(help);
    let names = [
        setting(
            "norecover",
            "No recovery in the background where copies are lacking; a write still recovers its object first",
        ),
        setting(
            "norebalance",
            "No copying in the background where all copies are there and only in the wrong place",
        ),
        setting("noscrub", "No scrubs by schedule; those asked for are made"),
        setting("noout", "Nodes that are down keep their copies and votes, however long it takes"),
        setting("out_after", "How long a node may be down before others take its copies and its vote")
            .alias("out-after"),
        setting("nearfull", "How full a slice may be until `status` warns"),
        setting(
            "backfillfull",
            "How full a slice may be until recovery in the background puts no more on it",
        ),
        setting("full", "How full a slice may be until writes that need more space fail"),
        setting(
            "accept_stale",
            "When a loss in an erasure-coded pool is accepted, blocks read as an older state where one \
                 is left, instead of failing",
        )
        .alias("accept-stale"),
        setting("prefer", "Whether `clients` or `recovery` go first on a busy core or disk"),
        setting("recovery_rate", "How much all recovery in the background may copy in a second")
            .alias("recovery-rate"),
    ];
    PossibleValuesParser::new(names).map(|name| name.replace('-', "_"))
}

/// Sets a flag or a threshold of the whole cluster.
#[derive(Debug, Args, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Set {
    /// `norecover`, `norebalance`, `noscrub`, `noout`, `accept_stale`, `out_after`, `nearfull`, `backfillfull`, `full`, `prefer` or
    /// `recovery_rate`.
    #[arg(value_parser = name_parser(), help = "The setting")]
    #[serde(deserialize_with = "fields::required")]
    #[schemars(with = "String")]
    pub name: Option<String>,
    /// For a threshold: 85% or 0.85. For a time: 90s, 10m or 2h. For a rate: 200MiB or none. A flag has no value.
    #[serde(default, deserialize_with = "fields::optional_text")]
    #[schemars(with = "Option<typed::TextOrNumber>")]
    pub value: Option<String>,
}

impl Set {
    /// The inner error says why the value cannot be read, which on a command line is wrong usage.
    pub fn parse_value(&self) -> Result<Result<Value, String>, Error> {
        let name = fields::given(&self.name, "name")?;
        let why = match (default_of(name)?, self.value.as_deref()) {
            (Value::Percent(_), Some(text)) => return Ok(parse_percent(text).map(Value::Percent)),
            (Value::Time(_), Some(text)) => return Ok(text.parse().map(Value::Time)),
            (Value::Preference(_), Some(text)) => return Ok(parse_preference(text).map(Value::Preference)),
            (Value::Rate(_), Some(text)) => return Ok(parse_rate(text).map(Value::Rate)),
            (Value::Flag(_), None) => return Ok(Ok(Value::Flag(true))),
            (Value::Percent(_), None) => "a threshold needs a value, like 85%",
            (Value::Time(_), None) => "it needs a time, like 10m",
            (Value::Preference(_), None) => "it needs clients or recovery",
            (Value::Rate(_), None) => "it needs a rate, like 200MiB",
            (Value::Flag(_), Some(_)) => "a flag has no value; `drystone unset` clears it",
        };
        Err(Error::refused(format!("set {name}"), why))
    }
}

impl Operation for Set {
    const ROLE: RequiredRole = RequiredRole::Administrator;
    type Subject = Assignment;
    type Reply = Done;

    fn plan(&self, cluster: &mut Cluster, _: &dyn Context) -> PlanResult<Self> {
        let name = fields::given(&self.name, "name")?.clone();
        let value = self.parse_value()?.map_err(|why| Error::refused(format!("set {name}"), why))?;
        Assignment { name, value }.plan(cluster)
    }

    fn apply(&self, cluster: &mut Cluster, _: &dyn Context, assignment: Assignment) -> ApplyResult<Self> {
        assignment.apply(cluster)
    }
}

/// Clears a flag, or puts a threshold back to its default.
#[derive(Debug, Args, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Unset {
    /// The setting.
    #[arg(value_parser = name_parser())]
    pub name: String,
}

impl Operation for Unset {
    const ROLE: RequiredRole = RequiredRole::Administrator;
    type Subject = Assignment;
    type Reply = Done;

    fn plan(&self, cluster: &mut Cluster, _: &dyn Context) -> PlanResult<Self> {
        Assignment { name: self.name.clone(), value: default_of(&self.name)? }.plan(cluster)
    }

    fn apply(&self, cluster: &mut Cluster, _: &dyn Context, assignment: Assignment) -> ApplyResult<Self> {
        assignment.apply(cluster)
    }
}

/// One of the settings in [`values`], with a value of its kind.
pub struct Assignment {
    name: String,
    value: Value,
}

impl Assignment {
    fn plan(self, cluster: &mut Cluster) -> Result<Planned<Self, Done>, Error> {
        change_settings(&cluster.keys(&reads_settings())?, |settings: &mut Settings| self.store(settings))?;

        let plan = Plan::new(format!("set {}", self.name), format!("it is {} from now on", self.value));
        Ok(Planned::Proceed(self, plan))
    }

    fn apply(self, cluster: &mut Cluster) -> Result<Outcome<Done>, Error> {
        let store = |settings: &mut Settings| self.store(settings);
        cluster.change("the settings", &reads_settings(), |keys| change_settings(keys, store))?;
        done(format!("{} is {}", self.name, self.value))
    }

    fn store(&self, settings: &mut Settings) {
        match (self.name.as_str(), self.value) {
            ("norecover", Value::Flag(on)) => settings.norecover = on,
            ("norebalance", Value::Flag(on)) => settings.norebalance = on,
            ("noscrub", Value::Flag(on)) => settings.noscrub = on,
            ("nearfull", Value::Percent(percent)) => settings.nearfull_percent = percent,
            ("backfillfull", Value::Percent(percent)) => settings.backfillfull_percent = percent,
            ("full", Value::Percent(percent)) => settings.full_percent = percent,
            ("noout", Value::Flag(on)) => settings.noout = on,
            ("out_after", Value::Time(time)) => settings.out_after_s = time.0,
            ("accept_stale", Value::Flag(on)) => settings.accept_stale = on,
            ("prefer", Value::Preference(preference)) => settings.prefer = preference,
            ("recovery_rate", Value::Rate(bytes)) => settings.recovery_rate = bytes.0,
            (name, value) => debug_assert!(false, "{name} takes no {value:?}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn thresholds_are_percentages_or_parts_of_one() {
        for (text, percent) in [("85%", 85), ("0.85", 85), ("1", 100), ("0.07", 7)] {
            assert_eq!(parse_percent(text), Ok(percent));
        }

        for bad in ["85", "101%", "-1%", "1.01", "0.855", "NaN", "inf", "", "%", "8 5%"] {
            assert!(parse_percent(bad).is_err(), "{bad:?} is taken");
        }
    }

    #[test]
    fn rates_are_sizes_or_none_and_a_missing_unit_is_refused() {
        for (text, bytes) in [("200M", 200 << 20), ("1.5GiB/s", 3 << 29), ("none", 0), ("0", 0)] {
            assert_eq!(parse_rate(text), Ok(ByteSize(bytes)));
        }
        assert!(parse_rate("200").unwrap_err().contains("200M for mebibytes"));
        assert!(parse_rate("200B").unwrap_err().contains("200B/s is too slow"));
        assert!(parse_rate("10Gbit").unwrap_err().contains("unknown unit"));
    }

    #[test]
    fn every_setting_has_its_own_place() {
        let defaults = values(&Settings::default());
        for (name, value) in defaults {
            let value = match value {
                Value::Flag(on) => Value::Flag(!on),
                Value::Percent(percent) => Value::Percent(percent + 1),
                Value::Time(time) => Value::Time(Seconds(time.0 + 1)),
                Value::Preference(_) => Value::Preference(Preference::Recovery),
                Value::Rate(_) => Value::Rate(RECOVERY_RATE_MIN),
            };

            let mut settings = Settings::default();
            Assignment { name: name.into(), value }.store(&mut settings);
            let changed = values(&settings).into_iter().filter(|setting| !defaults.contains(setting));
            assert_eq!(changed.collect::<Vec<_>>(), [(name, value)]);
        }
    }
}
