//! The driver and the operator against real storage nodes, all on loopback. `make kubernetes-test` runs these.
//! `mounts`, `devices`, `encryption` and `owners` need the guest's kernel, `host` and `opening` need root.
#![allow(clippy::unwrap_used, clippy::needless_update)]

#[macro_use]
mod rig;

mod chart;
mod clusters;
mod control_plane;
mod costs;
mod devices;
mod encryption;
mod faults;
mod host;
mod mounts;
mod opening;
mod operator;
mod owners;
mod sanity;
mod shares;
mod worker;

mod proto {
    tonic::include_proto!("csi.v1");
}
