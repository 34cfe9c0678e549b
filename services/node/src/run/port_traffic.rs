//! Tells the control core how much passes the network interface that data takes. A port that other programs keep busy loses and delays
//! packets without being faulty.

use engine::{MeshMessage, ToControl};
use engine_control::ControlStatus;
use reactor::backend::Poster;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};
use support_os::addresses;
use support_os::process::spawn_or_log;

const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Polls the interface of the first address that `is_for_data`, until the node has ended. Loopback has no capacity to fill.
#[allow(clippy::disallowed_methods, reason = "the process around the cores, outside the seam")]
pub fn watch(is_for_data: impl Fn(IpAddr) -> bool, status: &Arc<ControlStatus>, control: Poster) {
    let own = addresses::list().unwrap_or_default();
    let Some(address) = own.iter().find(|address| is_for_data(address.ip) && !address.ip.is_loopback())
    else {
        return;
    };

    let interface = address.interface;
    let status = Arc::downgrade(status);
    spawn_or_log("port-traffic", move || {
        let mut last: Option<(Instant, [u64; 2])> = None;
        while status.strong_count() > 0
            && let Ok(bytes) = addresses::interface_bytes(interface)
        {
            if let Some((at, before)) = last.replace((Instant::now(), bytes)) {
                let busier = bytes.iter().zip(before).map(|(now, before)| now.saturating_sub(before)).max();
                let bytes_per_second = (busier.unwrap_or(0) as f64 / at.elapsed().as_secs_f64()) as u64;
                // A full ring loses the message, and the next poll sends a newer one.
                drop(control.post(ToControl::PortTraffic { bytes_per_second }.into_mesh()));
            }
            std::thread::sleep(POLL_INTERVAL);
        }
    });
}
