//! One fio job: a client with one open image, and the operations in flight.

use crate::ending::{Ending, GRACE, now};
use crate::target::{Target, TargetError};
use drystone::{
    AdminDone, AdminError, Client, CoreError, Hosting, ImageHandle, IoBuf, IoError, OnNoSpace, Op, OpenMode,
    Options, SubmitError, TransportChoice,
};
use std::fmt;
use std::ptr::NonNull;
use std::time::Duration;

/// The longest sleep while waiting. It bounds how late a job sees that fio has told it to end.
const TURN: Duration = Duration::from_millis(250);

/// The values of the engine's own options.
pub struct OwnOptions<'a> {
    /// `HOST[:PORT][,…]`, unless the environment says.
    pub cluster: Option<&'a str>,
    /// The image's name.
    pub image: &'a str,
    /// The file of its key, unless the environment says.
    pub key_file: Option<&'a str>,
    /// What a write does when there is no space.
    pub on_no_space: OnNoSpace,
    /// RDMA, TCP or whichever works.
    pub transport: Option<TransportChoice>,
}

/// What a job begins with.
pub struct Start<'a> {
    pub own: OwnOptions<'a>,
    /// The least that the job needs.
    pub mode: OpenMode,
    /// Whether its operations come from a log.
    pub replays: bool,
    pub ending: Ending,
}

/// Why something failed.
#[derive(Debug)]
pub enum JobError {
    /// Too much is in flight; not an error, fio asks again.
    Busy,
    /// There is no cluster to ask.
    Target(TargetError),
    /// The client could not be made, or broke.
    Client(CoreError),
    /// The image could not be opened.
    Open(String, AdminError),
    /// An operation was refused; nothing has happened. `option` is the one that has asked for it, if one is to blame.
    Submit { offset: u64, len: u64, error: SubmitError, option: Option<&'static str> },
    /// An operation failed.
    Io { error: IoError },
    /// fio passed a null buffer.
    NoBuffer,
    /// The job was told to end while it opened the image.
    Interrupted,
    /// The job was told to end, and so many operations got no answer.
    Unanswered(usize),
    /// The job has given its client up, for a reason that it has reported.
    Abandoned,
}

impl fmt::Display for JobError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Busy => write!(f, "too much is in flight"),
            Self::Target(error) => write!(f, "{error}"),
            Self::Client(error) => write!(f, "the client cannot run: {error}"),
            Self::Open(image, error) => write!(f, "cannot open image {image}: {error}"),
            Self::Submit { offset, len, error, option: Some(option) } => {
                write!(f, "--{option} is refused: it asks for {len} bytes at {offset}: {error}")
            }
            Self::Submit { offset, len, error, option: None } => {
                write!(f, "operation of {len} bytes at {offset} refused: {error}")
            }
            Self::Io { error } => write!(f, "operation failed: {error}"),
            Self::NoBuffer => write!(f, "fio passed no buffer"),
            Self::Interrupted => write!(f, "the job was ended before its image was open"),
            Self::Unanswered(count) => write!(
                f,
                "the job was told to end, and the cluster has not answered for {} s. Operations cancelled: {count}. A \
                 cancelled write may still take effect",
                GRACE.as_secs()
            ),
            Self::Abandoned => write!(f, "the job has ended"),
        }
    }
}

impl JobError {
    /// The errno that fio is told.
    pub fn errno(&self) -> i32 {
        match self {
            Self::Busy => libc::EAGAIN,
            Self::Submit { error: SubmitError::NotAllowed, .. } => libc::EROFS,
            Self::Target(_) | Self::Submit { .. } | Self::NoBuffer => libc::EINVAL,
            Self::Interrupted | Self::Unanswered(_) | Self::Abandoned => libc::ECANCELED,
            Self::Open(_, AdminError::NotFound) => libc::ENOENT,
            Self::Open(_, error) if error.denial().is_some() => libc::EACCES,
            Self::Client(_) | Self::Open(..) => libc::EIO,
            Self::Io { error } => match error {
                IoError::TimedOut => libc::ETIMEDOUT,
                IoError::NoSpace => libc::ENOSPC,
                IoError::Corrupt => libc::EILSEQ,
                IoError::Invalid => libc::EINVAL,
                IoError::NotFound | IoError::ImageRemoved => libc::ENOENT,
                IoError::Denied => libc::EACCES,
                _ => libc::EIO,
            },
        }
    }
}

/// An operation that ended.
pub struct Completed {
    /// As given when it was submitted.
    pub user: u64,
    /// What became of it.
    pub result: Result<(), JobError>,
}

/// The operations that fio has not got back, at most `iodepth`. The client knows each by its slot.
#[derive(Default)]
struct InFlight {
    users: Vec<Option<u64>>,
    free_slots: Vec<usize>,
}

impl InFlight {
    fn insert(&mut self, user: u64) -> usize {
        let Some(slot) = self.free_slots.pop() else {
            self.users.push(Some(user));
            return self.users.len() - 1;
        };
        self.users[slot] = Some(user);
        slot
    }

    fn remove(&mut self, slot: usize) -> Option<u64> {
        let user = self.users.get_mut(slot)?.take()?;
        self.free_slots.push(slot);
        Some(user)
    }

    fn remove_any(&mut self) -> Option<u64> {
        self.remove(self.users.iter().position(Option::is_some)?)
    }

    fn count(&self) -> usize {
        self.users.len() - self.free_slots.len()
    }
}

/// A running job.
pub struct Job {
    /// `None` once the job has given up. Only dropping the client ends its use of fio's buffers.
    client: Option<Client>,
    image: ImageHandle,
    replays: bool,
    ending: Ending,
    in_flight: InFlight,
    reaped: Vec<Completed>,
}

impl Job {
    /// Connects and opens the image, in the thread that will use it.
    pub fn start(Start { own, mode, replays, mut ending }: Start<'_>) -> Result<Self, JobError> {
        let Target { addresses, key } = Target::find(own.cluster, own.key_file).map_err(JobError::Target)?;
        let options = Options { on_no_space: own.on_no_space, ..Options::default() };
        let mut hosting = Hosting::default();
        if let Some(transport) = own.transport {
            hosting.transport = transport;
        }
        let mut client = Client::with_key(&addresses, options, hosting, key).map_err(JobError::Client)?;

        let ticket = client.open(own.image, mode);
        let image = loop {
            match client.next_admin() {
                Some(AdminDone::Opened { ticket: of, result }) if of == ticket => {
                    break result.map_err(|error| JobError::Open(own.image.to_owned(), error))?;
                }
                Some(_) => {}
                None if ending.is_told() => return Err(JobError::Interrupted),
                None => {
                    client.poll(Some(TURN)).map_err(JobError::Client)?;
                }
            }
        };
        Ok(Self {
            client: Some(client),
            image,
            replays,
            ending,
            in_flight: InFlight::default(),
            reaped: Vec::new(),
        })
    }

    /// The image's size.
    pub fn image_bytes(&self) -> u64 {
        self.client.as_ref().and_then(|client| client.info(self.image)).map_or(0, |info| info.size_bytes)
    }

    fn submit(&mut self, user: u64, offset: u64, len: u64, op: Op) -> Result<(), JobError> {
        let client = self.client.as_mut().ok_or(JobError::Abandoned)?;
        let slot = self.in_flight.insert(user);
        let Err((error, _)) = client.submit(self.image, op, slot as u64) else { return Ok(()) };
        self.in_flight.remove(slot);

        // `rules` has checked all other sources of offsets and lengths. It cannot see into a log, nor the gap of `rw=write:100`.
        let option = match error {
            SubmitError::Busy => return Err(JobError::Busy),
            SubmitError::Unaligned
            | SubmitError::Empty
            | SubmitError::TooLong
            | SubmitError::OutOfRange { .. }
                if self.replays =>
            {
                Some("read_iolog")
            }
            SubmitError::Unaligned => Some("rw"),
            _ => None,
        };
        Err(JobError::Submit { offset, len, error, option })
    }

    /// Starts a read into `buf`.
    ///
    /// # Safety
    /// `buf .. buf + len` stays valid, and nobody else touches it, until the operation has come back from
    /// `reap` or the job is dropped.
    pub unsafe fn read(&mut self, user: u64, offset: u64, buf: *mut u8, len: u64) -> Result<(), JobError> {
        let buf = NonNull::new(buf).ok_or(JobError::NoBuffer)?;
        // SAFETY: by the caller's promise.
        let buf = unsafe { IoBuf::foreign(buf, len as usize) };
        self.submit(user, offset, len, Op::Read { offset, buf })
    }

    /// Starts a write from `buf`.
    ///
    /// # Safety
    /// As `read`.
    pub unsafe fn write(&mut self, user: u64, offset: u64, buf: *mut u8, len: u64) -> Result<(), JobError> {
        let buf = NonNull::new(buf).ok_or(JobError::NoBuffer)?;
        // SAFETY: by the caller's promise.
        let buf = unsafe { IoBuf::foreign(buf, len as usize) };
        self.submit(user, offset, len, Op::Write { offset, buf })
    }

    /// Lets payloads travel without a copy between `memory` and an RDMA device.
    ///
    /// # Safety
    /// The memory stays valid until `unregister`, or until the job is dropped.
    pub unsafe fn register(&mut self, memory: *mut u8, bytes: usize) {
        let (Some(client), Some(memory)) = (&mut self.client, NonNull::new(memory)) else { return };
        // SAFETY: by the caller's promise.
        if let Err(error) = unsafe { client.register(memory, bytes) } {
            eprintln!("drystone: buffers are not registered for RDMA and will be copied: {error}");
        }
    }

    /// Takes registered memory back.
    pub fn unregister(&mut self, memory: *mut u8) {
        if let (Some(client), Some(memory)) = (&mut self.client, NonNull::new(memory)) {
            client.unregister(memory);
        }
    }

    /// Whether operations are in flight.
    pub fn is_busy(&self) -> bool {
        self.client.as_ref().is_some_and(Client::is_busy)
    }

    /// Starts a discard.
    pub fn discard(&mut self, user: u64, offset: u64, len: u64) -> Result<(), JobError> {
        self.submit(user, offset, len, Op::Discard { offset, len })
    }

    /// Starts a flush.
    pub fn flush(&mut self, user: u64) -> Result<(), JobError> {
        self.submit(user, 0, 0, Op::Flush)
    }

    /// Sends what is queued, if the job is a replay: fio then sleeps until the log's next entry. Any other job reaps first, and
    /// saves a system call by sending then. After an error, the job has given up.
    pub fn commit(&mut self) -> Result<(), JobError> {
        if self.replays { self.poll(None) } else { Ok(()) }
    }

    /// Collects at least `min` and at most `max` completions, waiting at most `timeout` (`None`: for as long as it takes).
    /// `reaped` has them until the next call. After an error, the job has given up, and its operations come back as `Abandoned`.
    pub fn reap(&mut self, min: usize, max: usize, timeout: Option<Duration>) -> Result<(), JobError> {
        self.reaped.clear();
        let outcome = self.wait(min.min(max), max, timeout);

        while self.client.is_none()
            && self.reaped.len() < max
            && let Some(user) = self.in_flight.remove_any()
        {
            self.reaped.push(Completed { user, result: Err(JobError::Abandoned) });
        }
        outcome
    }

    /// The completions of the last `reap`.
    pub fn reaped(&self) -> &[Completed] {
        &self.reaped
    }

    fn wait(&mut self, min: usize, max: usize, timeout: Option<Duration>) -> Result<(), JobError> {
        let _lowered = self.ending.lower_own_flag();
        let deadline = timeout.and_then(|timeout| now().checked_add(timeout));
        if min == 0 {
            self.poll(None)?;
        }

        loop {
            self.collect(max);
            // This comes before any return, so that no request to end is missed.
            let is_overdue = self.ending.is_overdue();
            let left = deadline.map_or(TURN, |deadline| deadline.saturating_duration_since(now()));
            if self.reaped.len() >= min || left.is_zero() || self.client.is_none() {
                return Ok(());
            }

            if is_overdue {
                self.client = None;
                return Err(JobError::Unanswered(self.in_flight.count()));
            }
            // One system call sends what was queued and waits for what comes.
            self.poll(Some(left.min(TURN)))?;
        }
    }

    /// Turns the client's completions into fio's; a buffer's handle goes, the memory is fio's.
    fn collect(&mut self, max: usize) {
        while self.reaped.len() < max
            && let Some(done) = self.client.as_mut().and_then(Client::next_io)
            && let Some(user) = self.in_flight.remove(done.user as usize)
        {
            self.ending.note_answer();
            self.reaped.push(Completed { user, result: done.result.map_err(|error| JobError::Io { error }) });
        }
    }

    /// Gives a broken client up.
    fn poll(&mut self, wait: Option<Duration>) -> Result<(), JobError> {
        let Some(Err(error)) = self.client.as_mut().map(|client| client.poll(wait)) else { return Ok(()) };
        self.client = None;
        Err(JobError::Client(error))
    }
}
