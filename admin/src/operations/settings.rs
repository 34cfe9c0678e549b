//! Flags and thresholds of the whole cluster.

use super::{Applied, Next, Operation, Planned, done};
use crate::Error;
use crate::cluster::Cluster;
use crate::context::Context;
use crate::units::Seconds;
use meta::txn::change::{change_settings, reads_settings};
use placement::Settings;
use std::fmt;

/// The value of a setting.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Value {
    /// On or off.
    Flag(bool),
    /// A threshold.
    Percent(u8),
    /// A length of time.
    Time(Seconds),
}

impl fmt::Display for Value {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Flag(on) => f.write_str(if *on { "on" } else { "off" }),
            Self::Percent(percent) => write!(f, "{percent}%"),
            Self::Time(time) => write!(f, "{time}"),
        }
    }
}

/// All settings by name.
pub fn values(settings: &Settings) -> [(&'static str, Value); 9] {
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
    ]
}

/// A setting's value in a new cluster.
pub fn default_of(name: &str) -> Result<Value, Error> {
    let found = values(&Settings::default()).into_iter().find(|(known, _)| *known == name);
    found.map(|(_, value)| value).ok_or_else(|| Error::not_found("setting", name))
}

fn percent(text: &str) -> Result<u8, String> {
    let bad = || format!("'{text}' is no threshold: write 85% or 0.85");
    let value = match text.strip_suffix('%') {
        Some(percent) => percent.trim().parse::<u8>().map_err(|_| bad())?,
        None => {
            let part: f64 = text.parse().map_err(|_| bad())?;
            let percent = (part * 100.0).round();
            if !(0.0..=1.0).contains(&part) || (percent / 100.0 - part).abs() > 1e-9 {
                return Err(bad());
            }
            percent as u8
        }
    };
    if value <= 100 { Ok(value) } else { Err(bad()) }
}

/// Gives one setting a value.
#[derive(Debug)]
pub struct Set {
    /// One of the names in [`values`].
    pub name: String,
    /// Its new value.
    pub value: Value,
}

impl Set {
    /// From a value as people type it. The inner error says why that cannot be read.
    pub fn typed(name: &str, text: Option<&str>) -> Result<Result<Self, String>, Error> {
        let refused = |why: &str| Err(Error::refused(format!("set {name}"), why));
        let value = match (default_of(name)?, text) {
            (Value::Percent(_), Some(text)) => percent(text).map(Value::Percent),
            (Value::Percent(_), None) => return refused("a threshold needs a value, like 85%"),
            (Value::Time(_), Some(text)) => text.parse().map(Value::Time),
            (Value::Time(_), None) => return refused("it needs a time, like 10m"),
            (_, Some(_)) => return refused("a flag has no value; `drystone unset` clears it"),
            (_, None) => Ok(Value::Flag(true)),
        };
        Ok(value.map(|value| Self { name: name.to_owned(), value }))
    }

    /// `None` unless there is such a setting with this kind of value.
    pub(super) fn store(&self, settings: &mut Settings) -> Option<()> {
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
            _ => return None,
        }
        Some(())
    }
}

impl Operation for Set {
    type Subject = ();

    fn plan(&self, _: &mut Cluster, _: &dyn Context) -> Planned<Self> {
        let usual = default_of(&self.name)?;
        let refusal =
            || Error::refused(format!("set {}", self.name), format!("it needs a value like {usual}"));
        self.store(&mut Settings::default()).map(Next::Apply).ok_or_else(refusal)
    }

    fn apply(&self, cluster: &mut Cluster, _: &dyn Context, (): ()) -> Applied<Self> {
        let store = |settings: &mut Settings| _ = self.store(settings);
        cluster.change("the settings", &reads_settings(), |keys| change_settings(keys, store))?;
        done(format!("{} is {}", self.name, self.value))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn thresholds_are_percentages_or_parts_of_one() {
        assert_eq!(
            (percent("85%"), percent("0.85"), percent("1"), percent("0.07")),
            (Ok(85), Ok(85), Ok(100), Ok(7))
        );
        for bad in ["85", "101%", "-1%", "1.01", "0.855", "NaN", "inf", "", "%", "8 5%"] {
            assert!(percent(bad).is_err(), "{bad:?} is taken");
        }
    }

    #[test]
    fn every_setting_has_its_own_place() {
        let usual = values(&Settings::default());
        for (name, value) in usual {
            let value = match value {
                Value::Flag(on) => Value::Flag(!on),
                Value::Percent(percent) => Value::Percent(percent + 1),
                Value::Time(time) => Value::Time(Seconds(time.0 + 1)),
            };
            let mut settings = Settings::default();
            Set { name: name.into(), value }.store(&mut settings).unwrap();
            let changed = values(&settings).into_iter().filter(|one| !usual.contains(one));
            assert_eq!(changed.collect::<Vec<_>>(), [(name, value)]);
        }
    }
}
