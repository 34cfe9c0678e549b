//! The flags of every command, and the terminal as the context of its work.

use crate::consent::{Consent, WithConsent};
use admin_cluster::Error;
use admin_cluster::cluster::{Cluster, Contact};
use admin_cluster::context::{Bar, Context, ProgressEvent};
use admin_cluster::operation::{Operation, Outcome};
use admin_cluster::plan::Plan;
use clap::Args;
use cli_output as output;
use cli_output::stop_on_signals;
use indicatif::{ProgressBar, ProgressStyle};
use serde::Serialize;
use std::fs::File;
use std::os::fd::AsFd;
use support_os::Stop;

/// Flags of every command.
#[derive(Args, Debug, Clone)]
pub struct Global {
    /// Control address of any node, or several separated by commas [default: those in /etc/drystone/node.toml]
    #[arg(long, env = "DRYSTONE_CLUSTER", value_name = "HOST:PORT[,…]", global = true)]
    pub cluster: Option<String>,
    /// How nodes are reached: auto, rdma or tcp. For `drystone node`: how it is reached [node.transport]
    #[arg(long, env = "DRYSTONE_TRANSPORT", value_name = "NAME", global = true)]
    pub transport: Option<net_rdma::Choice>,
    /// File with the key, or `none` [default: $DRYSTONE_KEY_FILE, $DRYSTONE_KEY, this node's secret, /etc/drystone/client.key]
    #[arg(long, value_name = "FILE", global = true)]
    pub key_file: Option<std::path::PathBuf>,
    /// Print data as JSON
    #[arg(long, global = true)]
    pub json: bool,
    /// Log more: -v what happens, -vv how, -vvv everything
    #[arg(short, long, action = clap::ArgAction::Count, global = true)]
    pub verbose: u8,
    /// The consent flags of the command that runs.
    #[arg(skip)]
    consent: Consent,
}

impl Global {
    /// How the cluster is reached.
    pub fn contact(&self) -> Contact {
        Contact {
            cluster: self.cluster.clone(),
            transport: self.transport,
            metrics_token: node::secrets::local_token(),
            ..Contact::default()
        }
    }

    /// Connects to the cluster.
    pub fn connect(&self) -> Result<Cluster, Error> {
        self.contact().connect()
    }

    /// The context of a command with these flags.
    pub fn asking(&self, consent: Consent) -> Self {
        Self { consent, ..self.clone() }
    }

    /// Runs an operation, and prints what it has done.
    pub fn perform(&self, cluster: &mut Cluster, request: impl Operation) -> Result<(), Error> {
        match request.run(cluster, self)? {
            None => Ok(()),
            Some(outcome) if self.json => output::json(&outcome.reply),
            Some(Outcome { text, notes, .. }) => print_for_person(&text, &notes),
        }
    }

    /// Performs an operation under the consent flags that came with it.
    pub fn change<O: Operation + Args>(
        &self,
        cluster: &mut Cluster,
        change: WithConsent<O>,
    ) -> Result<(), Error> {
        self.asking(change.consent).perform(cluster, change.request)
    }

    /// Prints the plan of a dry run that is about this host, and so is not an operation.
    pub fn show_plan(&self, plan: &Plan) -> Result<(), Error> {
        Consent { yes: false, dry_run: true }.given(self.json, plan)?;
        Ok(())
    }

    /// A bar on standard error; indicatif hides it where that is not a terminal.
    fn progress(&self, verb: &'static str, total: Option<u64>, template: &str) -> Bar {
        if self.json {
            return Bar::new(|step| {
                if let ProgressEvent::Note(text) = step {
                    output::aside(text)
                }
            });
        }

        let style = ProgressStyle::with_template(template).unwrap_or_else(|_| ProgressStyle::default_bar());
        let bar = total
            .map_or_else(ProgressBar::new_spinner, ProgressBar::new)
            .with_style(style)
            .with_message(verb);
        Bar::new(move |step| match step {
            ProgressEvent::Length(bytes) => bar.set_length(bytes),
            ProgressEvent::Position(bytes) => bar.set_position(bytes),
            ProgressEvent::Restart => bar.reset(),
            ProgressEvent::Note(text) => bar.suspend(|| output::aside(text)),
            ProgressEvent::End => bar.finish_and_clear(),
        })
    }

    /// Says on standard error what only a person needs: programs have it in the JSON.
    pub fn remark(&self, lines: impl IntoIterator<Item = impl AsRef<str>>) {
        if self.json {
            return;
        }

        for line in lines {
            output::aside(line.as_ref());
        }
    }

    /// Confirms what was done: a sentence, or `{"done": sentence}`.
    pub fn done(&self, sentence: &str) -> Result<(), Error> {
        self.either(&serde_json::json!({ "done": sentence }), sentence)
    }

    /// Prints a value for programs, or a text for people.
    pub fn either<T: Serialize>(&self, value: &T, text: &str) -> Result<(), Error> {
        if self.json { output::json(value) } else { output::line(text) }
    }
}

fn print_for_person(text: &str, notes: &[String]) -> Result<(), Error> {
    if !text.is_empty() {
        output::line(text)?;
    }

    for note in notes {
        output::aside(note);
    }
    Ok(())
}

impl Context for Global {
    fn asks_person(&self) -> bool {
        !self.json && !self.consent.yes && !self.consent.dry_run && crate::consent::is_person()
    }

    fn agrees(&self, plan: &Plan) -> Result<bool, Error> {
        self.consent.given(self.json, plan)
    }

    fn is_dry_run(&self) -> bool {
        self.consent.dry_run
    }

    fn has_reader(&self) -> bool {
        !self.json
    }

    fn input(&self) -> std::io::Result<File> {
        std::io::stdin().as_fd().try_clone_to_owned().map(File::from)
    }

    fn output(&self) -> std::io::Result<File> {
        std::io::stdout().as_fd().try_clone_to_owned().map(File::from)
    }

    fn stop(&self) -> Result<Stop, Error> {
        stop_on_signals().map_err(|source| Error::io("catch signals", source))
    }

    fn bar(&self, verb: &'static str, total_bytes: Option<u64>) -> Bar {
        let template = match total_bytes {
            Some(_) => "{msg} {bar:32} {bytes}/{total_bytes} {binary_bytes_per_sec} {eta} left",
            None => "{msg} {bytes} {binary_bytes_per_sec}",
        };
        self.progress(verb, total_bytes, template)
    }

    fn pg_bar(&self, verb: &'static str, pgs: u64) -> Bar {
        self.progress(verb, Some(pgs), "  {msg} [{wide_bar}] {pos}/{len} placement groups  {elapsed}")
    }

    fn note(&self, text: &str) {
        output::aside(text);
    }

    fn note_warnings(&self, plan: &Plan) {
        if self.json && !self.consent.dry_run {
            for warning in &plan.warnings {
                output::aside(warning);
            }
        }
    }

    fn announce(&self, line: &str) -> Result<(), Error> {
        output::line(line)
    }
}
