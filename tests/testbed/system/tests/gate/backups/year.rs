//! The short form of the year of two sites. Each test has a third of the events, so the gate plays every one once.

use testbed_system::backup_year::{EVENTS, Span, live};

const PARTS: usize = 3;

fn live_part(part: usize) {
    let events = Vec::from_iter(EVENTS.iter().copied().skip(part).step_by(PARTS));
    live(part as u64, &events, Span::EachEventOnce);
}

#[test]
fn ok_means_restorable_through_the_first_third_of_the_events() {
    live_part(0);
}

#[test]
fn ok_means_restorable_through_the_second_third_of_the_events() {
    live_part(1);
}

#[test]
fn ok_means_restorable_through_the_last_third_of_the_events() {
    live_part(2);
}
