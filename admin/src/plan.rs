//! What an operation is about to do, said before it does.

use crate::Error;
use crate::state::{ClusterState, moves};
use meta::admin::forecast::Forecast;
use schemars::JsonSchema;
use serde::Serialize;
use wire::control::MetaRequest;

/// See the module.
#[derive(Clone, Debug, Serialize, JsonSchema)]
#[non_exhaustive]
pub struct Plan {
    /// In a few words.
    pub what: String,
    /// What follows from it, a sentence each.
    pub effects: Vec<String>,
    /// The same in numbers, where placement is concerned.
    pub forecast: Option<Forecast>,
    /// The same, where an image's data is copied.
    #[serde(flatten)]
    pub cost: Option<Cost>,
}

/// What is copied, in bytes of images: copies are not counted.
#[derive(Clone, Copy, Debug, Serialize, JsonSchema)]
#[non_exhaustive]
pub struct Cost {
    /// `None` if they could not be counted.
    pub copy_bytes: Option<u64>,
    /// What the pool takes below `backfillfull`; `None` if none of its slices is up.
    pub fits_bytes: Option<u64>,
}

impl Plan {
    /// One that moves no copies.
    pub fn new(what: String, effect: String) -> Self {
        Self::with(what, vec![effect])
    }

    /// The same with several effects.
    pub fn with(what: String, effects: Vec<String>) -> Self {
        Self { what, effects, forecast: None, cost: None }
    }

    /// The effects that are marked as warnings.
    pub fn warnings(&self) -> impl Iterator<Item = &str> {
        self.effects.iter().map(String::as_str).filter(|effect| effect.starts_with("WARNING: "))
    }

    /// That of a transaction, and the cluster as it leaves it.
    pub fn of(
        what: String,
        now: &ClusterState,
        request: &MetaRequest,
    ) -> Result<(Self, ClusterState), Error> {
        let after = ClusterState::of(now.keys.after(request), now.roster.clone())?;
        let forecast = after.forecast();
        let minimum = match forecast.below_minimum {
            0 => "no PG falls below its minimum of copies".to_owned(),
            count => format!(
                "WARNING: {count} PG(s) have fewer complete copies than their minimum until new ones are made"
            ),
        };
        let mut effects = vec![moves(&forecast), minimum];
        effects.extend(
            forecast
                .unplaced
                .iter()
                .map(|(pool, why)| format!("WARNING: pool {pool} cannot get all its copies: {why}")),
        );
        effects.extend(forecast.too_full.map(|(node, percent)| {
            format!("WARNING: a slice of node {node} would be {percent}% full: copying stops at backfillfull")
        }));
        if forecast.waiting > 0 {
            effects.push(format!(
                "WARNING: {} copies of PGs cannot be made now: their place or their source is down",
                forecast.waiting
            ));
        }
        let settings = after.view.settings();
        if forecast.copies > 0 && (settings.norecover || settings.norebalance) {
            effects.push(
                "WARNING: norecover or norebalance is set: copying may wait until it is unset".to_owned(),
            );
        }
        Ok((Self { what, effects, forecast: Some(forecast), cost: None }, after))
    }
}
