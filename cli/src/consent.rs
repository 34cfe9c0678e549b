//! A command that moves or removes something says beforehand what it will do, and asks.

use admin_cluster::Error;
use admin_cluster::plan::Plan;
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

/// Returns the answer in lower case, or `None` at the end of the input.
fn ask(prompt: &str) -> Result<Option<String>, Error> {
    let mut answer = String::new();
    let bytes = write!(std::io::stderr(), "{prompt} ")
        .and_then(|()| std::io::stdin().read_line(&mut answer))
        .map_err(|source| Error::io("ask at the terminal", source))?;
    Ok((bytes > 0).then(|| answer.trim().to_lowercase()))
}

/// Offers something that most people want, so that Enter accepts it.
pub fn offer(question: &str) -> Result<bool, Error> {
    Ok(matches!(ask(&format!("{question} [Y/n]"))?.as_deref(), Some("" | "y" | "yes")))
}

/// Asks whether to continue with `what`, if a person is at the terminal.
fn confirm(what: &str) -> Result<(), Error> {
    if !is_person() {
        return Ok(());
    }

    match ask("Continue? [y/N]")?.as_deref() {
        Some("y" | "yes") => Ok(()),
        _ => Err(Error::refused(what, "not confirmed; nothing was changed")),
    }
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
        if !self.yes {
            confirm(&plan.what)?;
        }
        Ok(true)
    }
}
