//! Writes the tree that a volume's walk shows.
//!
//! Outside of the rescue's own directory every file is whole and has its own name, even if the command is killed: a file is made
//! under a temporary name, and what is damaged or cannot have its name is set aside.

use super::data::Data;
use super::manifest::{Line, State, escape};
use super::target::{Location, Target, is_beyond_limits};
use serde::Serialize;
use std::fs::File;
use std::io::{self, BufWriter, Write};
use std::path::PathBuf;
use volume::extract::{Claim, Content, ExtractError, Metadata, Sink};

/// The manifest gets this name when all is written.
pub const MANIFEST: &str = "manifest.jsonl";
const PARTIAL_MANIFEST: &str = "manifest.partial";
/// The file or directory that is being made.
const PARTIAL: &str = "partial";
/// Has a link to each file with several names while the rescue runs, so that they take no memory.
const LINKS: &str = "links";
/// The damaged files that the outcome names. The manifest has all.
const NAMED_MAX: usize = 20;

/// What became of a file system or store.
#[derive(Debug, Default, Serialize)]
pub struct TreeOutcome {
    /// Files and versions that are whole, wherever they are.
    pub whole: u64,
    /// Files and directories that could not have their names.
    pub renamed: u64,
    /// Earlier versions among the whole ones.
    pub noncurrent: u64,
    /// Files that lack data, or could not be written.
    pub damaged: u64,
    /// The first of them.
    pub damaged_names: Vec<String>,
    /// Devices and sockets.
    pub skipped: u64,
    /// The names were damaged, so files may be missing.
    pub repaired: bool,
    pub manifest: PathBuf,
    pub notes: Vec<String>,
}

impl TreeOutcome {
    pub fn is_complete(&self) -> bool {
        self.damaged == 0 && !self.repaired
    }
}

struct OpenDirectory {
    name: Vec<u8>,
    location: Location,
    state: State,
}

pub struct TreeWriter<'a> {
    target: Target,
    data: Data<'a>,
    manifest: BufWriter<File>,
    /// The directories from the root down to the current one, without the root.
    open: Vec<OpenDirectory>,
    outcome: TreeOutcome,
}

impl<'a> TreeWriter<'a> {
    pub fn new(target: Target, data: Data<'a>, outcome: TreeOutcome) -> io::Result<Self> {
        target.create_directory(&Location::own(LINKS))?;
        let manifest = BufWriter::new(target.create_file(&Location::own(PARTIAL_MANIFEST))?);
        Ok(Self { target, data, manifest, open: Vec::new(), outcome })
    }

    pub fn finish(mut self) -> io::Result<TreeOutcome> {
        self.target.remove_directory(&Location::own(LINKS))?;
        self.manifest.flush()?;
        self.target.sync()?;

        self.target.rename(&Location::own(PARTIAL_MANIFEST), &Location::own(MANIFEST))?;
        self.target.sync()?;
        Ok(self.outcome)
    }

    /// Moves what was just made to where its state belongs. The state changes if the name cannot be had.
    fn place(&mut self, name: &[u8], state: &mut State) -> io::Result<Location> {
        let partial = Location::own(PARTIAL);
        if *state == State::Whole {
            let root = Location::root();
            let directory = self.open.last().map_or(&root, |open| &open.location);
            if let Some(location) = self.target.place(&partial, directory, name)? {
                return Ok(location);
            }
            *state = State::Renamed;
        }

        let folder = match state {
            State::Damaged => "damaged",
            State::Noncurrent => "noncurrent",
            _ => "renamed",
        };
        self.target.set_aside(&partial, folder, name)
    }

    /// Makes a file under the temporary name, unless its state becomes `Skipped`.
    fn create(
        &self,
        metadata: &Metadata,
        content: &Content<'_>,
        line: &mut Line,
    ) -> Result<(), ExtractError> {
        let partial = Location::own(PARTIAL);
        let first_link =
            |group: u64, is_damaged: bool| Location::own(&format!("{LINKS}/{group}-{is_damaged}"));
        if let Some(group) = metadata.link_group {
            if self.target.link(&first_link(group, false), &partial).is_ok() {
                return Ok(());
            }
            if self.target.link(&first_link(group, true), &partial).is_ok() {
                line.state = State::Damaged;
                return Ok(());
            }
        }

        match content {
            Content::Regular { size, pieces } => {
                line.lost = self.data.copy(&self.target.create_file(&partial)?, *size, pieces)?
            }
            Content::Encrypted { size, sealed_key, parts } => match self.data.keys.open(sealed_key) {
                Ok(key) => {
                    line.lost = self.data.decrypt(&self.target.create_file(&partial)?, *size, &key, parts)?
                }
                Err(why) => {
                    line.state = State::Failed;
                    line.add("error", why);
                    return Ok(());
                }
            },
            Content::Symlink(target) => self.target.create_symlink(&partial, target)?,
            Content::Fifo => self.target.create_fifo(&partial)?,
            Content::Special(kind) => {
                line.state = State::Skipped;
                line.add("type", kind);
                return Ok(());
            }
        }
        self.target.apply(&partial, metadata, line)?;

        let is_damaged = !line.lost.is_empty();
        if is_damaged {
            line.state = State::Damaged;
        }

        // Where the target takes no more links, each further name gets a copy.
        if let Some(group) = metadata.link_group
            && self.target.link(&partial, &first_link(group, is_damaged)).is_err()
        {
            line.add("inode", group.to_string());
        }
        Ok(())
    }

    /// Counts a name of the current directory, and gives it a line if there is something to say.
    fn record(&mut self, name: &[u8], metadata: &Metadata, mut line: Line) -> io::Result<()> {
        for (property, value) in &metadata.properties {
            line.add(property, value);
        }
        if line.state == State::Whole && line.properties.is_empty() {
            return Ok(());
        }

        let names: Vec<&[u8]> = self.open.iter().map(|open| &open.name[..]).chain([name]).collect();
        line.name = escape(&names.join(&b'/'));
        match line.state {
            State::Whole => {}
            State::Renamed => self.outcome.renamed += 1,
            State::Noncurrent => self.outcome.noncurrent += 1,
            State::Skipped => self.outcome.skipped += 1,
            State::Damaged | State::Failed => {
                self.outcome.damaged += 1;
                if self.outcome.damaged_names.len() < NAMED_MAX {
                    self.outcome.damaged_names.push(line.name.clone());
                }
            }
        }

        serde_json::to_writer(&mut self.manifest, &line)?;
        self.manifest.write_all(b"\n")
    }
}

impl Sink for TreeWriter<'_> {
    fn enter(&mut self, name: &[u8]) -> Result<(), ExtractError> {
        self.target.create_directory(&Location::own(PARTIAL))?;
        let mut state = State::Whole;
        let location = self.place(name, &mut state)?;
        self.open.push(OpenDirectory { name: name.to_vec(), location, state });
        Ok(())
    }

    fn leave(&mut self, metadata: &Metadata) -> Result<(), ExtractError> {
        let Some(OpenDirectory { name, location, state }) = self.open.pop() else {
            // The target stays closed: the volume's user numbers may be other people's on this host.
            let mut line = Line { path: Some(Location::root().text()), ..Line::default() };
            line.add_unapplied(metadata);
            return Ok(self.record(b".", metadata, line)?);
        };

        let mut line = Line { state, path: Some(location.text()), ..Line::default() };
        self.target.apply(&location, metadata, &mut line)?;
        Ok(self.record(&name, metadata, line)?)
    }

    fn file(
        &mut self,
        name: &[u8],
        claim: Claim,
        metadata: &Metadata,
        content: &Content<'_>,
    ) -> Result<(), ExtractError> {
        let state = match claim {
            Claim::Current => State::Whole,
            Claim::Shadowed => State::Renamed,
            Claim::Noncurrent => State::Noncurrent,
        };
        let mut line = Line { state, ..Line::default() };
        match self.create(metadata, content, &mut line) {
            Err(ExtractError::Sink(error)) if is_beyond_limits(&error) => {
                self.target.remove(&Location::own(PARTIAL))?;
                line.state = State::Failed;
                line.add("error", error.to_string());
            }
            result => result?,
        }

        if matches!(line.state, State::Skipped | State::Failed) {
            line.add_unapplied(metadata);
        } else {
            line.path = Some(self.place(name, &mut line.state)?.text());
            self.outcome.whole += u64::from(line.state != State::Damaged);
        }
        Ok(self.record(name, metadata, line)?)
    }

    fn note(&mut self, note: String) {
        self.outcome.notes.push(note);
    }
}
