//! Who may connect, and what each may do. `docs/operate/security.md` says the same for people.
//!
//! Every caller proves a [`Secret`]: a client's key, a join token, or the cluster's own. Nodes check it against a
//! [`Verifier`] in their [`Keyring`], which also says who that [`Caller`] is. A client's key has [`Rights`].

mod keyring;
mod rights;
mod secret;
pub mod share;

pub use keyring::{Caller, Clients, Denial, Keyring, NamedRights, NodeSecrets, Policy};
pub use rights::{KeyRole, Right, Rights};
pub use secret::{Key, KeyError, SECRET_BYTES, Secret, SecretId, SessionClaim, Verifier};
