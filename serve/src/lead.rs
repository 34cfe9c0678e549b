//! The leaders of both kinds of volumes, as the thread that runs one sees them.

use files::{Now, Place, ReplyTo, Request};
use files_gateway::{AnswerOf, FileSystems, Protocol};
use files_protocol::{ClientId, Op, Space};
use reactor::Mono;
use s3::StoreConfig;
use s3_gateway::Stores;
use volume::{Device, Error};
use wire::ImageId;

/// Marks the clients of keys that only read, so that those cannot pose as anybody else.
const READER: u64 = 1 << 63;

pub(crate) type CallOf<L> = <<L as Lead>::Protocol as Protocol>::Call;

#[derive(Clone, Copy, Default)]
pub(crate) struct Figures {
    pub used_bytes: u64,
    pub free_bytes: u64,
    /// Or objects.
    pub files: u64,
    pub requests: u64,
    pub commits: u64,
    pub backlog: u64,
    pub clients: u64,
    pub locks: u64,
    /// Of a store.
    pub store: s3::Counts,
}

/// Each method is the leader's own of that name.
pub(crate) trait Lead: Sized + 'static {
    type Protocol: Protocol;

    /// The volume that a call is for, and whether it needs the right to write.
    fn needs(call: &CallOf<Self>) -> (ImageId, bool);
    fn open(device: Box<dyn Device>, place: Place, terms: StoreConfig, now: Now) -> Result<Self, Error>;
    fn set_terms(&mut self, terms: StoreConfig);
    fn submit(&mut self, from: Origin, call: CallOf<Self>);
    fn forget(&mut self, connection: u64);
    fn turn(&mut self, now: Now) -> Result<(), Error>;
    fn answers(
        &mut self,
        now: Mono,
        held_until: Mono,
    ) -> impl Iterator<Item = (ReplyTo, AnswerOf<Self::Protocol>)>;
    fn due(&self) -> Mono;
    fn commit(&mut self) -> Result<(), Error>;
    fn migrate(&mut self, format: u32) -> Result<(), Error>;
    fn limit_cache(&mut self, bytes: u64) -> Result<(), Error>;
    fn figures(&self) -> Result<Figures, Error>;
}

/// Who brings a call.
pub(crate) struct Origin {
    pub asker: ReplyTo,
    /// The gateway's session.
    pub via: u64,
    /// Its key may only read.
    pub is_reader: bool,
}

/// The methods that are the same for both.
macro_rules! alike {
    () => {
        fn forget(&mut self, connection: u64) {
            self.forget(connection);
        }

        fn turn(&mut self, now: Now) -> Result<(), Error> {
            self.turn(now)
        }

        fn answers(
            &mut self,
            now: Mono,
            until: Mono,
        ) -> impl Iterator<Item = (ReplyTo, AnswerOf<Self::Protocol>)> {
            self.answers(now, until)
        }

        fn due(&self) -> Mono {
            Self::due(self)
        }

        fn commit(&mut self) -> Result<(), Error> {
            self.commit()
        }

        fn migrate(&mut self, format: u32) -> Result<(), Error> {
            self.migrate(format)
        }

        fn limit_cache(&mut self, bytes: u64) -> Result<(), Error> {
            self.limit_cache(bytes)
        }
    };
}

impl Lead for files::Leader {
    type Protocol = FileSystems;

    alike!();

    fn needs(call: &CallOf<Self>) -> (ImageId, bool) {
        (call.at.image, call.op.changes())
    }

    fn open(device: Box<dyn Device>, place: Place, terms: StoreConfig, now: Now) -> Result<Self, Error> {
        let mut leader = Self::open(device, place, now)?;
        leader.set_limits(terms.limits);
        Ok(leader)
    }

    fn set_terms(&mut self, terms: StoreConfig) {
        self.set_limits(terms.limits);
    }

    fn submit(&mut self, Origin { asker, via, is_reader }: Origin, mut call: CallOf<Self>) {
        let mark = |client: &mut ClientId| client.0 = client.0 & !READER | if is_reader { READER } else { 0 };
        call.who.client.iter_mut().for_each(mark);
        if let Op::Adopt { owner, .. } = &mut call.op {
            mark(owner);
        }
        self.submit(Request { asker, via, call });
    }

    fn figures(&self) -> Result<Figures, Error> {
        let (Space { used_bytes, free_bytes, files, .. }, (commits, clients, locks)) =
            (self.space()?, self.counts());
        let (backlog, clients) = (self.backlog() as u64, clients as u64);
        Ok(Figures { used_bytes, free_bytes, files, commits, backlog, clients, locks, ..Figures::default() })
    }
}

impl Lead for s3::Leader {
    type Protocol = Stores;

    alike!();

    fn needs(call: &CallOf<Self>) -> (ImageId, bool) {
        (call.store, call.op.changes())
    }

    fn open(device: Box<dyn Device>, place: Place, terms: StoreConfig, now: Now) -> Result<Self, Error> {
        Self::open(device, place, terms, now)
    }

    fn set_terms(&mut self, terms: StoreConfig) {
        self.set_terms(terms);
    }

    fn submit(&mut self, from: Origin, call: CallOf<Self>) {
        self.submit(from.asker, call);
    }

    fn figures(&self) -> Result<Figures, Error> {
        let store @ s3::Counts { usage, free_bytes, commits, backlog, .. } = self.counts();
        let (used_bytes, free_bytes, files) = (usage.bytes, free_bytes.unwrap_or(0), usage.objects);
        Ok(Figures { used_bytes, free_bytes, files, commits, backlog, store, ..Figures::default() })
    }
}
