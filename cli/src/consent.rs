//! A command that moves or removes something says beforehand what it will do, and asks.

use admin::Error;
use admin::plan::Plan;
use cli_output as output;
use std::io::{IsTerminal, Write};
use support_os::procfs;

/// The flags of every command that changes something.
#[derive(clap::Args, Clone, Copy, Debug, Default)]
pub struct Consent {
    /// Do not ask. Without a terminal nothing is asked either
    #[arg(short, long)]
    pub yes: bool,
    /// Say what would happen, and change nothing
    #[arg(long)]
    pub dry_run: bool,
}

/// A request with `--yes` and `--dry-run`.
#[derive(clap::Args, Debug)]
#[group(skip)]
pub struct WithConsent<R: clap::Args> {
    #[command(flatten)]
    pub request: R,
    #[command(flatten)]
    pub consent: Consent,
}

/// Whether a person is at the terminal.
pub fn is_person() -> bool {
    std::io::stdin().is_terminal()
        && std::io::stdout().is_terminal()
        && std::io::stderr().is_terminal()
        && procfs::is_in_foreground()
}

impl Consent {
    /// Shows the plan; whether it is to be carried out. Standard output is left to the command's result.
    pub fn given(self, json: bool, plan: &Plan) -> Result<bool, Error> {
        let effects: String = plan.effects.iter().map(|effect| format!("\n  - {effect}")).collect();
        let text = format!("plan: {}{effects}", plan.what);
        if self.dry_run {
            if json {
                output::json(plan)?;
            } else {
                output::line(&format!("{text}\ndry run: nothing was changed"))?;
            }
            return Ok(false);
        }

        if json {
            return Ok(true);
        }

        output::aside(&text);
        let input = std::io::stdin();
        let mut errors = std::io::stderr();
        if self.yes || !is_person() {
            return Ok(true);
        }

        let mut answer = String::new();
        write!(errors, "Go on? [y/N] ")
            .and_then(|()| input.read_line(&mut answer))
            .map_err(|source| Error::io("ask at the terminal", source))?;
        match answer.trim().to_lowercase().as_str() {
            "y" | "yes" => Ok(true),
            _ => Err(Error::refused(plan.what.clone(), "not confirmed; nothing was changed")),
        }
    }
}
