//! What programs need of the operating system.

pub mod addresses;
pub mod child;
pub mod deadline;
pub mod discard;
pub mod error;
pub mod in_place;
pub mod kernel;
pub mod netlink;
pub mod notify;
pub mod nvme;
pub mod overrides;
pub mod paths;
pub mod ports;
pub mod process;
pub mod procfs;
pub mod signatures;
mod stop;
pub mod supervised;

pub use error::Error;
pub use stop::Stop;

pub fn random_u128() -> Result<u128, Error> {
    random_bytes().map(u128::from_le_bytes)
}

/// Cryptographically secure random bytes.
pub fn random_bytes<const N: usize>() -> Result<[u8; N], Error> {
    let mut bytes = [0; N];
    getrandom::fill(&mut bytes)
        .map_err(|error| Error::io("draw random numbers", std::io::Error::other(error.to_string())))?;
    Ok(bytes)
}

/// This machine's name, as its clients report it. It is empty if `/proc` cannot be read, which is no reason for a program to fail.
pub fn host_name() -> String {
    paths::read_system_text("/proc/sys/kernel/hostname").unwrap_or_default().trim().to_owned()
}
