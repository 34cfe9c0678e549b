//! What an operation is about to do, said before it does.

use crate::Error;
use crate::state::{ClusterState, describe_forecast};
use meta::txn::counted;
use meta::txn::forecast::Forecast;
use schemars::JsonSchema;
use serde::Serialize;
use std::fmt::{Debug, Display};
use wire::control::MetaRequest;

/// What an operation would do.
#[derive(Clone, Debug, Serialize, JsonSchema)]
pub struct Plan {
    /// The operation in a few words.
    pub what: String,
    /// What follows from it, a sentence each.
    pub effects: Vec<String>,
    /// Those of the effects that are warnings.
    #[serde(skip)]
    pub warnings: Vec<String>,
    /// What it destroys or opens, in terms that change only if that does. A confirmation holds for these alone.
    #[serde(skip)]
    stakes: Vec<String>,
    /// The effects in numbers, where placement is concerned.
    pub forecast: Option<Forecast>,
    /// The effects in numbers, where an image's data is copied.
    #[serde(flatten)]
    pub cost: Option<Cost>,
}

/// What is copied, in bytes of images: copies are not counted.
#[derive(Clone, Copy, Debug, Serialize, JsonSchema)]
pub struct Cost {
    /// The bytes to copy; null if they could not be counted.
    pub copy_bytes: Option<u64>,
    /// What the pool takes below `backfillfull`; null if none of its slices is up.
    pub fits_bytes: Option<u64>,
}

/// A sentence of a plan.
#[derive(Clone, Debug)]
pub enum Effect {
    /// It only informs.
    Plain(String),
    /// It must reach a person also where the plan is not shown. See [`warning`].
    Warning(String),
}

/// The warning that says this.
pub fn warning(of: impl Display) -> Effect {
    Effect::Warning(format!("WARNING: {of}"))
}

impl<T: Into<String>> From<T> for Effect {
    fn from(text: T) -> Self {
        Self::Plain(text.into())
    }
}

impl Display for Effect {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let (Self::Plain(text) | Self::Warning(text)) = self;
        f.write_str(text)
    }
}

impl Plan {
    /// A plan with one effect, and without a forecast.
    pub fn new(what: String, effect: String) -> Self {
        Self::with(what, [effect])
    }

    /// A plan with several effects.
    pub fn with(what: String, effects: impl IntoIterator<Item = impl Into<Effect>>) -> Self {
        let mut plan = Self {
            what,
            effects: Vec::new(),
            warnings: Vec::new(),
            stakes: Vec::new(),
            forecast: None,
            cost: None,
        };
        plan.extend(effects);
        plan
    }

    /// Adds effects, of which any may be a warning.
    pub fn extend(&mut self, effects: impl IntoIterator<Item = impl Into<Effect>>) {
        for effect in effects {
            match effect.into() {
                Effect::Plain(text) => self.effects.push(text),
                Effect::Warning(text) => {
                    self.warnings.push(text.clone());
                    self.effects.push(text);
                }
            }
        }
    }

    /// Adds a warning.
    pub fn warn(&mut self, of: impl Display) {
        self.extend([warning(of)]);
    }

    /// Records something that the operation destroys or opens. If it differs when the plan is confirmed, nothing is done.
    pub fn stake(&mut self, what: impl Debug) {
        self.stakes.push(format!("{what:?}"));
    }

    /// The same plan with the cost of a copy.
    pub fn with_cost(self, cost: Cost) -> Self {
        Self { cost: Some(cost), ..self }
    }

    /// All that a confirmation stands for: the stakes, and the words of the warnings. Their numbers change by themselves, and so do
    /// the warnings of a forecast while data moves.
    pub(crate) fn all_stakes(&self) -> Vec<String> {
        let warnings = self.warnings.iter().filter(|_| self.forecast.is_none());
        let words = warnings.map(|warning| warning.replace(|character: char| !character.is_alphabetic(), ""));
        self.stakes.iter().cloned().chain(words).collect()
    }

    /// The plan of a transaction, and the cluster as it leaves it.
    pub fn of(
        what: String,
        before: &ClusterState,
        request: &MetaRequest,
    ) -> Result<(Self, ClusterState), Error> {
        let after = ClusterState::from_keys(before.keys.after(request), before.roster.clone())?;
        let forecast = after.forecast();

        let mut plan = Self::new(what, describe_forecast(&forecast));
        match forecast.below_minimum {
            0 => plan.extend(["no PG falls below its minimum of copies"]),
            count => plan.warn(format!(
                "{} fewer complete copies than the minimum of the pool. Until new ones are made, stored data \
                 is less protected than the pool demands, and a write waits for its object to be copied",
                counted(count, "PG has", "PGs have")
            )),
        }

        for (pool, why) in &forecast.unplaced {
            plan.warn(format!("pool {pool} cannot get all its copies: {why}"));
        }
        if let Some((node, percent)) = forecast.too_full {
            let effect = match forecast.lacking_room {
                0 if forecast.below_minimum > 0 => {
                    "copying stops at backfillfull, and writes to the PGs below the minimum then fail for lack of space".to_owned()
                }
                0 => "copying stops at backfillfull".to_owned(),
                pgs => format!("{} degraded until there is room", counted(pgs, "PG stays", "PGs stay")),
            };
            plan.warn(format!("with all copies, a slice of node {node} would be {percent}% full: {effect}"));
        }

        let waiting = forecast.waiting;
        if waiting > 0 {
            plan.warn(format!(
                "{} cannot be made now: the source or the destination is down",
                counted(waiting, "copy of a PG", "copies of PGs")
            ));
        }

        let settings = after.view.settings();
        if forecast.copies > 0 && (settings.norecover || settings.norebalance) {
            plan.warn("norecover or norebalance is set: copying may wait until it is unset");
        }
        Ok((Self { forecast: Some(forecast), ..plan }, after))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_warning_is_known_by_its_kind_and_keeps_its_place() {
        let mut plan = Plan::new("what".into(), "WARNING: is the name of an image".into());
        plan.warn("data is lost");
        plan.extend(["last"]);
        assert_eq!(plan.warnings, ["WARNING: data is lost"]);

        let effects = ["WARNING: is the name of an image", "WARNING: data is lost", "last"];
        let shown = serde_json::json!({ "what": "what", "effects": effects, "forecast": null });
        assert_eq!(serde_json::to_value(plan).unwrap(), shown);
    }
}
