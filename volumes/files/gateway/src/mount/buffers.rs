//! The data that a write-back mount has answered and not sent, and the errors that it has yet to report.

use super::env::FileHandle;
use files_protocol::{Attr, AttrChanges, Error, Handle, IO_BYTES_MAX, LEADER_WRITE_BYTES_MAX, buffer_cost};
use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::rc::Rc;
use tokio::sync::Mutex;

/// The most buffered bytes of a mount, and of one file. Those of a file have to be written within a recall.
const MOUNT_BYTES_MAX: usize = 64 << 20;
const FILE_BYTES_MAX: usize = 8 << 20;
/// What each run counts beside its bytes, so that the bounds also limit the number of requests.
const RUN_OVERHEAD_BYTES: usize = 128 << 10;
/// The most files whose errors are kept apart.
const FAILED_FILES_MAX: usize = 1 << 16;

/// Writes through one open that continue each other. They become one request.
pub struct Run {
    /// `None` for appends.
    pub offset: Option<u64>,
    pub bytes: Vec<u8>,
    pub fh: Option<FileHandle>,
}

impl Run {
    fn len_max(offset: Option<u64>) -> usize {
        if offset.is_some() { IO_BYTES_MAX } else { LEADER_WRITE_BYTES_MAX }
    }

    fn end(&self) -> Option<u64> {
        self.offset.map(|offset| offset + self.bytes.len() as u64)
    }

    /// Whether the order of the two makes no difference, in a file of this size.
    fn is_independent_of(&self, other: &Self, size: u64) -> bool {
        let is_within_file = |run: &Self| run.end().is_some_and(|end| end <= size);
        is_within_file(self)
            && is_within_file(other)
            && (self.end() <= other.offset || other.end() <= self.offset)
    }
}

/// Changes of attributes that follow a file's runs.
#[derive(Clone, Copy)]
pub struct BufferedAttr {
    pub changes: AttrChanges,
    /// The attributes after the runs and the changes. Only the leader knows the exact `ctime` and space.
    pub expected: Attr,
    pub is_in_flight: bool,
}

#[derive(Default)]
pub struct FileBuffer {
    /// No run is added behind these.
    pub attr: Cell<Option<BufferedAttr>>,
    runs: RefCell<VecDeque<Run>>,
    /// What the runs count, including those in flight.
    bytes: Cell<usize>,
    /// The same in terms of granted space.
    space_bytes: Cell<u64>,
    /// The mount was evicted.
    pub is_fenced: Cell<bool>,
    /// Held while runs are sent.
    pub flushing: Mutex<()>,
}

impl FileBuffer {
    pub fn run_count(&self) -> usize {
        self.runs.borrow().len()
    }

    /// The size that a file has after the runs, unless some are in flight.
    pub fn size_after(&self, size: u64) -> Option<u64> {
        let _idle = self.flushing.try_lock().ok()?;
        let grow = |size: u64, run: &Run| size.max(run.end().unwrap_or(size + run.bytes.len() as u64));
        Some(self.runs.borrow().iter().fold(size, grow))
    }

    /// Takes up to `limit` of the oldest runs, as far as they can be in flight together.
    pub fn take_batch(&self, limit: usize, size: u64) -> Vec<Run> {
        let mut runs = self.runs.borrow_mut();
        let mut batch: Vec<Run> = Vec::new();
        while batch.len() < limit
            && runs.front().is_some_and(|next| batch.iter().all(|run| run.is_independent_of(next, size)))
        {
            batch.extend(runs.pop_front());
        }
        batch
    }

    pub fn take_all(&self) -> Vec<Run> {
        self.runs.take().into()
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Lost {
    Data,
    Metadata,
}

#[derive(Default)]
pub struct WriteBuffers {
    /// The files that have runs or attributes, also in flight.
    files: BTreeMap<Handle, Rc<FileBuffer>>,
    bytes: usize,
    /// The errors that no `fsync` has reported. As in Linux, they also reach a program that opens the file later.
    unreported: BTreeMap<Handle, Error>,
    /// Those of these files that have lost writes.
    lacking_data: BTreeSet<Handle>,
    /// An error for which there was no room. It stands for all files, until the unmount.
    overflow: Option<Error>,
}

impl WriteBuffers {
    pub fn get(&self, file: Handle) -> Option<Rc<FileBuffer>> {
        self.files.get(&file).cloned()
    }

    pub fn files(&self) -> Vec<Handle> {
        self.files.keys().copied().collect()
    }

    pub fn has_room(&self, file: Handle, offset: Option<u64>, len: usize, granted_bytes: u64) -> bool {
        if self.files.get(&file).is_some_and(|buffer| buffer.attr.get().is_some()) {
            return false;
        }

        let file_bytes = self.files.get(&file).map_or(0, |buffer| buffer.bytes.get());
        let space_bytes = self.files.get(&file).map_or(0, |buffer| buffer.space_bytes.get());
        len <= Run::len_max(offset)
            && space_bytes + buffer_cost(len) <= granted_bytes
            && file_bytes + len <= FILE_BYTES_MAX
            && self.bytes + len <= MOUNT_BYTES_MAX
    }

    /// Adds a write, and returns whether that has completed an earlier run.
    pub fn add(&mut self, file: Handle, fh: Option<FileHandle>, offset: Option<u64>, bytes: &[u8]) -> bool {
        let buffer = self.files.entry(file).or_default();
        let mut runs = buffer.runs.borrow_mut();
        let mut added = bytes.len();
        let mut has_completed = false;

        match runs.back_mut() {
            Some(last)
                if last.fh == fh
                    && last.end() == offset
                    && last.bytes.len() + added <= Run::len_max(offset) =>
            {
                let cost_before = buffer_cost(last.bytes.len());
                last.bytes.extend_from_slice(bytes);
                buffer.space_bytes.update(|space| space + buffer_cost(last.bytes.len()) - cost_before);
            }
            last => {
                has_completed = last.is_some();
                added += RUN_OVERHEAD_BYTES;
                buffer.space_bytes.update(|space| space + buffer_cost(bytes.len()));
                runs.push_back(Run { offset, bytes: bytes.to_vec(), fh });
            }
        }

        buffer.bytes.update(|bytes| bytes + added);
        self.bytes += added;
        has_completed
    }

    /// Frees runs that have been sent or given up, and the buffer if nothing is left.
    pub fn retire(&mut self, file: Handle, runs: &[Run]) {
        let Some(buffer) = self.files.get(&file) else { return };
        let freed: usize = runs.iter().map(|run| run.bytes.len() + RUN_OVERHEAD_BYTES).sum();
        self.bytes -= freed;

        let cost: u64 = runs.iter().map(|run| buffer_cost(run.bytes.len())).sum();
        buffer.space_bytes.update(|space| space - cost);
        buffer.bytes.update(|bytes| bytes - freed);
        if buffer.bytes.get() == 0 && buffer.attr.get().is_none() {
            self.files.remove(&file);
        }
    }

    /// Keeps the attributes that are buffered now from being sent. Runs fail with their opens. Returns whether there are buffers.
    pub fn fence(&self) -> bool {
        for buffer in self.files.values() {
            buffer.is_fenced.set(true);
        }
        !self.files.is_empty()
    }

    pub fn record_error(&mut self, file: Handle, error: Error, lost: Lost) {
        if self.unreported.len() >= FAILED_FILES_MAX {
            self.overflow = Some(error);
            return;
        }

        self.unreported.insert(file, error);
        if lost == Lost::Data {
            self.lacking_data.insert(file);
        }
    }

    pub fn has_error(&self, file: Handle) -> bool {
        self.unreported.contains_key(&file)
    }

    pub fn take_error(&mut self, file: Handle) -> Option<Error> {
        self.lacking_data.remove(&file);
        self.unreported.remove(&file).or(self.overflow)
    }

    /// Whether the leader lacks answered writes of any file.
    pub fn has_incomplete_files(&self) -> bool {
        !self.files.is_empty() || !self.lacking_data.is_empty()
    }

    pub fn lacks_data(&self, file: Handle) -> bool {
        self.lacking_data.contains(&file)
    }

    /// Returns the error of lost writes once. An `fsync` still gets it.
    pub fn take_data_loss(&mut self, file: Handle) -> Option<Error> {
        self.unreported.get(&self.lacking_data.take(&file)?).copied()
    }
}
