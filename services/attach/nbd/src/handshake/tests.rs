use super::*;
use proptest::prelude::*;
use reactor::IoBuf;

const IMAGE: &str = "Büro 1";

fn option(number: u32, data: &[u8]) -> Vec<u8> {
    let mut bytes = proto::OPTION_MAGIC.to_be_bytes().to_vec();
    bytes.extend_from_slice(&number.to_be_bytes());
    bytes.extend_from_slice(&(data.len() as u32).to_be_bytes());
    bytes.extend_from_slice(data);
    bytes
}

fn string(text: &str) -> Vec<u8> {
    [&(text.len() as u32).to_be_bytes()[..], text.as_bytes()].concat()
}

fn export_request(name: &str, questions: &[u16]) -> Vec<u8> {
    let mut data = string(name);
    data.extend_from_slice(&(questions.len() as u16).to_be_bytes());
    questions.iter().for_each(|question| data.extend_from_slice(&question.to_be_bytes()));
    data
}

fn queries(name: &str, queries: &[&str]) -> Vec<u8> {
    let mut data = string(name);
    data.extend_from_slice(&(queries.len() as u32).to_be_bytes());
    queries.iter().for_each(|query| data.extend_from_slice(&string(query)));
    data
}

/// What a server does for a handshake: it has one image.
fn serve(handshake: &mut Handshake, inbox: &mut Inbox, out: &mut Vec<u8>) -> Next {
    loop {
        let next = match handshake.step(inbox, out) {
            Next::Open(name) if name == IMAGE => {
                handshake.opened(Ok(Export { size_bytes: 1 << 20, read_only: false }), out)
            }
            Next::Open(_) => handshake.opened(Err(Refused::Unknown("no such image".to_owned())), out),
            Next::List => {
                handshake.listed(Ok(vec![IMAGE.to_owned()]), out);
                Next::Bytes
            }
            Next::Find(lookup) => {
                handshake.found(Ok(lookup), out);
                Next::Bytes
            }
            other => other,
        };
        if next != Next::Bytes || inbox.is_empty() {
            return next;
        }
    }
}

/// Sends a stream in cuts of these lengths. What came back after the greeting, and how it ended.
fn talk(stream: &[u8], cuts: &[usize]) -> (Vec<u8>, Next) {
    let (mut inbox, mut out) = (Inbox::default(), Vec::new());
    let mut handshake = Handshake::new(&mut out);
    let greeting = out.len();
    let (mut rest, mut cuts) = (stream, cuts.iter().cycle());
    while !rest.is_empty() {
        let (now, later) = rest.split_at(rest.len().min(*cuts.next().unwrap()));
        inbox.push(IoBuf::copy_of(now).unwrap());
        rest = later;
        let next = serve(&mut handshake, &mut inbox, &mut out);
        if next != Next::Bytes {
            return (out.split_off(greeting), next);
        }
        assert!(inbox.is_empty(), "bytes are kept while more are waited for");
    }
    (out.split_off(greeting), Next::Bytes)
}

/// The answers to options: which option, what kind, with which data.
fn answers(mut bytes: &[u8]) -> Vec<(u32, u32, Vec<u8>)> {
    let mut all = Vec::new();
    while !bytes.is_empty() {
        let mut fields = Fields(bytes);
        assert_eq!(fields.u64(), Some(proto::OPTION_REPLY_MAGIC));
        let (option, kind, len) = (fields.u32().unwrap(), fields.u32().unwrap(), fields.u32().unwrap());
        all.push((option, kind, fields.bytes(len as usize).unwrap().to_vec()));
        bytes = fields.0;
    }
    all
}

fn flags(flags: u32) -> Vec<u8> {
    flags.to_be_bytes().to_vec()
}

fn kinds(bytes: &[u8]) -> Vec<(u32, u32)> {
    answers(bytes).into_iter().map(|(option, kind, _)| (option, kind)).collect()
}

/// What QEMU sends, more or less.
fn usual() -> Vec<u8> {
    [
        flags(3),
        option(option::STRUCTURED_REPLY, &[]),
        option(option::LIST, &[]),
        option(99, b"what is this"),
        option(option::SET_META_CONTEXT, &queries(IMAGE, &["qemu:dirty-bitmap:x", "base:allocation"])),
        option(option::INFO, &export_request("other", &[])),
        option(option::GO, &export_request(IMAGE, &[3, 1])),
    ]
    .concat()
}

#[test]
fn a_client_learns_what_it_asks_and_uses_the_image() {
    let (out, next) = talk(&usual(), &[usize::MAX]);
    assert_eq!(next, Next::Transmit(Agreed { structured: true, allocation: true, ..Agreed::default() }));
    let all = answers(&out);
    use answer::*;
    let due = [
        (option::STRUCTURED_REPLY, ACK),
        (option::LIST, SERVER),
        (option::LIST, ACK),
        (99, ERR_UNSUP),
        (option::SET_META_CONTEXT, META_CONTEXT),
        (option::SET_META_CONTEXT, ACK),
        (option::INFO, ERR_UNKNOWN),
        (option::GO, INFO),
        (option::GO, INFO),
        (option::GO, INFO),
        (option::GO, ACK),
    ];
    assert_eq!(kinds(&out), due);
    assert_eq!(all[1].2, string(IMAGE));
    assert_eq!(all[6].2, b"no such image");
    let size = [&[0, 0][..], &(1u64 << 20).to_be_bytes()].concat();
    assert_eq!(all[7].2[..10], size);
    assert_eq!(all[8].2[..6], [&[0, 3][..], &SECTOR_BYTES.to_be_bytes()].concat());
    assert_eq!(all[9].2, [&[0, 1][..], IMAGE.as_bytes()].concat());
}

#[test]
fn contexts_hold_for_the_image_they_were_chosen_for() {
    let structured = option(option::STRUCTURED_REPLY, &[]);
    let chosen = |asked: &[&str], of: &str| {
        let set = option(option::SET_META_CONTEXT, &queries(of, asked));
        let stream =
            [flags(3), structured.clone(), set, option(option::GO, &export_request(IMAGE, &[]))].concat();
        let Next::Transmit(agreed) = talk(&stream, &[usize::MAX]).1 else { panic!("no transmission") };
        agreed.allocation
    };
    assert!(chosen(&["base:allocation"], IMAGE));
    assert!(!chosen(&["base:allocation"], "other"));
    assert!(!chosen(&["base:"], IMAGE), "a wildcard selects nothing");
    assert!(!chosen(&[], IMAGE));
    // Listing is another matter.
    for asked in [&["base:"][..], &[]] {
        let list = option(option::LIST_META_CONTEXT, &queries(IMAGE, asked));
        let (out, _) = talk(&[flags(3), structured.clone(), list].concat(), &[usize::MAX]);
        let number = option::LIST_META_CONTEXT;
        assert_eq!(kinds(&out)[1..], [(number, answer::META_CONTEXT), (number, answer::ACK)]);
    }
}

#[test]
fn the_old_way_in_has_padding_unless_it_was_done_without() {
    for (given, len) in [(1, 8 + 2 + 124), (3, 8 + 2)] {
        let stream = [flags(given), option(option::EXPORT_NAME, IMAGE.as_bytes())].concat();
        let (out, next) = talk(&stream, &[usize::MAX]);
        assert_eq!((out.len(), next), (len, Next::Transmit(Agreed::default())));
    }
    let stream = [flags(3), option(option::EXPORT_NAME, b"other")].concat();
    assert!(matches!(talk(&stream, &[usize::MAX]), (out, Next::Refuse(_)) if out.is_empty()));
}

#[test]
fn what_is_too_much_is_refused_and_the_client_may_go_on() {
    let long = vec![0; OPTION_BYTES_MAX as usize + 1];
    let stream = [flags(3), option(option::GO, &long), option(option::ABORT, &[])].concat();
    let (out, next) = talk(&stream, &[1000]);
    assert_eq!(next, Next::End);
    assert_eq!(kinds(&out), [(option::GO, answer::ERR_TOO_BIG), (option::ABORT, answer::ACK)]);
    let many = option(99, &[]).repeat(OPTIONS_MAX as usize + 1);
    assert_eq!(talk(&[flags(3), many].concat(), &[60_000]).1, Next::Refuse("too many options"));
    let bitmaps =
        option(option::SET_META_CONTEXT, &queries(IMAGE, &["qemu:dirty-bitmap:x"; BITMAPS_MAX + 1]));
    let stream = [flags(3), option(option::STRUCTURED_REPLY, &[]), bitmaps].concat();
    assert_eq!(kinds(&talk(&stream, &[9]).0)[1..], [(option::SET_META_CONTEXT, answer::ERR_TOO_BIG)]);
    // A list that is longer than its data.
    let mut short = queries(IMAGE, &["base:allocation"]);
    short.pop();
    let stream = [flags(3), option(option::SET_META_CONTEXT, &short)].concat();
    assert_eq!(kinds(&talk(&stream, &[9]).0), [(option::SET_META_CONTEXT, answer::ERR_INVALID)]);
}

/// One step of a handshake, with bytes that come at once.
fn say(handshake: &mut Handshake, bytes: &[u8]) -> (Vec<(u32, u32)>, Next) {
    let (mut inbox, mut out) = (Inbox::default(), Vec::new());
    inbox.push(IoBuf::copy_of(bytes).unwrap());
    let next = handshake.step(&mut inbox, &mut out);
    (kinds(&out), next)
}

fn requiring_tls() -> Handshake {
    let mut handshake = Handshake::requiring_tls(&mut Vec::new());
    assert_eq!(say(&mut handshake, &flags(3)), (vec![], Next::Bytes));
    handshake
}

#[test]
fn before_tls_nobody_is_asked_and_nothing_is_agreed() {
    let mut handshake = requiring_tls();
    let (told, next) = say(&mut handshake, &[&usual()[4..], &option(option::RECONNECT, b"i")].concat());
    assert_eq!((told.len(), next), (7, Next::Bytes));
    assert!(told.iter().all(|(_, kind)| *kind == answer::ERR_TLS_REQD), "{told:?}");
    let invalid = (vec![(option::STARTTLS, answer::ERR_INVALID)], Next::Bytes);
    assert_eq!(say(&mut handshake, &option(option::STARTTLS, b"x")), invalid);
    let start = option(option::STARTTLS, &[]);
    assert_eq!(say(&mut handshake, &start), (vec![(option::STARTTLS, answer::ACK)], Next::StartTls));
    assert!(!handshake.is_structured());
    assert_eq!(say(&mut handshake, &start), invalid);
    assert_eq!(
        say(&mut handshake, &option(option::GO, &export_request(IMAGE, &[]))).1,
        Next::Open(IMAGE.to_owned())
    );
}

#[test]
fn before_tls_a_client_may_leave_but_not_take_the_old_way_in() {
    assert_eq!(say(&mut requiring_tls(), &option(option::ABORT, &[])).1, Next::End);
    let old = say(&mut requiring_tls(), &option(option::EXPORT_NAME, IMAGE.as_bytes()));
    assert_eq!(old, (vec![], Next::Refuse("it has not started TLS")));
}

#[test]
fn bytes_ahead_of_tls_end_the_connection() {
    for ahead in [option(option::GO, &export_request(IMAGE, &[])), vec![0]] {
        let stream = [option(option::STARTTLS, &[]), ahead].concat();
        assert_eq!(say(&mut requiring_tls(), &stream), (vec![], Next::Refuse("bytes ahead of TLS")));
    }
}

#[test]
fn without_keys_tls_is_declined_and_the_client_may_go_on() {
    let stream =
        [flags(3), option(option::STARTTLS, &[]), option(option::GO, &export_request(IMAGE, &[]))].concat();
    let (out, next) = talk(&stream, &[usize::MAX]);
    assert_eq!(
        (kinds(&out)[0], next),
        ((option::STARTTLS, answer::ERR_UNSUP), Next::Transmit(Agreed::default()))
    );
}

proptest! {
    #[test]
    fn it_does_not_matter_how_the_stream_is_cut(cuts in prop::collection::vec(1usize..50, 1..8)) {
        prop_assert_eq!(talk(&usual(), &cuts), talk(&usual(), &[usize::MAX]));
    }

    #[test]
    fn no_stream_makes_a_handshake_panic(
        parts in prop::collection::vec((0u32..12, prop::collection::vec(any::<u8>(), 0..40)), 0..20),
        at in any::<prop::sample::Index>(),
        byte in any::<u8>(),
    ) {
        let mut stream = flags(3);
        parts.iter().for_each(|(number, data)| stream.extend(option(*number, data)));
        *at.get_mut(&mut stream) = byte;
        talk(&stream, &[17]);
    }
}
