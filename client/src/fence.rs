//! What one handle knows of its right to change an image: the hold number that goes with its operations, and whether others have
//! taken the image since. `hold` acquires the number.
//!
//! The destination of a live migration is a *successor*: it opens the image while the source still holds it, and acquires it with
//! its first change. Until then the source changes it, and the destination reads.

use crate::options::OpenMode;
use placement::Hold;
use wire::{HoldNumber, Revision};

/// A hold that the metadata store has granted.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct HoldGrant {
    /// 0: there is none.
    pub number: HoldNumber,
    /// The revision of the hold's record.
    pub revision: Revision,
}

/// What a client makes of a hold.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum HoldState {
    Held,
    /// See `StoredHold::suspended`.
    Suspended,
    Free,
}

/// The number that an image's next holder gets.
pub(crate) fn number_after(last: Option<&Hold>) -> HoldNumber {
    HoldNumber(last.map_or(0, |hold| hold.number.0) + 1)
}

struct Succession {
    /// The first number that can be the successor's.
    first: HoldNumber,
    /// The host whose program loses the image, alive or not. `None`: nobody held it.
    from: Option<String>,
    /// The first change has come, and the hold is being acquired.
    has_begun: bool,
    /// Somebody else has got the image. No change is sent any more, since primaries would take it once the image is free.
    is_lost: bool,
}

#[derive(Default)]
pub(crate) struct Fence {
    grant: HoldGrant,
    /// The number is that of another client's hold.
    is_borrowed: bool,
    /// Another client has taken the image.
    is_fenced: bool,
    succession: Option<Succession>,
}

impl Fence {
    /// The number that goes with the handle's operations.
    #[inline]
    pub(crate) fn number(&self) -> HoldNumber {
        self.grant.number
    }

    /// Whether this client is the image's holder, as far as it knows.
    #[inline]
    pub(crate) fn is_held(&self) -> bool {
        self.grant.number > HoldNumber(0) && !self.is_fenced && !self.is_borrowed
    }

    pub(crate) fn own_grant(&self) -> Option<HoldGrant> {
        self.is_held().then_some(self.grant)
    }

    pub(crate) fn is_borrowed(&self) -> bool {
        self.is_borrowed
    }

    pub(crate) fn is_fenced(&self) -> bool {
        self.is_fenced
    }

    pub(crate) fn set_grant(&mut self, grant: HoldGrant) {
        self.grant = grant;
        self.is_fenced = false;
    }

    /// Has the operations go under another client's number.
    pub(crate) fn borrow_number(&mut self, number: HoldNumber) {
        self.grant = HoldGrant { number, ..HoldGrant::default() };
        self.is_borrowed = true;
    }

    /// Follows the hold's record. Whoever has a number is fenced by a higher one, and whoever has none by any holder.
    pub(crate) fn update(&mut self, record: Option<&Hold>, mode: OpenMode) {
        self.is_fenced = record.is_some_and(|hold| match self.grant.number {
            HoldNumber(0) => !hold.free && !self.is_successor() && mode != OpenMode::Removal,
            number => hold.number > number,
        });
        self.is_fenced |= self.has_lost_succession();
    }

    /// Whether changes have to wait until the hold is acquired.
    #[inline]
    pub(crate) fn is_successor(&self) -> bool {
        self.succession.is_some()
    }

    pub(crate) fn awaits_first_change(&self) -> bool {
        self.succession.as_ref().is_some_and(|succession| !succession.has_begun)
    }

    /// The handle's number, or the first that a successor can get.
    pub(crate) fn first_number(&self) -> HoldNumber {
        self.succession.as_ref().map_or(self.grant.number, |succession| succession.first)
    }

    /// The hold will be acquired with the first change, from whoever has it then on the present holder's host.
    pub(crate) fn become_successor(&mut self, record: Option<&Hold>) {
        let from = record.filter(|hold| !hold.free).map(|hold| hold.program.host.clone());
        self.succession =
            Some(Succession { first: number_after(record), from, has_begun: false, is_lost: false });
    }

    /// Whether the image may be taken from this holder while it lives.
    pub(crate) fn is_successor_of(&self, hold: &Hold) -> bool {
        self.succession.as_ref().and_then(|succession| succession.from.as_ref()) == Some(&hold.program.host)
    }

    /// A change has come. Returns whether it is the one that begins the succession.
    pub(crate) fn begin_succession(&mut self) -> bool {
        self.succession.as_mut().is_some_and(|succession| !std::mem::replace(&mut succession.has_begun, true))
    }

    pub(crate) fn complete_succession(&mut self) {
        self.succession = None;
    }

    /// The image has gone to somebody else.
    pub(crate) fn lose_succession(&mut self) {
        if let Some(succession) = &mut self.succession {
            succession.is_lost = true;
        }
        self.is_fenced = true;
    }

    pub(crate) fn has_lost_succession(&self) -> bool {
        self.succession.as_ref().is_some_and(|succession| succession.is_lost)
    }

    /// The next try of a change starts over. The number is dropped, since not all primaries may have heard of it.
    pub(crate) fn restart_succession(&mut self) {
        self.grant = HoldGrant::default();
        if let Some(succession) = &mut self.succession {
            succession.has_begun = false;
        }
    }
}
