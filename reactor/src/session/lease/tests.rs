//! A holder and a store on clocks that drift, over a network that delays, reorders and loses.

use super::*;
use wire::Status;

const TERMS: LeaseTerms = LeaseTerms { ttl_ms: 800, renew_ms: 200 };
const SEEDS: u64 = 200;
const STEPS: u64 = 12_000;
/// A clock advances by 11 to 13 of these in a step, which is about 5 ms.
const TWELFTH_NS: u64 = 400_000;

/// Each breaks one step of the argument.
#[derive(Clone, Copy, PartialEq, Debug)]
enum Mistake {
    CountsFromReply,
    ClockTooSlow,
    IgnoresLapse,
}

enum Message {
    Renew(RenewalTicket, MetaRequest),
    Renewed(RenewalTicket, MetaReply),
    WriteKey(LeaseGrant),
    KeyWritten(LeaseGrant),
}

#[derive(Default)]
struct Network {
    random: u64,
    step: u64,
    delay_max: u64,
    loss_percent: u64,
    in_flight: Vec<(u64, Message)>,
}

impl Network {
    fn draw(&mut self, below: u64) -> u64 {
        self.random = self.random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        (self.random >> 33) % below
    }

    fn send(&mut self, message: Message) {
        if self.draw(100) >= self.loss_percent {
            let at = self.step + self.draw(self.delay_max + 1);
            self.in_flight.push((at, message));
        }
    }

    fn receive(&mut self) -> Option<Message> {
        let due = self.in_flight.iter().position(|(at, _)| *at <= self.step)?;
        Some(self.in_flight.swap_remove(due).1)
    }
}

#[derive(Default)]
struct Store {
    now: Mono,
    ttl_ms: u64,
    expires: Mono,
    has_key: bool,
}

#[derive(Default, Debug)]
struct Tally {
    valid_steps: u64,
    expiries: u64,
    violations: u64,
}

fn run(seed: u64, mistake: Option<Mistake>, tally: &mut Tally) {
    let mut network = Network { random: seed, ..Network::default() };
    let mut store = Store::default();
    let mut holder = LeaseHolder::new(7, TERMS);
    let mut now = Mono(network.draw(1 << 30));
    let mut holder_rate = 12;
    let mut store_rate = 12;

    for step in 0..STEPS {
        network.step = step;
        if network.draw(300) == 0 {
            network.delay_max = [0, 0, 40, 400][network.draw(4) as usize];
            network.loss_percent = [0, 0, 50, 100][network.draw(4) as usize];
            holder_rate = 11 + network.draw(3) - u64::from(mistake == Some(Mistake::ClockTooSlow));
            store_rate = 11 + network.draw(3);
        }
        if network.draw(STEPS / 2) == 0 {
            holder.set_terms(LeaseTerms { ttl_ms: 300 + network.draw(2_000), ..TERMS });
        }
        now = now.plus_ns(holder_rate * TWELFTH_NS);
        store.now = store.now.plus_ns(store_rate * TWELFTH_NS);

        if store.now > store.expires {
            tally.expiries += u64::from(std::mem::take(&mut store.has_key));
        } else if network.draw(500) == 0 {
            // A new leader knows only the last time to live.
            store.expires = store.now.plus_ms(store.ttl_ms);
        }
        if now < holder.valid_until() {
            tally.valid_steps += 1;
            tally.violations += u64::from(!store.has_key);
        }

        if now >= holder.due() {
            network.send(Message::Renew(holder.start_renewal(now), holder.request()));
        }
        while let Some(message) = network.receive() {
            match message {
                Message::Renew(ticket, MetaRequest::LeaseKeep { ttl_ms, .. }) if network.draw(10) > 0 => {
                    store.ttl_ms = ttl_ms;
                    store.expires = store.expires.max(store.now.plus_ms(ttl_ms));
                    network.send(Message::Renewed(ticket, MetaReply::Lease { ttl_ms }));
                }
                Message::Renew(ticket, _) => {
                    network.send(Message::Renewed(ticket, MetaReply::failed(Status::NoSpace)))
                }
                Message::Renewed(mut ticket, reply) => {
                    if mistake == Some(Mistake::CountsFromReply) {
                        ticket.sent = now;
                    }
                    match holder.on_reply(now, ticket, &reply) {
                        Renewal::Lapsed(grant)
                            if mistake == Some(Mistake::IgnoresLapse) && holder.valid_until() > Mono(0) =>
                        {
                            holder.resume(grant)
                        }
                        Renewal::Lapsed(grant) => network.send(Message::WriteKey(grant)),
                        Renewal::Extended(_) | Renewal::Failed => {}
                    }
                }
                Message::WriteKey(grant) if store.now <= store.expires => {
                    store.has_key = true;
                    network.send(Message::KeyWritten(grant));
                }
                Message::WriteKey(_) => {}
                Message::KeyWritten(grant) => holder.resume(grant),
            }
        }
    }
}

fn run_all(mistake: Option<Mistake>) -> Tally {
    let mut tally = Tally::default();
    for seed in 0..SEEDS {
        run(seed, mistake, &mut tally);
        assert!(mistake.is_some() || tally.violations == 0, "seed {seed} relies on a key that has expired");
    }
    tally
}

#[test]
fn no_key_expires_while_its_holder_relies_on_it() {
    let tally = run_all(None);
    assert!(
        tally.expiries > SEEDS && tally.valid_steps > SEEDS * STEPS / 4,
        "the runs prove too little: {tally:?}"
    );
}

#[test]
fn each_step_of_the_argument_is_needed() {
    for mistake in [Mistake::CountsFromReply, Mistake::ClockTooSlow, Mistake::IgnoresLapse] {
        assert!(run_all(Some(mistake)).violations > 0, "{mistake:?} goes unnoticed");
    }
}

#[test]
fn only_what_the_store_has_granted_for_this_lease_counts() {
    let now = Mono(5);
    let mut holder = LeaseHolder::new(7, TERMS);
    let ticket = holder.start_renewal(now);
    assert_eq!(holder.due(), now.plus_ms(TERMS.renew_ms));

    let shorter = MetaReply::Lease { ttl_ms: 100 };
    assert_eq!(holder.on_reply(now, RenewalTicket { lease: 8, ..ticket }, &shorter), Renewal::Failed);
    assert_eq!(holder.on_reply(now, ticket, &MetaReply::Lease { ttl_ms: 0 }), Renewal::Failed);

    let Renewal::Lapsed(grant) = holder.on_reply(now, ticket, &shorter) else { panic!("no lapse") };
    assert!(holder.valid_until() < now);
    holder.resume(grant);
    assert_eq!(holder.valid_until(), now.plus_ms(84));
    assert_eq!(holder.on_reply(now, ticket, &shorter), Renewal::Extended(grant));
}
