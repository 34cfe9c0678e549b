//! `drystone attach top`: what is done with the images of this host, again and again.

use crate::cmd::Global;
use crate::cmd::top::{Rounds, ms, with_rates};
use crate::output::Table;
use admin::Error;
use clap::Args;
use host::service::SOCKET;
use host::usage::{Line, Meter};
use std::path::PathBuf;

/// How often, and of which service.
#[derive(Args, Debug)]
#[command(after_help = "Examples:
  drystone attach top
  drystone --json attach top --rounds 1 | jq .

P99 is the time within which 99 of 100 operations have ended. OLDEST is how long the oldest operation has been in flight.")]
pub struct TopArgs {
    /// How often.
    #[command(flatten)]
    pub rounds: Rounds,
    /// The service's unix socket
    #[arg(long, value_name = "PATH", default_value = SOCKET)]
    pub socket: PathBuf,
}

/// Runs the command.
pub fn run(global: &Global, args: &TopArgs) -> Result<(), Error> {
    let mut meter = Meter::start(&args.socket)?;
    args.rounds.show(global, || meter.sample(), |lines| table(lines))
}

fn table(lines: &[Line]) -> String {
    if lines.is_empty() {
        return "no image is in use".to_owned();
    }
    let table = Table::of(lines).with("IMAGE", |line| &line.image).with(">CONN", |line| line.connections);
    with_rates(table, |line| &line.rates)
        .with(">FAILED", |line| line.failures)
        .with(">IN FLIGHT", |line| line.under_way)
        .with(">OLDEST", |line| ms(line.oldest_ms))
        .text()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn images_in_use_have_a_row_each() {
        let mut rates = admin::rates::Rates::default();
        rates.reads.p99_ms = Some(1.024);
        let line =
            Line { image: "vm1".into(), connections: 1, rates, failures: 0, under_way: 0, oldest_ms: 0.0 };
        let text = table(&[line]);
        assert!(text.contains("vm1") && text.contains("1.02ms"), "{text}");
        assert_eq!(table(&[]), "no image is in use");
    }
}
