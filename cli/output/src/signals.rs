//! Ctrl-C and SIGTERM.

use signal_hook::consts::{SIGINT, SIGTERM};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use support_os::Stop;

/// Catches SIGINT and SIGTERM from now on. A second one ends the process at once, the default way: a person who insists is not
/// kept waiting.
pub fn stop_on_signals() -> std::io::Result<Stop> {
    let flag = Arc::new(AtomicBool::new(false));
    for signal in [SIGINT, SIGTERM] {
        // Order matters: on the first signal the flag is still false when the first handler looks.
        signal_hook::flag::register_conditional_default(signal, flag.clone())?;
        signal_hook::flag::register(signal, flag.clone())?;
    }
    Ok(Stop::from_flag(flag))
}
