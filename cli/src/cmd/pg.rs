//! `drystone pg`: placement groups, and having their copies compared.

use super::Global;
use crate::consent::Consent;
use crate::output::{self, Table};
use admin::Error;
use admin::cluster::{Cluster, decode};
use admin::deadline::Deadline;
use admin::operations::repair::AcceptPg;
use admin::survey::Survey;
use clap::{Args, Subcommand};
use indicatif::{ProgressBar, ProgressStyle};
use meta::admin::some_of;
use placement::{PgRecord, PgStat, ScrubDepth, ScrubRecord, key};
use serde::Serialize;
use std::collections::BTreeMap;
use std::str::FromStr;
use std::time::Duration;
use wire::control::Change;
use wire::{PgId, PoolId};

/// Deep scrubs of one repair: the first finds, the second confirms; more only if something decays meanwhile.
const REPAIR_ROUNDS: usize = 3;

/// How long a placement group may be without a primary before that is worth an error: one that is handed over, or whose
/// node has just died, has another one by then.
const HAND_OVER_LIMIT: Duration = Duration::from_secs(5);

/// What to do with placement groups.
#[derive(Subcommand, Debug)]
pub enum PgCommand {
    /// List placement groups: where their copies or shards (as POSITION=SLICE) are, and when these were compared last
    Ls {
        /// Only those of this pool
        #[arg(long)]
        pool: Option<String>,
    },
    /// Compare all copies now, wait, and say what was found; what is bad is mended from a good copy
    #[command(after_help = "Examples:
  drystone pg scrub 1.7 --deep
  drystone pg scrub --pool ssd")]
    Scrub {
        /// Which
        #[command(flatten)]
        which: Which,
        /// Read every block of every copy, instead of comparing versions only
        #[arg(long)]
        deep: bool,
    },
    /// Compare all copies deeply until nothing bad is left; fail when something cannot be mended
    #[command(after_help = "Example:
  drystone pg repair 1.7")]
    Repair {
        /// Which
        #[command(flatten)]
        which: Which,
    },
    /// Give up what a placement group of an erasure-coded pool cannot decode
    ///
    /// Such objects go on with their data shards as they are. Blocks that none of these has fail to read until they are written
    /// again. Bring back every disk that may have shards first: `drystone explain pg PG` names them.
    #[command(after_help = "Example:
  drystone pg accept 2.7 --accept-data-loss")]
    Accept {
        /// As POOL.INDEX
        pg: PgArg,
        /// Although data is lost for good then
        #[arg(long)]
        accept_data_loss: bool,
        /// Whether to ask
        #[command(flatten)]
        consent: Consent,
    },
}

/// Placement groups.
#[derive(Args, Debug)]
pub struct Which {
    /// Placement groups, as POOL.INDEX (`drystone pg ls` shows them)
    #[arg(value_name = "PG", required_unless_present = "pool", conflicts_with = "pool")]
    pub pgs: Vec<PgArg>,
    /// All placement groups of this pool
    #[arg(long)]
    pub pool: Option<String>,
}

/// A placement group on the command line.
#[derive(Clone, Copy, Debug)]
pub struct PgArg(pub PgId);

impl FromStr for PgArg {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let parse = || {
            let (pool, index) = text.split_once('.')?;
            Some(PgId { pool: PoolId(pool.parse().ok()?), index: index.parse().ok()? })
        };
        parse().map(Self).ok_or_else(|| format!("'{text}' is no placement group: write POOL.INDEX, like 1.7"))
    }
}

/// A placement group, for people and programs.
#[derive(Serialize)]
struct PgLine {
    pg: PgId,
    #[serde(flatten)]
    record: PgRecord,
    stat: Option<PgStat>,
    scrub: ScrubRecord,
}

/// Runs the command.
pub fn run(global: &Global, command: PgCommand) -> Result<(), Error> {
    let mut cluster = global.connect()?;
    match command {
        PgCommand::Ls { pool } => list(global, &mut cluster, pool.as_deref()),
        PgCommand::Scrub { which, deep } => {
            let pgs = resolve(&mut cluster, &which)?;
            let depth = if deep { ScrubDepth::Deep } else { ScrubDepth::Light };
            let before = lacking(&mut cluster, &pgs)?;
            let found = scrub(global, &mut cluster, &pgs, depth)?;
            // A copy that has come or gone meanwhile was not compared in full.
            let missing = before.into_iter().chain(lacking(&mut cluster, &pgs)?).collect();
            report(global, &found, &missing, depth, is_coded(&mut cluster, &pgs)?)
        }
        PgCommand::Repair { which } => {
            let pgs = resolve(&mut cluster, &which)?;
            repair(global, &mut cluster, &pgs)
        }
        PgCommand::Accept { pg, accept_data_loss, consent } => {
            global.asking(consent).perform(&mut cluster, AcceptPg { pg: pg.0, accept_data_loss })
        }
    }
}

fn pool_id(cluster: &mut Cluster, name: &str) -> Result<PoolId, Error> {
    cluster.pool(name).map(|pool| pool.id)
}

fn records(cluster: &mut Cluster) -> Result<BTreeMap<PgId, PgRecord>, Error> {
    let items = cluster.range(key::PGS)?;
    items
        .iter()
        .filter_map(|item| Some((key::parse_pg(&item.key)?, item)))
        .map(|(pg, item)| Ok((pg, decode(item)?)))
        .collect()
}

fn scrubs(cluster: &mut Cluster) -> Result<BTreeMap<PgId, ScrubRecord>, Error> {
    let items = cluster.range(key::SCRUBS)?;
    items
        .iter()
        .filter_map(|item| Some((key::parse_scrub(&item.key)?, item)))
        .map(|(pg, item)| Ok((pg, decode(item)?)))
        .collect()
}

fn resolve(cluster: &mut Cluster, which: &Which) -> Result<Vec<PgId>, Error> {
    match &which.pool {
        Some(name) => {
            let pool = pool_id(cluster, name)?;
            Ok(records(cluster)?.into_keys().filter(|pg| pg.pool == pool).collect())
        }
        None => Ok(which.pgs.iter().map(|arg| arg.0).collect()),
    }
}

fn list(global: &Global, cluster: &mut Cluster, pool: Option<&str>) -> Result<(), Error> {
    let pool = pool.map(|name| pool_id(cluster, name)).transpose()?;
    let survey = admin::survey::Survey::read(cluster)?;
    let mut scrubs = scrubs(cluster)?;
    let lines: Vec<PgLine> = survey
        .records()
        .filter(|(pg, _)| pool.is_none_or(|pool| pg.pool == pool))
        .map(|(pg, record)| PgLine {
            pg,
            record: record.clone(),
            stat: survey.reports.latest(pg).cloned(),
            scrub: scrubs.remove(&pg).unwrap_or_default(),
        })
        .collect();
    if global.json {
        return output::json(&lines);
    }
    let headings = ["PG", "STATE", ">EPOCH", "ACTING", ">OBJECTS", ">MISSING", "SCRUBBED", "DEEPLY", ">BAD"];
    let mut table = Table::new(&headings);
    for line in &lines {
        let stat = line.stat.clone().unwrap_or_default();
        let name = |slice: &wire::SliceId| {
            let position = line.record.positions.get(slice).map(|position| format!("{}=", position.0));
            position.unwrap_or_default() + &survey.slice_name(*slice)
        };
        let acting: Vec<String> = line.record.acting.iter().map(name).collect();
        table.row([
            line.pg.to_string(),
            if stat.state.is_empty() { "unknown".into() } else { stat.state },
            line.record.epoch.to_string(),
            acting.join(","),
            stat.objects.to_string(),
            stat.missing.to_string(),
            ago(line.scrub.light_ms),
            ago(line.scrub.deep_ms),
            line.scrub.errors.to_string(),
        ]);
    }
    table.print()
}

/// How long ago something was, for people.
fn ago(at_ms: u64) -> String {
    if at_ms == 0 {
        return "never".into();
    }
    format!("{} ago", admin::units::rounded(admin::deadline::wall_ms().saturating_sub(at_ms) / 1000, "d"))
}

/// Asks for scrubs and waits until all have been made.
fn scrub(
    global: &Global,
    cluster: &mut Cluster,
    pgs: &[PgId],
    depth: ScrubDepth,
) -> Result<BTreeMap<PgId, ScrubRecord>, Error> {
    let deadline = Deadline::after(HAND_OVER_LIMIT);
    loop {
        let records = records(cluster)?;
        let lacks = |pg: &&PgId| records.get(pg).is_some_and(|record| record.primary.is_none());
        match pgs.iter().find(lacks) {
            None => break,
            Some(pg) if deadline.passed() => {
                return Err(Error::refused(
                    format!("compare the copies of placement group {pg}"),
                    "it has no primary now; see `drystone status`",
                ));
            }
            Some(_) => cluster.wait_for_change()?,
        }
    }
    for pg in pgs {
        cluster.want_scrub(*pg, depth)?;
    }
    let bar = progress(global, pgs.len());
    let mut known = BTreeMap::new();
    cluster.watch(key::SCRUBS, |_, changes| {
        for change in changes {
            if let Change::Put(item) = change
                && let Some(pg) = key::parse_scrub(&item.key)
            {
                known.insert(pg, decode::<ScrubRecord>(item)?);
            }
        }
        let waiting = |pg: &&PgId| known.get(pg).is_none_or(|record| record.wanted.is_some());
        let left = pgs.iter().filter(waiting).count();
        bar.set_position((pgs.len() - left) as u64);
        Ok(left > 0)
    })?;
    bar.finish_and_clear();
    known.retain(|pg, _| pgs.contains(pg));
    Ok(known)
}

/// A progress bar on standard error, and none where nobody would see it.
fn progress(global: &Global, pgs: usize) -> ProgressBar {
    let template = "  comparing copies [{wide_bar}] {pos}/{len} placement groups  {elapsed}";
    match ProgressStyle::with_template(template) {
        Ok(style) if !global.json => ProgressBar::new(pgs as u64).with_style(style),
        _ => ProgressBar::hidden(),
    }
}

/// Those of these placement groups that lack complete copies, and how many.
fn lacking(cluster: &mut Cluster, pgs: &[PgId]) -> Result<BTreeMap<PgId, usize>, Error> {
    let survey = Survey::read(cluster)?;
    let lacks = |pg: &PgId| Some((*pg, survey.lacks(*pg, &survey.view.pgs().get(pg)?.record)));
    Ok(pgs.iter().filter_map(lacks).filter(|(_, copies)| *copies > 0).collect())
}

/// Whether all of these placement groups are of erasure-coded pools.
fn is_coded(cluster: &mut Cluster, pgs: &[PgId]) -> Result<bool, Error> {
    let pools = cluster.pools()?;
    Ok(pgs.iter().all(|pg| pools.iter().any(|pool| pool.id == pg.pool && pool.code.is_some())))
}

/// A result in the words for shards, which are consistent where copies are equal.
fn worded(is_coded: bool, text: &str) -> String {
    let words = [
        ("what has none", "what has too few"),
        ("copies", "shards"),
        ("copy", "shard"),
        ("equal", "consistent"),
    ];
    words
        .iter()
        .filter(|_| is_coded)
        .fold(text.to_owned(), |text, (copies, shards)| text.replace(copies, shards))
}

/// What a scrub could not look at.
fn not_compared(missing: &BTreeMap<PgId, usize>) -> String {
    let (copies, pgs) = (missing.values().sum::<usize>(), some_of(&missing.keys().collect::<Vec<_>>()));
    format!(
        "{copies} copies are missing and were not compared, of placement group(s) {pgs}: see `drystone explain pg`"
    )
}

/// A scrub's result.
#[derive(Serialize)]
struct Scrubbed<'a> {
    #[serde(flatten)]
    record: &'a ScrubRecord,
    copies_missing: usize,
}

fn report(
    global: &Global,
    found: &BTreeMap<PgId, ScrubRecord>,
    missing: &BTreeMap<PgId, usize>,
    depth: ScrubDepth,
    is_coded: bool,
) -> Result<(), Error> {
    if global.json {
        let by_name: BTreeMap<String, Scrubbed> = found
            .iter()
            .map(|(pg, record)| {
                (pg.to_string(), Scrubbed { record, copies_missing: missing.get(pg).copied().unwrap_or(0) })
            })
            .collect();
        return output::json(&by_name);
    }
    let mut table = Table::new(&["PG", ">OBJECTS", ">BAD"]);
    for (pg, record) in found {
        table.row([pg.to_string(), record.objects.to_string(), record.errors.to_string()]);
    }
    table.print()?;
    let (objects, bad) =
        found.values().fold((0, 0), |(objects, bad), record| (objects + record.objects, bad + record.errors));
    let line = |text: &str| output::line(&worded(is_coded, text));
    line(&match bad {
        0 if missing.is_empty() => format!("{objects} objects compared: all copies are there and equal"),
        0 if depth == ScrubDepth::Deep => {
            format!("{objects} objects compared block by block: the copies that are up are equal")
        }
        0 => format!("{objects} objects compared by version: the copies that are up are equal"),
        bad => {
            format!(
                "{objects} objects compared, {bad} with a bad or different copy: they are repaired from good copies, and `drystone status` names what has none"
            )
        }
    })?;
    if missing.is_empty() { Ok(()) } else { line(&not_compared(missing)) }
}

fn repair(global: &Global, cluster: &mut Cluster, pgs: &[PgId]) -> Result<(), Error> {
    let (mut bad, is_coded) = (0, is_coded(cluster, pgs)?);
    for round in 0..REPAIR_ROUNDS {
        let found = scrub(global, cluster, pgs, ScrubDepth::Deep)?;
        let now: u64 = found.values().map(|record| record.errors).sum();
        if now == 0 {
            let missing = lacking(cluster, pgs)?;
            return global.done(&worded(
                is_coded,
                &match (round, bad) {
                    _ if !missing.is_empty() => {
                        format!("{bad} objects were repaired; {}", not_compared(&missing))
                    }
                    (0, _) => "nothing to repair: all copies are there and equal".to_string(),
                    (_, bad) => {
                        format!("{bad} objects had a bad or different copy; all copies are equal now")
                    }
                },
            ));
        }
        bad = bad.max(now);
    }
    Err(Error::refused(
        "repair every object",
        worded(
            is_coded,
            &format!("{bad} still have a bad copy; `drystone status` names the images that have lost blocks"),
        ),
    ))
}
