//! Two network namespaces and a cable between them. They have no names, so they end with their processes.

use crate::finding::Checked;
use crate::kernel::unshare_network;
use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};
use std::fs::File;
use std::net::Ipv4Addr;
use std::os::fd::{AsFd, AsRawFd};
use testbed_system::hosts::run;

pub const NEAR_ADDRESS: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 1);
const FAR_ADDRESS: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 2);

pub struct Network {
    near: File,
    far: File,
}

impl Network {
    /// Moves the calling thread into the near namespace for good.
    pub fn enter() -> Checked<Self> {
        let far = enter_new_namespace()?;
        let near = enter_new_namespace()?;

        let far_path = format!("/proc/{}/fd/{}", std::process::id(), far.as_raw_fd());
        run("ip link add switch address 02:00:00:00:00:01 up type bridge");
        run(&format!("ip address add {NEAR_ADDRESS}/24 dev switch"));
        run(&format!("ip link add port up master switch type veth peer name eth0 netns {far_path}"));

        let network = Self { near, far };
        network.on_far_host(|| {
            run(&format!("ip address add {FAR_ADDRESS}/24 dev eth0"));
            run("ip link set eth0 up");
        })?;
        Ok(network)
    }

    /// The processes that `work` starts run on the far host.
    pub fn on_far_host<T>(&self, work: impl FnOnce() -> T) -> Checked<T> {
        move_into(&self.far)?;
        let result = work();
        move_into(&self.near)?;
        Ok(result)
    }

    /// `state` is `down` or `up`.
    pub fn set_link(&self, state: &str) -> Checked {
        move_into(&self.near)?;
        run(&format!("ip link set port {state}"));
        Ok(())
    }
}

fn enter_new_namespace() -> Checked<File> {
    unshare_network()?;
    run("ip link set lo up");
    Ok(File::options().read(true).open("/proc/thread-self/ns/net")?)
}

fn move_into(namespace: &File) -> std::io::Result<()> {
    Ok(move_into_link_name_space(namespace.as_fd(), Some(LinkNameSpaceType::Network))?)
}
