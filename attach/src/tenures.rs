//! Fencing that outlasts the service. A restarted service is a new client, and would get an image once it is free again, also
//! for a virtual machine that was fenced. So it needs to know who had which image before, and since when.

use client::Tenure;

/// A process of this host, and an image that it uses.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct User {
    /// The process.
    pub pid: u32,
    /// The image's name.
    pub image: String,
}

/// Where the next service finds the tenures of this one's users.
pub trait Tenures {
    /// What was kept for a user.
    fn get(&self, user: &User) -> Option<Tenure>;
    /// The user has opened the image.
    fn keep(&self, user: &User, tenure: Tenure);
    /// The user has closed it.
    fn forget(&self, user: &User);
}
