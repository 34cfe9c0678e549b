//! Fencing that survives the service. A restarted service is a new client, and would get an image once it is free again, also
//! for a virtual machine that was fenced, or whose disk has been replaced meanwhile. So it needs to know who had which disk
//! before, and since when.

use client::{AdminError, FencingToken, UserHistory};
use std::net::IpAddr;

/// What a program is recognised by.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Origin {
    /// Its process on this host.
    Process(u32),
    /// Only where it connects from, since NBD has no client identity. All programs outside the service's PID namespace share one.
    Address(IpAddr),
}

/// A program, and an image that it uses.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct User {
    /// The program.
    pub origin: Origin,
    /// The image's name.
    pub image: String,
}

/// Why a program that has had a disk under a name does not get what the name leads to now, if that is what an error means.
pub fn why_refused(error: &AdminError) -> Option<String> {
    let why = match error {
        AdminError::NotFound => {
            "the disk that this program had under this name was renamed or removed".to_owned()
        }
        AdminError::Fenced => error.to_string(),
        _ => return None,
    };
    Some(format!("{why}; to use what has the name now, stop the program and start it again"))
}

/// Ends the refusal of a program that is known only by its address.
pub const UNFENCE_ADVICE: &str = ". The service cannot tell this program from the last one that came from there: once that has ended, run `drystone attach unfence IMAGE` on the service's host";

/// Where the next service finds the fencing tokens of this one's users.
pub trait TokenStore {
    /// Whether tokens are kept for this kind of user.
    fn covers(&self, user: &User) -> bool;
    /// What was kept for a user.
    fn get(&self, user: &User) -> Option<FencingToken>;
    /// The user has opened the image.
    fn keep(&self, user: &User, token: FencingToken);
    /// The user has closed it.
    fn forget(&self, user: &User);

    /// Whether a user has had its image before.
    fn history(&self, user: &User) -> UserHistory {
        match self.get(user) {
            None if self.covers(user) => UserHistory::New,
            token => token.into(),
        }
    }
}
