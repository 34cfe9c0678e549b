//! A command that moves or removes something says beforehand what it will do, and asks.

use crate::cmd::Global;
use crate::error::CliError;
use crate::survey::{Survey, moves};
use crate::{output, procfs};
use control::admin::forecast::Forecast;
use serde::Serialize;
use std::io::{IsTerminal, Write};
use wire::control::MetaRequest;

/// Flags of such a command.
#[derive(clap::Args, Clone, Copy, Debug, Default)]
pub struct Consent {
    /// Do not ask. Without a terminal nothing is asked either
    #[arg(short, long)]
    pub yes: bool,
    /// Say what would happen, and change nothing
    #[arg(long)]
    pub dry_run: bool,
}

/// What a command is about to do.
#[derive(Debug, Serialize)]
pub struct Plan {
    /// In a few words.
    pub what: String,
    /// What follows from it, a sentence each.
    pub effects: Vec<String>,
    /// The same in numbers, where placement is concerned.
    pub forecast: Option<Forecast>,
}

impl Plan {
    /// One that moves no copies.
    pub fn new(what: String, effect: String) -> Self {
        Self { what, effects: vec![effect], forecast: None }
    }

    /// That of a transaction, and the cluster as it leaves it.
    pub fn of(what: String, now: &Survey, request: &MetaRequest) -> Result<(Self, Survey), CliError> {
        let after = Survey::of(now.keys.after(request), now.roster.clone())?;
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
        Ok((Self { what, effects, forecast: Some(forecast) }, after))
    }
}

impl Consent {
    /// Shows the plan; whether it is to be carried out. Standard output is left to the command's result.
    pub fn given(self, global: &Global, plan: &Plan) -> Result<bool, CliError> {
        let effects: String = plan.effects.iter().map(|effect| format!("\n  - {effect}")).collect();
        let text = format!("plan: {}{effects}", plan.what);
        if self.dry_run {
            if global.json {
                output::json(plan)
            } else {
                output::line(&format!("{text}\ndry run: nothing was changed"))
            }?;
            return Ok(false);
        }
        if global.json {
            return Ok(true);
        }
        output::aside(&text);
        let (input, mut errors) = (std::io::stdin(), std::io::stderr());
        let is_person = input.is_terminal()
            && std::io::stdout().is_terminal()
            && errors.is_terminal()
            && procfs::is_in_foreground();
        if self.yes || !is_person {
            return Ok(true);
        }
        let mut answer = String::new();
        write!(errors, "Go on? [y/N] ")
            .and_then(|()| input.read_line(&mut answer))
            .map_err(|source| CliError::Io { what: "ask at the terminal".into(), source })?;
        match answer.trim().to_lowercase().as_str() {
            "y" | "yes" => Ok(true),
            _ => Err(CliError::Refused {
                what: plan.what.clone(),
                why: "not confirmed; nothing was changed".into(),
            }),
        }
    }
}
