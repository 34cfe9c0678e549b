//! What a host program may rely on between its calls.

use super::super::core::tests::{Idle, Script, Scripted, Shared};
use super::*;
use std::cell::RefCell;
use std::os::fd::RawFd;
use std::os::fd::{AsRawFd, FromRawFd};
use std::rc::Rc;

fn host(script: Script) -> (ForeignCore<Idle>, Shared) {
    let script = Rc::new(RefCell::new(script));
    let core = ForeignCore::new(CoreOptions::default(), Box::new(Scripted(script.clone())), Idle);
    (core.unwrap(), script)
}

/// Whether a descriptor becomes readable, however busy the machine is.
fn becomes_readable(fd: RawFd) -> bool {
    let mut wanted = libc::pollfd { fd, events: libc::POLLIN, revents: 0 };
    // SAFETY: one live entry.
    unsafe { libc::poll(&raw mut wanted, 1, 10_000) == 1 }
}

#[test]
fn nothing_to_do_means_that_the_descriptor_tells_of_what_comes() {
    for silent_looks in 0..6 {
        for wait in [None, Some(Duration::ZERO)] {
            let (mut core, script) = host(Script::default());
            core.event_fd().unwrap();
            while core.poll(None).unwrap() > 0 {}
            // The device has completed something of which no event comes.
            (script.borrow_mut().armed, script.borrow_mut().silent_looks) = (false, silent_looks);
            assert_eq!(core.poll(wait).unwrap(), 0);
            let script = script.borrow();
            assert_eq!(
                (script.armed, script.silent_looks),
                (true, 0),
                "{silent_looks} silent looks, {wait:?}"
            );
        }
    }
}

#[test]
fn a_message_from_another_thread_makes_the_descriptor_readable() {
    let (mut core, _) = host(Script::default());
    let (fd, poster) = (core.event_fd().unwrap().as_raw_fd(), core.poster());
    for _ in 0..3 {
        while core.poll(None).unwrap() > 0 {}
        poster.post(Box::new(())).unwrap();
        assert!(becomes_readable(fd));
        assert_eq!(core.poll(None).unwrap(), 1);
    }
}

#[test]
fn a_host_that_was_away_has_what_came_looked_at_before_any_deadline() {
    let (mut core, script) = host(Script::default());
    // SAFETY: plain system call; the result is checked before it becomes an owned descriptor.
    let fd = unsafe { libc::eventfd(0, libc::EFD_CLOEXEC) };
    assert!(fd >= 0);
    // SAFETY: `fd` is a fresh descriptor that nobody else owns.
    let awaited = unsafe { OwnedFd::from_raw_fd(fd) };
    script.borrow_mut().awaited = Some(awaited.as_raw_fd());
    for _ in 0..3 {
        core.poll(None).unwrap();
    }
    assert!(script.borrow().seen.is_empty());
    let one = 1u64.to_ne_bytes();
    // SAFETY: writes eight bytes from a live array.
    assert_eq!(unsafe { libc::write(awaited.as_raw_fd(), one.as_ptr().cast(), one.len()) }, 8);
    script.borrow_mut().deadline = Some(core.now());
    core.polled = Mono(0);
    core.poll(None).unwrap();
    assert_eq!(script.borrow().seen, ["completion", "deadline"]);
}
