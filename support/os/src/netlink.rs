//! Netlink, generic and for routing: messages as bytes, and a socket to the kernel. Numbers are in the machine's own order.

use rustix::io::Errno;
use rustix::net::netlink::{GENERIC, SocketAddrNetlink};
use rustix::net::sockopt::{Timeout, set_socket_timeout};
use rustix::net::{
    AddressFamily, Protocol, RecvFlags, SendFlags, SocketFlags, SocketType, bind, recv, send, socket_with,
};
use std::io;
use std::os::fd::OwnedFd;
use std::time::Duration;

/// Lengths of a message's header, of the one of generic netlink after it, and of an attribute's.
const HEAD_BYTES: usize = 16;
const GENERIC_HEAD_BYTES: usize = 4;
const ATTRIBUTE_HEAD_BYTES: usize = 4;
/// All parts begin at multiples of this.
const ALIGNMENT: usize = 4;
/// Longest answer: the kernel sends no longer ones to buffers of this size.
const ANSWER_BYTES_MAX: usize = 32 << 10;
/// How long an answer may take. The kernel has it before the question has been sent.
const ANSWER_LIMIT: Duration = Duration::from_secs(30);

/// The kinds of messages that say how a request ended, and how a list did.
const OUTCOME: u16 = 2;
const DONE: u16 = 3;
/// Flags of a request whose end is to be told.
const REQUEST_FLAGS: u16 = 1 | 4;
/// Marks an attribute that consists of others.
const NESTED: u16 = 1 << 15;
/// Bits of an attribute's kind that are flags.
const KIND_FLAGS: u16 = 3 << 14;

/// The family that knows the others, its question and its version.
const CONTROLLER: u16 = 16;
const GET_FAMILY: u8 = 3;
const CONTROLLER_VERSION: u8 = 1;
/// The controller's attributes.
const FAMILY_ID: u16 = 1;
const FAMILY_NAME: u16 = 2;
const GROUPS: u16 = 7;
const GROUP_NAME: u16 = 1;
const GROUP_ID: u16 = 2;
/// Groups that a socket can join when it is bound.
const GROUPS_MAX: u32 = 32;

/// Attributes being written.
#[derive(Clone, Default, Debug)]
pub struct Attributes(Vec<u8>);

impl Attributes {
    /// Adds bytes.
    pub fn bytes(mut self, kind: u16, value: &[u8]) -> Self {
        let len = (ATTRIBUTE_HEAD_BYTES + value.len()) as u16;
        self.0.extend_from_slice(&len.to_ne_bytes());
        self.0.extend_from_slice(&kind.to_ne_bytes());
        self.0.extend_from_slice(value);
        self.0.resize(self.0.len().next_multiple_of(ALIGNMENT), 0);
        self
    }
    /// Adds a number of 32 bits.
    pub fn u32(self, kind: u16, value: u32) -> Self {
        self.bytes(kind, &value.to_ne_bytes())
    }
    /// Adds a number of 64 bits.
    pub fn u64(self, kind: u16, value: u64) -> Self {
        self.bytes(kind, &value.to_ne_bytes())
    }
    /// Adds text.
    pub fn text(self, kind: u16, value: &str) -> Self {
        self.bytes(kind, &[value.as_bytes(), &[0]].concat())
    }
    /// All of them, after the fixed part of a message.
    pub fn after(&self, head: &[u8]) -> Vec<u8> {
        [head, &self.0].concat()
    }
    /// Adds attributes as one.
    pub fn nested(self, kind: u16, inner: &Self) -> Self {
        self.bytes(kind | NESTED, &inner.0)
    }
}

/// Reads attributes one by one; ends at the first that is not whole.
#[derive(Clone, Copy, Debug)]
pub struct Reader<'a>(pub &'a [u8]);

impl<'a> Iterator for Reader<'a> {
    type Item = (u16, &'a [u8]);

    fn next(&mut self) -> Option<Self::Item> {
        let len = usize::from(u16_at(self.0, 0)?);
        let kind = u16_at(self.0, 2)? & !KIND_FLAGS;
        let value = self.0.get(ATTRIBUTE_HEAD_BYTES..len)?;
        self.0 = self.0.get(len.next_multiple_of(ALIGNMENT)..).unwrap_or_default();
        Some((kind, value))
    }
}

impl<'a> Reader<'a> {
    /// The first attribute of a kind.
    pub fn get(mut self, kind: u16) -> Option<&'a [u8]> {
        self.find_map(|(found, value)| (found == kind).then_some(value))
    }
}

fn u16_at(bytes: &[u8], at: usize) -> Option<u16> {
    Some(u16::from_ne_bytes(bytes.get(at..at + 2)?.try_into().ok()?))
}

/// A number of 32 bits.
pub fn u32_at(bytes: &[u8], at: usize) -> Option<u32> {
    Some(u32::from_ne_bytes(bytes.get(at..at + 4)?.try_into().ok()?))
}

/// A message that came.
#[derive(Clone, PartialEq, Eq, Debug)]
enum Received<'a> {
    /// A request has ended, well or not.
    Outcome { sequence: u32, result: Result<(), Errno> },
    /// Data.
    Data(&'a [u8]),
}

/// The messages in what came at once.
fn received(mut bytes: &[u8]) -> Vec<Received<'_>> {
    let mut all = Vec::new();
    while let (Some(len), Some(kind), Some(sequence)) = (u32_at(bytes, 0), u16_at(bytes, 4), u32_at(bytes, 8))
    {
        let Some(body) = bytes.get(HEAD_BYTES..len as usize) else { break };
        if kind == OUTCOME || kind == DONE {
            let number = u32_at(body, 0).map_or(0, |number| number as i32);
            let result = if number == 0 { Ok(()) } else { Err(Errno::from_raw_os_error(-number)) };
            all.push(Received::Outcome { sequence, result });
        } else {
            all.push(Received::Data(body));
        }
        bytes = bytes.get((len as usize).next_multiple_of(ALIGNMENT)..).unwrap_or_default();
    }
    all
}

/// A request as bytes.
fn request(kind: u16, flags: u16, sequence: u32, body: &[u8]) -> Vec<u8> {
    let (len, flags) = ((HEAD_BYTES + body.len()) as u32, flags | REQUEST_FLAGS);
    // The zeroes stand for the sender's own number: the kernel knows it.
    [
        &len.to_ne_bytes()[..],
        &kind.to_ne_bytes(),
        &flags.to_ne_bytes(),
        &sequence.to_ne_bytes(),
        &[0; 4],
        body,
    ]
    .concat()
}

/// The command and the attributes in a body of generic netlink.
fn generic(body: &[u8]) -> Option<(u8, &[u8])> {
    Some((*body.first()?, body.get(GENERIC_HEAD_BYTES..)?))
}

/// A part of the kernel that can be talked to.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Family {
    /// Its number, given when its module was loaded.
    id: u16,
    /// The version of its messages.
    version: u8,
}

/// Asks the kernel.
pub struct Socket {
    socket: OwnedFd,
    sequence: u32,
}

impl Socket {
    /// A socket for generic netlink.
    pub fn open() -> io::Result<Self> {
        Ok(Self { socket: bound(Some(GENERIC), 0)?, sequence: 0 })
    }

    /// A socket for addresses and links.
    pub fn routing() -> io::Result<Self> {
        Ok(Self { socket: bound(None, 0)?, sequence: 0 })
    }

    /// Finds a family and the number of one of its groups. `None` where the kernel does not have it.
    pub fn family(
        &mut self,
        name: &str,
        version: u8,
        group: &str,
    ) -> io::Result<Option<(Family, Option<u32>)>> {
        let controller = Family { id: CONTROLLER, version: CONTROLLER_VERSION };
        let answer = match self.ask(controller, GET_FAMILY, &Attributes::default().text(FAMILY_NAME, name)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            answer => answer?,
        };
        let id = Reader(&answer).get(FAMILY_ID).and_then(|id| u16_at(id, 0));
        Ok(id.map(|id| (Family { id, version }, group_id(&answer, group))))
    }

    /// Sends a command to a family and waits for its end; returns the attributes of the answer.
    pub fn ask(&mut self, family: Family, command: u8, attributes: &Attributes) -> io::Result<Vec<u8>> {
        let bodies = self.exchange(family.id, 0, &attributes.after(&[command, family.version, 0, 0]))?;
        Ok(bodies
            .iter()
            .filter_map(|body| generic(body))
            .flat_map(|(_, attributes)| attributes)
            .copied()
            .collect())
    }

    /// Sends a request and waits for its end; returns the bodies of the answers.
    pub fn exchange(&mut self, kind: u16, flags: u16, body: &[u8]) -> io::Result<Vec<Vec<u8>>> {
        self.sequence += 1;
        send(&self.socket, &request(kind, flags, self.sequence, body), SendFlags::empty())?;
        let (mut buffer, mut data) = (vec![0; ANSWER_BYTES_MAX], Vec::new());
        loop {
            let (len, _) = match recv(&self.socket, &mut buffer[..], RecvFlags::empty()) {
                Err(Errno::INTR) => continue,
                came => came?,
            };
            for message in received(buffer.get(..len).unwrap_or_default()) {
                match message {
                    Received::Outcome { sequence, result } if sequence == self.sequence => {
                        return Ok(result.map(|()| data)?);
                    }
                    Received::Outcome { .. } => {}
                    Received::Data(body) => data.push(body.to_vec()),
                }
            }
        }
    }
}

fn group_id(answer: &[u8], name: &str) -> Option<u32> {
    let named = |group: &[u8]| {
        Reader(group).get(GROUP_NAME).is_some_and(|found| found.strip_suffix(&[0]) == Some(name.as_bytes()))
    };
    let (_, group) = Reader(Reader(answer).get(GROUPS)?).find(|(_, group)| named(group))?;
    u32_at(Reader(group).get(GROUP_ID)?, 0)
}

fn bound(protocol: Option<Protocol>, groups: u32) -> io::Result<OwnedFd> {
    let socket = socket_with(AddressFamily::NETLINK, SocketType::RAW, SocketFlags::CLOEXEC, protocol)?;
    bind(&socket, &SocketAddrNetlink::new(0, groups))?;
    set_socket_timeout(&socket, Timeout::Recv, Some(ANSWER_LIMIT))?;
    Ok(socket)
}

/// What a group's listener has heard.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Heard {
    /// Nothing, for as long as it may wait.
    Nothing,
    /// Messages: their commands and attributes.
    Messages(Vec<(u8, Vec<u8>)>),
    /// More than there was room for: some are lost.
    TooMuch,
}

/// Hears what the kernel tells a group.
pub struct Listener(OwnedFd);

impl Listener {
    /// Joins a group. Without a group, or with one whose number is too high to be joined this way, it hears nothing.
    pub fn join(group: Option<u32>) -> io::Result<Self> {
        let bit = group.filter(|group| (1..=GROUPS_MAX).contains(group)).map_or(0, |group| 1 << (group - 1));
        Ok(Self(bound(Some(GENERIC), bit)?))
    }

    /// Waits for messages, at most this long.
    pub fn next(&self, wait: Duration) -> io::Result<Heard> {
        set_socket_timeout(&self.0, Timeout::Recv, Some(wait))?;
        let mut buffer = vec![0; ANSWER_BYTES_MAX];
        match recv(&self.0, &mut buffer[..], RecvFlags::empty()) {
            Ok((len, _)) => {
                let data = received(buffer.get(..len).unwrap_or_default()).into_iter();
                let messages = data.filter_map(|message| match message {
                    Received::Data(body) => {
                        generic(body).map(|(command, attributes)| (command, attributes.to_vec()))
                    }
                    Received::Outcome { .. } => None,
                });
                Ok(Heard::Messages(messages.collect()))
            }
            Err(Errno::AGAIN | Errno::INTR) => Ok(Heard::Nothing),
            Err(Errno::NOBUFS) => Ok(Heard::TooMuch),
            Err(error) => Err(error.into()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn a_request_has_its_parts_where_the_kernel_looks() {
        let attributes = Attributes::default().text(2, "nbd").u32(9, 7);
        let bytes = request(16, 0, 5, &attributes.after(&[3, 1, 0, 0]));
        assert_eq!(u32_at(&bytes, 0), Some(bytes.len() as u32));
        assert_eq!((u16_at(&bytes, 4), u16_at(&bytes, 6), u32_at(&bytes, 8)), (Some(16), Some(5), Some(5)));
        assert_eq!(bytes.get(16..20), Some(&[3, 1, 0, 0][..]));
        assert_eq!(bytes.get(24..28), Some(&b"nbd\0"[..]));
        assert_eq!(Reader(&bytes[20..]).get(9), Some(&7u32.to_ne_bytes()[..]));
    }

    #[test]
    fn attributes_of_any_length_are_read_as_written() {
        let inner = Attributes::default().bytes(1, b"12345").u64(2, 1 << 40);
        let all = Attributes::default().bytes(3, b"x").nested(4, &inner).u32(5, 6);
        let kinds: Vec<(u16, usize)> = Reader(&all.0).map(|(kind, value)| (kind, value.len())).collect();
        assert_eq!(kinds, [(3, 1), (4, inner.0.len()), (5, 4)]);
        let nested = Reader(&all.0).get(4).unwrap();
        assert_eq!(Reader(nested).get(2), Some(&(1u64 << 40).to_ne_bytes()[..]));
    }

    #[test]
    fn a_refusal_is_an_error_and_a_group_is_found_by_its_name() {
        let mut bytes = 36u32.to_ne_bytes().to_vec();
        bytes.extend([OUTCOME.to_ne_bytes(), [0, 0]].concat());
        bytes.extend([7u32.to_ne_bytes(), [0; 4], (-22i32).to_ne_bytes()].concat());
        bytes.extend([0; 16]);
        assert_eq!(received(&bytes), [Received::Outcome { sequence: 7, result: Err(Errno::INVAL) }]);

        bytes[4..6].copy_from_slice(&DONE.to_ne_bytes());
        bytes[16..20].fill(0);
        assert_eq!(received(&bytes), [Received::Outcome { sequence: 7, result: Ok(()) }]);

        let group = |name: &str, id| Attributes::default().text(GROUP_NAME, name).u32(GROUP_ID, id);
        let groups = Attributes::default().nested(1, &group("other", 3)).nested(2, &group("dead", 9));
        let answer = Attributes::default().bytes(FAMILY_ID, &[9, 0]).nested(GROUPS, &groups);
        assert_eq!((group_id(&answer.0, "dead"), group_id(&answer.0, "dea")), (Some(9), None));
    }

    proptest! {
        #[test]
        fn nothing_that_comes_makes_the_reader_panic(bytes in prop::collection::vec(any::<u8>(), 0..96)) {
            let _ = received(&bytes);
            let _ = Reader(&bytes).count();
            let _ = group_id(&bytes, "x");
        }
    }
}
