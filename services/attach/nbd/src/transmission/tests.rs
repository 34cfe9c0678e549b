use super::*;
use proptest::prelude::*;
use wire::fields::Fields;

const IMAGE_BYTES: usize = 2 << 20;

/// An image in memory. Operations take effect at once and complete when the test says so.
struct Memory {
    bytes: Vec<u8>,
    done: VecDeque<(Piece, Option<IoBuf>)>,
    /// Reads, writes and buffers are refused while this counts down to a multiple of three.
    moody: u32,
    read_only: bool,
    removed: bool,
}

impl Memory {
    fn new() -> Self {
        let bytes = vec![7; IMAGE_BYTES];
        Self { bytes, done: VecDeque::new(), moody: 0, read_only: false, removed: false }
    }

    fn refuses(&mut self) -> bool {
        self.moody = self.moody.saturating_sub(1);
        !self.moody.is_multiple_of(3)
    }

    fn range(&mut self, offset: u64, len: u64) -> &mut [u8] {
        &mut self.bytes[offset as usize..(offset + len) as usize]
    }
}

impl Storage for Memory {
    fn size(&self) -> Result<u64, Problem> {
        if self.removed { Err(Problem::Removed) } else { Ok(self.bytes.len() as u64) }
    }
    fn is_read_only(&self) -> bool {
        self.read_only
    }
    fn now_ns(&self) -> u64 {
        0
    }
    fn has_room(&self, _: usize, in_flight: usize) -> bool {
        in_flight < IMAGE_BYTES
    }
    fn buffer(&mut self, len: usize) -> Option<IoBuf> {
        if self.refuses() { None } else { IoBuf::heap(len).ok() }
    }
    fn submit(&mut self, op: Op, piece: Piece) -> Result<(), Declined> {
        let buf = match op {
            op @ (Op::Read { .. } | Op::Write { .. }) if self.refuses() => return Err(Declined::Busy(op)),
            Op::Read { offset, mut buf } => {
                let len = buf.len() as u64;
                buf.as_mut_slice().unwrap().copy_from_slice(self.range(offset, len));
                Some(buf)
            }
            Op::Write { offset, buf } => {
                self.range(offset, buf.len() as u64).copy_from_slice(buf.as_slice());
                Some(buf)
            }
            Op::Written { offset, mut buf } => {
                let blocks = self.bytes[offset as usize..].chunks(4096);
                for (byte, block) in buf.as_mut_slice().unwrap().iter_mut().zip(blocks) {
                    *byte = u8::from(block.iter().any(|byte| *byte != 0));
                }
                Some(buf)
            }
            Op::Discard { offset, len } | Op::WriteZeroes { offset, len } => {
                assert!(offset % 512 == 0 && len % 512 == 0 && len > 0);
                self.range(offset, len).fill(0);
                None
            }
            other => panic!("{other:?}"),
        };
        self.done.push_back((piece, buf));
        Ok(())
    }
}

fn request(command: u16, flags: u16, cookie: u64, offset: u64, len: u32) -> Vec<u8> {
    let mut bytes = proto::REQUEST_MAGIC.to_be_bytes().to_vec();
    bytes.extend_from_slice(&flags.to_be_bytes());
    bytes.extend_from_slice(&command.to_be_bytes());
    bytes.extend_from_slice(&cookie.to_be_bytes());
    bytes.extend_from_slice(&offset.to_be_bytes());
    bytes.extend_from_slice(&len.to_be_bytes());
    bytes
}

/// A reply: whose, which error, and the rest.
type Reply = (u64, u32, Vec<u8>);

fn collect(out: &mut Outbox) -> Vec<u8> {
    let mut all = Vec::new();
    out.drain(|piece| {
        match piece {
            crate::outbox::Piece::Small(bytes) => all.extend_from_slice(bytes),
            crate::outbox::Piece::Large(buf) => all.extend_from_slice(buf.as_slice()),
        }
        Ok(())
    })
    .unwrap();
    all
}

/// Reads replies; those of reads without structure need to be asked for by length.
fn replies(bytes: &[u8], simple_len: impl Fn(u64) -> usize) -> Vec<Reply> {
    let (mut fields, mut all) = (Fields(bytes), Vec::new());
    while !fields.0.is_empty() {
        if fields.u32() == Some(proto::SIMPLE_REPLY_MAGIC) {
            let (errno, cookie) = (fields.u32().unwrap(), fields.u64().unwrap());
            let len = if errno == 0 { simple_len(cookie) } else { 0 };
            all.push((cookie, errno, fields.bytes(len).unwrap().to_vec()));
            continue;
        }
        assert_eq!(fields.u16(), Some(chunk::DONE));
        let (kind, cookie, len) = (fields.u16().unwrap(), fields.u64().unwrap(), fields.u32().unwrap());
        let mut data = Fields(fields.bytes(len as usize).unwrap());
        match kind {
            chunk::ERROR => {
                let errno = data.u32().unwrap();
                let text = data.u16().unwrap();
                all.push((cookie, errno, data.bytes(text.into()).unwrap().to_vec()));
            }
            chunk::OFFSET_DATA => {
                data.u64().unwrap();
                all.push((cookie, 0, data.0.to_vec()));
            }
            _ => all.push((cookie, 0, data.0.to_vec())),
        }
    }
    all
}

/// Sends a stream in cuts, and completes operations now and then. The replies, by number.
fn talk(memory: &mut Memory, agreed: Agreed, stream: &[u8], cuts: &[usize]) -> Vec<u8> {
    let (mut inbox, mut out) = (Inbox::default(), Outbox::default());
    let mut transmission = Transmission::new(agreed);
    let (mut rest, mut cuts) = (stream, cuts.iter().cycle());
    let mut all = Vec::new();
    for turn in 0.. {
        // The stream may come byte by byte.
        assert!(turn < stream.len() + 1_000_000, "it does not continue");
        let progress = transmission.step(&mut inbox, memory, &mut out);
        all.extend(collect(&mut out));
        match progress {
            Progress::Taken => assert!(inbox.is_empty(), "bytes are kept while more are waited for"),
            Progress::Stalled => {}
            Progress::Refuse(why) => panic!("{why}"),
        }
        if inbox.is_empty() && !rest.is_empty() {
            let (now, later) = rest.split_at(rest.len().min(*cuts.next().unwrap()));
            inbox.push(IoBuf::copy_of(now).unwrap());
            rest = later;
        } else if let Some((piece, buf)) = memory.done.pop_back() {
            transmission.done(piece, Ok(()), buf, &mut out);
        } else if progress == Progress::Taken && rest.is_empty() {
            break;
        }
    }
    all.extend(collect(&mut out));
    transmission.end();
    assert!(transmission.has_ended() && transmission.bytes == 0, "something is left");
    all
}

const PLAIN: Agreed =
    Agreed { structured: false, allocation: false, bitmaps: [None; crate::limits::BITMAPS_MAX] };
const STRUCTURED: Agreed = Agreed { structured: true, allocation: true, ..PLAIN };

#[derive(Clone, Debug)]
struct Wanted {
    command: u16,
    block: u64,
    blocks: u64,
}

fn wanted() -> impl Strategy<Value = Wanted> {
    let blocks = (IMAGE_BYTES / 4096) as u64;
    (prop::sample::select(vec![0u16, 0, 1, 1, 4, 6]), 0..blocks, prop_oneof![1u64..4, 1u64..200])
        .prop_map(move |(command, block, len)| Wanted { command, block, blocks: len.min(blocks - block) })
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]
    #[test]
    fn every_request_is_answered_once_and_right_however_the_stream_is_cut(
        requests in prop::collection::vec(wanted(), 1..20),
        cuts in prop::collection::vec(prop_oneof![1usize..100, 4000usize..100_000], 1..6),
        moody in 0u32..2000,
        structured in any::<bool>(),
    ) {
        let (mut model, mut stream, mut due) = (vec![7u8; IMAGE_BYTES], Vec::new(), Vec::new());
        for (cookie, Wanted { command, block, blocks }) in requests.iter().enumerate() {
            let (at, len) = ((block * 4096) as usize, (blocks * 4096) as usize);
            stream.extend(request(*command, 0, cookie as u64, at as u64, len as u32));
            let place = &mut model[at..at + len];
            due.push((cookie as u64, 0, if *command == 0 { place.to_vec() } else { Vec::new() }));
            match command {
                1 => {
                    let data: Vec<u8> = (0..len).map(|i| (i / 4096 + cookie * 31 + i) as u8).collect();
                    place.copy_from_slice(&data);
                    stream.extend(data);
                }
                4 | 6 => place.fill(0),
                _ => {}
            }
        }
        let mut memory = Memory { moody, ..Memory::new() };
        let agreed = if structured { STRUCTURED } else { PLAIN };
        let out = talk(&mut memory, agreed, &stream, &cuts);
        let mut got = replies(&out, |cookie| due[cookie as usize].2.len());
        got.sort();
        prop_assert!(got == due, "replies differ");
        prop_assert!(memory.bytes == model, "the image differs");
    }

    #[test]
    fn no_stream_makes_it_panic(
        heads in prop::collection::vec((0u16..10, any::<u16>(), any::<u64>(), any::<u32>()), 0..10),
        tail in prop::collection::vec(any::<u8>(), 0..64),
    ) {
        let mut memory = Memory::new();
        let mut inbox = Inbox::default();
        let mut transmission = Transmission::new(STRUCTURED);
        let mut stream: Vec<u8> = heads
            .iter()
            .flat_map(|(command, flags, offset, len)| request(*command, *flags, 1, *offset, *len))
            .collect();
        stream.extend(&tail);
        inbox.push(IoBuf::copy_of(&stream).unwrap());
        transmission.step(&mut inbox, &mut memory, &mut Outbox::default());
    }
}

/// The one reply to one request: its error and its text.
fn ask(memory: &mut Memory, agreed: Agreed, stream: &[u8]) -> (u32, String) {
    let out = talk(memory, agreed, stream, &[usize::MAX]);
    let [(_, errno, text)] = &replies(&out, |_| 0)[..] else { panic!("not one reply") };
    (*errno, String::from_utf8_lossy(text).into_owned())
}

#[test]
fn what_cannot_be_is_refused_with_the_protocols_number_and_a_reason() {
    let end = IMAGE_BYTES as u64;
    let block = [1; 4096];
    let write = |offset, len: u32| [request(1, 0, 1, offset, len), vec![1; len as usize]].concat();
    for (stream, errno, says) in [
        (request(0, 0, 1, end, 4096), 22, "ends at 2097152"),
        (request(4, 0, 1, end, 4096), 22, "ends at"),
        (request(0, 0, 1, u64::MAX - 4095, 4096), 22, "ends at"),
        (write(end - 4096, 8192), 28, "ends at"),
        (request(6, 0, 1, end - 4096, 8192), 28, "ends at"),
        (request(0, 0, 1, 100, 4096), 22, "multiples"),
        (write(0, 100), 22, "multiples"),
        (request(0, 0, 1, 0, 0), 22, "zero"),
        (request(0, 0, 1, 0, (32 << 20) + 4096), 75, "longer"),
        (write(0, (32 << 20) + 4096), 22, "longer"),
        (request(9, 0, 1, 0, 4096), 22, "unknown"),
        (request(0, 1 << 9, 1, 0, 4096), 22, "flag"),
        (request(4, proto::command_flag::NO_HOLE, 1, 0, 4096), 22, "flag"),
    ] {
        let (got, text) = ask(&mut Memory::new(), STRUCTURED, &stream);
        assert!(got == errno && text.contains(says), "{:?}: {got} {text}", Request::decode(&stream));
        // Only structured replies have a number of their own for reads that are too long.
        let plain = if errno == 75 { 22 } else { errno };
        assert_eq!(ask(&mut Memory::new(), PLAIN, &stream), (plain, String::new()));
    }
    assert_eq!(ask(&mut Memory::new(), PLAIN, &request(7, 0, 1, 0, 4096)).0, 22);
    let mut memory = Memory { read_only: true, ..Memory::new() };
    assert_eq!(ask(&mut memory, PLAIN, &[&request(1, 0, 1, 0, 4096)[..], &block].concat()).0, 1);
    let mut memory = Memory { removed: true, ..Memory::new() };
    let (errno, text) = ask(&mut memory, STRUCTURED, &request(3, 0, 1, 0, 0));
    assert_eq!((errno, text.as_str()), (108, "the image was removed"));
}

#[test]
fn block_status_names_the_whole_range() {
    let out = talk(&mut Memory::new(), STRUCTURED, &request(7, 0, 5, 4096, 8192), &[3]);
    let data = [proto::ALLOCATION_ID, 8192, 0].map(u32::to_be_bytes).concat();
    assert_eq!(replies(&out, |_| 0), [(5, 0, data)]);
}

#[test]
fn a_client_that_ends_gets_its_answers_and_what_it_sends_later_is_not_looked_at() {
    let stream = [request(0, 0, 1, 0, 4096), request(2, 0, 2, 0, 0), b"anything at all".to_vec()].concat();
    let (mut inbox, mut out, mut memory) = (Inbox::default(), Outbox::default(), Memory::new());
    inbox.push(IoBuf::copy_of(&stream).unwrap());
    let mut transmission = Transmission::new(PLAIN);
    assert_eq!(transmission.step(&mut inbox, &mut memory, &mut out), Progress::Taken);
    assert!(inbox.is_empty() && !transmission.has_ended() && out.is_empty());
    let (piece, buf) = memory.done.pop_front().unwrap();
    transmission.done(piece, Ok(()), buf, &mut out);
    assert!(transmission.has_ended());
    assert_eq!(replies(&collect(&mut out), |_| 4096), [(1, 0, vec![7; 4096])]);
}

#[test]
fn a_client_that_sends_without_end_is_not_read_on() {
    let (mut inbox, mut memory) = (Inbox::default(), Memory::new());
    let flood = request(0, 0, 1, 0, 4096).repeat(2 * REQUESTS_MAX);
    inbox.push(IoBuf::copy_of(&flood).unwrap());
    let mut transmission = Transmission::new(PLAIN);
    assert_eq!(transmission.step(&mut inbox, &mut memory, &mut Outbox::default()), Progress::Stalled);
    assert!(memory.done.len() == REQUESTS_MAX && !inbox.is_empty());
}

/// An image of which some parts fail, at once or later, and are then not carried out.
struct Faulty {
    memory: Memory,
    /// What becomes of the next parts.
    fates: VecDeque<Fate>,
    results: VecDeque<(Piece, Result<(), Problem>, Option<IoBuf>)>,
    has_failed: bool,
    now_ns: u64,
}

#[derive(Clone, Copy, Debug)]
enum Fate {
    Done,
    Refused,
    Failed,
    NoSpace,
}

impl Storage for Faulty {
    fn size(&self) -> Result<u64, Problem> {
        self.memory.size()
    }
    fn is_read_only(&self) -> bool {
        false
    }
    fn now_ns(&self) -> u64 {
        self.now_ns
    }
    fn has_room(&self, _: usize, _: usize) -> bool {
        true
    }
    fn buffer(&mut self, len: usize) -> Option<IoBuf> {
        IoBuf::heap(len).ok()
    }
    fn submit(&mut self, op: Op, piece: Piece) -> Result<(), Declined> {
        let problem = match self.fates.pop_front().unwrap_or(Fate::Done) {
            Fate::Refused => {
                self.has_failed = true;
                return Err(Declined::Failed(Problem::Removed));
            }
            Fate::Failed => {
                self.has_failed = true;
                Problem::Io(client::IoError::Corrupt)
            }
            Fate::NoSpace if !matches!(op, Op::Read { .. }) => Problem::NoSpace,
            Fate::NoSpace | Fate::Done => {
                self.memory.submit(op, piece)?;
                self.results.extend(self.memory.done.drain(..).map(|(piece, buf)| (piece, Ok(()), buf)));
                return Ok(());
            }
        };

        let buf = if let Op::Read { buf, .. } | Op::Write { buf, .. } = op { Some(buf) } else { None };
        self.results.push_back((piece, Err(problem), buf));
        Ok(())
    }
}

/// Sends one request, and returns its one reply.
fn ask_faulty(storage: &mut Faulty, agreed: Agreed, stream: &[u8], read_bytes: usize) -> Reply {
    let mut transmission = Transmission::new(agreed);
    let mut inbox = Inbox::default();
    let mut out = Outbox::default();
    inbox.push(IoBuf::copy_of(stream).unwrap());

    while transmission.step(&mut inbox, storage, &mut out) != Progress::Taken || !storage.results.is_empty() {
        storage.now_ns += 1_000_000_000;
        if let Some((piece, result, buf)) = storage.results.pop_back() {
            transmission.done(piece, result, buf, &mut out);
        }
    }

    let [reply] = replies(&collect(&mut out), |_| read_bytes).try_into().unwrap();
    reply
}

#[test]
fn success_is_answered_only_when_every_part_was_carried_out() {
    const FATES: [Fate; 4] = [Fate::Done, Fate::Refused, Fate::Failed, Fate::NoSpace];
    const ENOSPC: u32 = 28;

    // A write has three parts.
    let range = PIECE_BYTES - 4096..2 * PIECE_BYTES + 4096;
    let before = vec![7; 3 * PIECE_BYTES];
    for (command, byte) in [(0, 7), (1, 9), (4, 0), (6, 0)] {
        let mut stream = request(command, 0, 1, range.start as u64, range.len() as u32);
        stream.resize(stream.len() + if command == 1 { range.len() } else { 0 }, byte);
        let mut after = before.clone();
        after[range.clone()].fill(byte);
        let read = if command == 0 { &before[range.clone()] } else { &[] };

        for case in 0..2 * FATES.len().pow(3) {
            let agreed = if case % 2 == 0 { PLAIN } else { STRUCTURED };
            let fates = [2, 8, 32].map(|digit| FATES[case / digit % FATES.len()]);
            let memory = Memory { bytes: before.clone(), ..Memory::new() };
            let mut storage = Faulty {
                memory,
                fates: fates.into(),
                results: VecDeque::new(),
                has_failed: false,
                now_ns: 0,
            };

            let (_, errno, data) = ask_faulty(&mut storage, agreed, &stream, read.len());
            let case = format!("command {command}, {fates:?}, structured: {}", agreed.structured);
            if errno == 0 {
                assert!(!storage.has_failed && storage.memory.bytes == after && data == read, "{case}");
            } else {
                assert!(storage.has_failed || errno == ENOSPC && agreed.structured, "{case}: error {errno}");
            }
        }
    }
}

/// A large image that takes this many operations, and remembers where it was to be zeroed.
#[derive(Default)]
struct Crowded {
    room: u32,
    zeroed: Vec<u64>,
}

impl Storage for Crowded {
    fn size(&self) -> Result<u64, Problem> {
        Ok(1 << 40)
    }
    fn is_read_only(&self) -> bool {
        false
    }
    fn now_ns(&self) -> u64 {
        0
    }
    fn has_room(&self, _: usize, _: usize) -> bool {
        true
    }
    fn buffer(&mut self, len: usize) -> Option<IoBuf> {
        IoBuf::heap(len).ok()
    }
    fn submit(&mut self, op: Op, _: Piece) -> Result<(), Declined> {
        let Some(room) = self.room.checked_sub(1) else { return Err(Declined::Busy(op)) };
        self.room = room;
        if let Op::WriteZeroes { offset, .. } = op {
            self.zeroed.push(offset);
        }
        Ok(())
    }
}

#[test]
fn a_read_in_the_place_of_a_failed_trim_zeroes_nothing() {
    let (mut transmission, mut storage) = (Transmission::new(Agreed::default()), Crowded::default());
    let mut step = |transmission: &mut Transmission, room, bytes: &[u8]| {
        let mut inbox = Inbox::default();
        inbox.push(IoBuf::copy_of(bytes).unwrap());
        storage.room = room;
        transmission.step(&mut inbox, &mut storage, &mut Outbox::default())
    };
    let trims = [0, 1].map(|at| request(4, 0, at, at << 30, 1 << 30)).concat();
    step(&mut transmission, 2 * ZERO_PIECES_MAX, &trims);
    // The first trim waits for room for its next part, and the second fails.
    let out = &mut Outbox::default();
    transmission.done(Piece { request: 0, part: 0 }, Ok(()), None, out);
    for _ in 0..ZERO_PIECES_MAX {
        transmission.done(Piece { request: 1, part: 0 }, Err(Problem::Removed), None, out);
    }
    assert_eq!(step(&mut transmission, 0, &request(0, 0, 2, 5 << 30, 4096)), Progress::Stalled);
    assert_eq!(step(&mut transmission, 2, &[]), Progress::Taken);
    assert_eq!((storage.room, storage.zeroed), (0, vec![]));
}
