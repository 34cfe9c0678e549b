//! Measures the repair of a large volume that has lost one page: how many names are back, the time, and the peak of memory.
//!
//! The images are temporary files, so that they do not count as memory. They keep no file data.

use super::Fixture;
use super::btree::Node;
use super::driver::{Driver, LATER, START, checkpoint};
use super::layout::block_of;
use crate::Checked;
use crate::image::{BLOCK, numbers};
use placement::files::DATA_AT;
use std::cell::{Cell, RefCell};
use std::collections::{BTreeSet, VecDeque};
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::rc::Rc;
use volume::repair::Options;
use volume::{Completion, Database, Device, Fault, Io, VolumeKind};

/// At most one of this many names may be missing.
const NAMES_PER_LOSS_MIN: u64 = 1000;
const PEAK_MIB_MAX: u64 = 1024;
/// All but the repair runs with small caches, because the peak is that of the whole process.
const CACHE_BYTES: u64 = 8 << 20;

/// Linux counts a process's time in this unit, `USER_HZ`.
const TICKS_PER_S: f64 = 100.0;

struct FileImage {
    file: File,
    written: RefCell<BTreeSet<u64>>,
    lost: Cell<Option<u64>>,
}

impl FileImage {
    fn new() -> Checked<Rc<Self>> {
        Ok(Rc::new(Self { file: tempfile::tempfile()?, written: RefCell::default(), lost: Cell::new(None) }))
    }

    fn device(self: &Rc<Self>) -> Box<dyn Device> {
        Box::new(Port { image: self.clone(), completions: VecDeque::new() })
    }

    /// The database reads and writes only whole blocks.
    fn execute(&self, io: Io) -> Result<Vec<u8>, Fault> {
        let mut written = self.written.borrow_mut();
        match io {
            Io::Read { address, len } => {
                let blocks = numbers(address, len as u64);
                if self.lost.get().is_some_and(|lost| blocks.contains(&lost)) {
                    return Err(Fault::Damaged);
                }

                let mut bytes = vec![0; len];
                for (block, into) in blocks.zip(bytes.chunks_mut(BLOCK as usize)) {
                    if written.contains(&block) {
                        self.file.read_exact_at(into, block * BLOCK).map_err(|_| Fault::Failed)?;
                    }
                }
                return Ok(bytes);
            }
            Io::Write { address, .. } if address >= DATA_AT => {}
            Io::Write { address, bytes } => {
                self.file.write_all_at(&bytes, address).map_err(|_| Fault::Failed)?;
                written.extend(numbers(address, bytes.len() as u64));
            }
            Io::Discard { address, len } => written.retain(|block| !numbers(address, len).contains(block)),
        }
        Ok(Vec::new())
    }
}

struct Port {
    image: Rc<FileImage>,
    completions: VecDeque<Completion>,
}

impl Device for Port {
    fn submit(&mut self, io: Io, tag: u64) {
        self.completions.push_back(Completion { tag, result: self.image.execute(io) });
    }

    fn completed(&mut self, _: bool) -> Option<Completion> {
        self.completions.pop_front()
    }
}

fn cpu_seconds() -> Checked<f64> {
    /// The fields between the command's name and `utime`, which `stime` follows.
    const FIELDS_BEFORE: usize = 11;

    let stat = std::fs::read_to_string("/proc/self/stat")?;
    let (_, fields) = stat.rsplit_once(')').ok_or("the process has no name")?;
    let ticks: Result<f64, _> =
        fields.split_whitespace().skip(FIELDS_BEFORE).take(2).map(str::parse::<f64>).sum();
    Ok(ticks? / TICKS_PER_S)
}

fn peak_mib() -> Checked<u64> {
    let status = std::fs::read_to_string("/proc/self/status")?;
    let kib = status.split_whitespace().skip_while(|word| *word != "VmHWM:").nth(1);
    Ok(kib.ok_or("the peak of memory is not known")?.parse::<u64>()? / 1024)
}

/// The root and the middle leaf of each table, with their names.
fn choose_pages<F: Fixture>(image: &Rc<FileImage>) -> Checked<Vec<(String, u64)>> {
    let db = Database::open_snapshot(image.device(), &F::Volume::CONTENTS)?;
    let mut chosen = Vec::new();
    for table in F::NAME_TABLES {
        let root = db
            .query_u64("SELECT rootpage FROM sqlite_schema WHERE name = ?", [table])?
            .ok_or("no such table")?;
        chosen.push((format!("the root of {table}"), root));

        let mut page = root;
        loop {
            let bytes = image.execute(Io::Read { address: block_of(page) * BLOCK, len: BLOCK as usize })?;
            let children = Node::decode(page, &bytes).children;
            let Some(middle) = children.get(children.len() / 2) else { break };
            page = *middle;
        }
        if page != root {
            chosen.push((format!("a leaf of {table}"), page));
        }
    }
    Ok(chosen)
}

/// Inserts the rows directly, because a leader would take many times as long as the repair.
fn fill<F: Fixture>(image: &Rc<FileImage>, count: u64) -> Checked {
    /// The names that are added at once, which is the size of a directory.
    const BATCH: u64 = 1000;
    /// Up to this many names the filled volume is checked. The check of more would set the peak of memory.
    const CHECKED_NAMES_MAX: u64 = 100_000;
    const NUMBERS: &str = "WITH RECURSIVE numbers (n, address) AS
        (VALUES (?1, ?3) UNION ALL SELECT n + 1, address + 4096 FROM numbers LIMIT ?2)";

    F::prepare_fill(&mut Driver::open(image.device(), START)?)?;
    let mut db = Database::open_live(image.device(), &F::Volume::CONTENTS)?;
    db.limit_cache(CACHE_BYTES)?;

    for first in (0..count).step_by(BATCH as usize) {
        db.begin()?;
        for sql in F::FILL {
            db.execute(
                &format!("{NUMBERS} {sql}"),
                [first, BATCH.min(count - first), DATA_AT + first * BLOCK],
            )?;
        }
        db.set("next address", DATA_AT + count * BLOCK)?;
        db.commit()?;
        if db.wants_checkpoint() {
            db.checkpoint()?;
        }
    }
    drop(db);

    if count <= CHECKED_NAMES_MAX {
        let problems = F::check(image.device())?.problems;
        ensure!(problems.is_empty(), "the filled volume has {problems:?}");
    }
    checkpoint::<F>(image.device())
}

/// Loses each chosen page whose description contains `lost_page`.
pub fn run<F: Fixture>(count: u64, lost_page: &str) -> Checked {
    let source = FileImage::new()?;
    fill::<F>(&source, count)?;

    let mut pages = choose_pages::<F>(&source)?;
    pages.retain(|(name, _)| name.contains(lost_page));
    ensure!(!pages.is_empty(), "no page is selected");

    for (name, page) in pages {
        source.lost.set(Some(block_of(page)));
        let target = FileImage::new()?;

        let started = cpu_seconds()?;
        let report = F::RULES.repair(source.device(), target.device(), Options::new(LATER.wall))?;
        let seconds = cpu_seconds()? - started;
        let peak = peak_mib()?;

        let db = Database::open_snapshot(target.device(), &F::Volume::CONTENTS)?;
        let named = db.query_u64(F::COUNT_NAMED, [])?.unwrap_or(0);
        let percent = 100.0 * named as f64 / count as f64;
        println!(
            "without {name}: {named} of {count} names are back ({percent:.4} %), {} restricted; {seconds:.1} s of CPU, {peak} MiB",
            report.restricted
        );

        let missing = count - named;
        // A root has a spare copy.
        ensure!(report.damage.lost_pages > 0 || name.contains("root"), "the repair has not met the loss");
        ensure!(missing * NAMES_PER_LOSS_MIN <= count, "too many names are missing");
        ensure!(missing == report.dropped + report.nameless, "the report does not count the missing names");
        ensure!(peak <= PEAK_MIB_MAX, "the repair takes too much memory");
    }
    Ok(())
}
