//! What work needs of its caller: a place for progress and notes, and a way to be cancelled.

use crate::Error;
use crate::plan::Plan;
use support_os::Stop;

/// The caller. By default it agrees to everything, and hears nothing.
pub trait Context {
    /// Whether `agrees` waits for a person, so that the cluster may change meanwhile.
    fn asks_person(&self) -> bool {
        false
    }

    /// Whether a plan is to be carried out.
    fn agrees(&self, _plan: &Plan) -> Result<bool, Error> {
        Ok(!self.is_dry_run())
    }

    /// Whether only the plan is wanted.
    fn is_dry_run(&self) -> bool {
        false
    }

    /// Whether a person reads along. Advice that takes time to find is for a person only.
    fn has_reader(&self) -> bool {
        false
    }

    /// The source that a request calls `-`.
    fn input(&self) -> std::io::Result<std::fs::File> {
        Err(std::io::ErrorKind::Unsupported.into())
    }

    /// The target that a request calls `-`.
    fn output(&self) -> std::io::Result<std::fs::File> {
        Err(std::io::ErrorKind::Unsupported.into())
    }

    /// The file with the master keys of S3, if the request names none.
    fn master_key_file(&self) -> Option<&std::path::Path> {
        None
    }

    /// From now on the work ends in order when it is cancelled. Before this call it may be cut off at any point.
    fn stop(&self) -> Result<Stop, Error> {
        Ok(Stop::never())
    }

    /// Work on this many bytes begins, if their number is known.
    fn bar(&self, _verb: &'static str, _total_bytes: Option<u64>) -> Bar {
        Bar::hidden()
    }

    /// Work begins on all of an image that is this long. Of a file system or a store no total is known.
    fn image_bar(&self, verb: &'static str, image_bytes: u64) -> Bar {
        self.bar(verb, crate::units::disk_size(image_bytes).map(|size| size.0))
    }

    /// Work on this many placement groups begins. Its positions count those.
    fn pg_bar(&self, _verb: &'static str, _pgs: u64) -> Bar {
        Bar::hidden()
    }

    /// Reports something unusual that is not a failure.
    fn note(&self, _text: &str) {}

    /// Reports a plan's warnings, if `agrees` would not.
    fn note_warnings(&self, _plan: &Plan) {}

    /// A line that a service gives to whoever has started it.
    fn announce(&self, _line: &str) -> Result<(), Error> {
        Ok(())
    }
}

/// The context of work that nobody watches.
pub struct Unattended;

impl Context for Unattended {}

/// What a [`Bar`] is told.
#[derive(Clone, Copy, Debug)]
pub enum ProgressEvent<'a> {
    /// There are this many bytes in all.
    Length(u64),
    /// This many are done.
    Position(u64),
    /// The work starts over.
    Restart,
    /// Why the work stands still.
    Note(&'a str),
    /// The work is over.
    End,
}

/// Progress of one piece of work.
pub struct Bar(Box<dyn Fn(ProgressEvent<'_>)>);

impl Bar {
    /// A bar whose events go to this function.
    pub fn new(show: impl Fn(ProgressEvent<'_>) + 'static) -> Self {
        Self(Box::new(show))
    }

    /// A bar that nobody sees.
    pub fn hidden() -> Self {
        Self::new(|_| {})
    }

    /// Reports progress.
    pub fn report(&self, event: ProgressEvent<'_>) {
        (self.0)(event);
    }
}
