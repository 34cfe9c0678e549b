//! The end of a client of the C interface.

#![allow(clippy::expect_used, reason = "a test that cannot continue shall panic")]

use drystone::capi::{DRYSTONE_MOVABLE, drystone_client, drystone_connect, drystone_free, drystone_options};
use std::ptr::null_mut;

const EPERM: i32 = 1;

fn connected(flags: u32) -> *mut drystone_client {
    let mut client = null_mut();
    let options = drystone_options { flags, ..Default::default() };
    // SAFETY: a terminated string, and two live places.
    let result = unsafe { drystone_connect(c"127.0.0.1:1".as_ptr(), &raw const options, &raw mut client) };
    assert!(result == 0 && !client.is_null());
    client
}

/// What another thread gets when it frees the client, and its pointer afterwards.
#[allow(clippy::disallowed_methods, reason = "a thread of the host program")]
fn freed_elsewhere(client: *mut drystone_client) -> (i32, *mut drystone_client) {
    let at = client.expose_provenance();
    let freeing = std::thread::spawn(move || {
        let mut client = std::ptr::with_exposed_provenance_mut::<drystone_client>(at);
        // SAFETY: nobody else uses the client meanwhile.
        let result = unsafe { drystone_free(&raw mut client) };
        (result, client.expose_provenance())
    });
    let (result, at) = freeing.join().expect("no panic");
    (result, std::ptr::with_exposed_provenance_mut(at))
}

#[test]
fn only_the_thread_that_connected_ends_a_client() {
    let mut client = connected(0);
    assert_eq!(freed_elsewhere(client), (-EPERM, client), "ended by a thread that cannot");
    // SAFETY: it is still there.
    assert_eq!(unsafe { drystone_free(&raw mut client) }, 0);
    assert!(client.is_null());
}

#[test]
fn a_movable_client_is_ended_by_any_thread() {
    assert_eq!(freed_elsewhere(connected(DRYSTONE_MOVABLE)), (0, null_mut()));
}
