//! The whole year of two sites. `DRYSTONE_YEAR_SEED` chooses it, and `DRYSTONE_YEAR_DAYS` shortens it.

use testbed_system::backup_year::{EVENTS, SLOW_EVENTS, Span, live};

const DAYS: u64 = 365;

#[test]
#[ignore = "it takes about half an hour"]
fn ok_means_restorable_throughout_a_year() {
    let number = |name| std::env::var(name).ok().map(|text| text.parse::<u64>().unwrap());
    let seed = number("DRYSTONE_YEAR_SEED").unwrap_or(1);
    let days = number("DRYSTONE_YEAR_DAYS").unwrap_or(DAYS);

    live(seed, &[EVENTS, SLOW_EVENTS].concat(), Span::Days(days));
}
