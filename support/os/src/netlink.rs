//! Generic and routing netlink: the encoding of messages, and sockets to the kernel. Numbers are in native byte order, and
//! constants are named as in `linux/netlink.h` and `linux/genetlink.h`.

use rustix::io::Errno;
use rustix::net::netlink::{GENERIC, SOCK_DIAG, SocketAddrNetlink};
use rustix::net::sockopt::{Timeout, set_socket_timeout};
use rustix::net::{
    AddressFamily, Protocol, RecvFlags, SendFlags, SocketFlags, SocketType, bind, recv, send, socket_with,
};
use std::io;
use std::os::fd::OwnedFd;
use std::time::Duration;

const NLMSG_HDRLEN: usize = 16;
const GENL_HDRLEN: usize = 4;
const NLA_HDRLEN: usize = 4;
/// Messages and attributes both begin at multiples of this.
const NLMSG_ALIGNTO: usize = 4;
/// The size of the receive buffer. The kernel sends no longer datagrams to a buffer of this size.
const REPLY_BYTES_MAX: usize = 32 << 10;
/// How long a reply may take. Normally the kernel has queued it before `send` returns.
const REPLY_TIMEOUT: Duration = Duration::from_secs(30);

// The offsets of fields in `struct nlmsghdr` and `struct nlattr`.
const NLMSG_LEN_OFFSET: usize = 0;
const NLMSG_TYPE_OFFSET: usize = 4;
const NLMSG_SEQ_OFFSET: usize = 8;
const NLA_LEN_OFFSET: usize = 0;
const NLA_TYPE_OFFSET: usize = 2;

/// Ends a request. With an error number of 0 it is the acknowledgement.
const NLMSG_ERROR: u16 = 2;
/// Ends a dump.
const NLMSG_DONE: u16 = 3;

const NLM_F_REQUEST: u16 = 1;
const NLM_F_ACK: u16 = 4;

const NLA_F_NESTED: u16 = 1 << 15;
const NLA_F_NET_BYTEORDER: u16 = 1 << 14;
const NLA_TYPE_MASK: u16 = !(NLA_F_NESTED | NLA_F_NET_BYTEORDER);

/// The controller, which is the family that resolves the names of the others.
const GENL_ID_CTRL: u16 = 16;
const CTRL_CMD_GETFAMILY: u8 = 3;
const CONTROLLER_VERSION: u8 = 1;
const CTRL_ATTR_FAMILY_ID: u16 = 1;
const CTRL_ATTR_FAMILY_NAME: u16 = 2;
const CTRL_ATTR_MCAST_GROUPS: u16 = 7;
const CTRL_ATTR_MCAST_GRP_NAME: u16 = 1;
const CTRL_ATTR_MCAST_GRP_ID: u16 = 2;

/// The highest multicast group that fits the bit mask of `bind`.
const GROUPS_MAX: u32 = 32;

/// A builder of a list of attributes.
#[derive(Clone, Default, Debug)]
pub struct Attributes(Vec<u8>);

impl Attributes {
    pub fn bytes(mut self, kind: u16, value: &[u8]) -> Self {
        let len = (NLA_HDRLEN + value.len()) as u16;
        self.0.extend_from_slice(&len.to_ne_bytes());
        self.0.extend_from_slice(&kind.to_ne_bytes());
        self.0.extend_from_slice(value);
        self.0.resize(self.0.len().next_multiple_of(NLMSG_ALIGNTO), 0);
        self
    }

    pub fn u32(self, kind: u16, value: u32) -> Self {
        self.bytes(kind, &value.to_ne_bytes())
    }

    pub fn u64(self, kind: u16, value: u64) -> Self {
        self.bytes(kind, &value.to_ne_bytes())
    }

    /// Adds a string with its terminating NUL.
    pub fn text(self, kind: u16, value: &str) -> Self {
        self.bytes(kind, &[value.as_bytes(), &[0]].concat())
    }

    /// Returns a message body: the fixed `head`, followed by the attributes.
    pub fn after(&self, head: &[u8]) -> Vec<u8> {
        [head, &self.0].concat()
    }

    /// Adds an attribute that contains others.
    pub fn nested(self, kind: u16, inner: &Self) -> Self {
        self.bytes(kind | NLA_F_NESTED, &inner.0)
    }
}

/// Iterates over attributes as pairs of type and value. It ends at the first one that is truncated.
#[derive(Clone, Copy, Debug)]
pub struct AttributeReader<'a>(pub &'a [u8]);

impl<'a> Iterator for AttributeReader<'a> {
    type Item = (u16, &'a [u8]);

    fn next(&mut self) -> Option<Self::Item> {
        let len = usize::from(u16_at(self.0, NLA_LEN_OFFSET)?);
        let kind = u16_at(self.0, NLA_TYPE_OFFSET)? & NLA_TYPE_MASK;
        let value = self.0.get(NLA_HDRLEN..len)?;

        // The last attribute may lack its padding.
        self.0 = self.0.get(len.next_multiple_of(NLMSG_ALIGNTO)..).unwrap_or_default();
        Some((kind, value))
    }
}

impl<'a> AttributeReader<'a> {
    /// The first attribute of a kind.
    pub fn get(mut self, kind: u16) -> Option<&'a [u8]> {
        let (_, value) = self.find(|(found, _)| *found == kind)?;
        Some(value)
    }
}

fn u16_at(bytes: &[u8], offset: usize) -> Option<u16> {
    Some(u16::from_ne_bytes(bytes.get(offset..offset + 2)?.try_into().ok()?))
}

pub fn u32_at(bytes: &[u8], offset: usize) -> Option<u32> {
    Some(u32::from_ne_bytes(bytes.get(offset..offset + 4)?.try_into().ok()?))
}

/// A message from the kernel.
#[derive(Clone, PartialEq, Eq, Debug)]
enum Message<'a> {
    /// A request has ended, with success or an error.
    Outcome {
        sequence: u32,
        result: Result<(), Errno>,
    },
    Data(&'a [u8]),
}

/// Splits a datagram into its messages. It stops at the first one that is truncated.
fn parse_messages(mut bytes: &[u8]) -> Vec<Message<'_>> {
    let mut all = Vec::new();
    while let Some(len) = u32_at(bytes, NLMSG_LEN_OFFSET)
        && let Some(kind) = u16_at(bytes, NLMSG_TYPE_OFFSET)
        && let Some(sequence) = u32_at(bytes, NLMSG_SEQ_OFFSET)
    {
        let Some(body) = bytes.get(NLMSG_HDRLEN..len as usize) else { break };
        if kind == NLMSG_ERROR || kind == NLMSG_DONE {
            let result = match u32_at(body, 0) {
                None | Some(0) => Ok(()),
                Some(negative_errno) => Err(Errno::from_raw_os_error(-(negative_errno as i32))),
            };
            all.push(Message::Outcome { sequence, result });
        } else {
            all.push(Message::Data(body));
        }

        bytes = bytes.get((len as usize).next_multiple_of(NLMSG_ALIGNTO)..).unwrap_or_default();
    }
    all
}

fn encode_request(kind: u16, flags: u16, sequence: u32, body: &[u8]) -> Vec<u8> {
    let len = NLMSG_HDRLEN + body.len();
    let flags = flags | NLM_F_REQUEST | NLM_F_ACK;
    // The kernel knows the sender's port without being told.
    let port_id = 0u32;

    let mut message = Vec::with_capacity(len);
    message.extend_from_slice(&(len as u32).to_ne_bytes());
    message.extend_from_slice(&kind.to_ne_bytes());
    message.extend_from_slice(&flags.to_ne_bytes());
    message.extend_from_slice(&sequence.to_ne_bytes());
    message.extend_from_slice(&port_id.to_ne_bytes());
    message.extend_from_slice(body);
    message
}

/// The command and the attributes in a body of generic netlink.
fn parse_generic(body: &[u8]) -> Option<(u8, &[u8])> {
    Some((*body.first()?, body.get(GENL_HDRLEN..)?))
}

/// A generic netlink family.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Family {
    /// The number that the family was given when its module was loaded.
    id: u16,
    /// The version of its messages.
    version: u8,
}

/// A socket for requests to the kernel.
pub struct Socket {
    socket: OwnedFd,
    sequence: u32,
}

impl Socket {
    /// A socket for generic netlink.
    pub fn open() -> io::Result<Self> {
        Ok(Self { socket: bind_socket(Some(GENERIC), 0)?, sequence: 0 })
    }

    /// A socket for addresses and links.
    pub fn routing() -> io::Result<Self> {
        Ok(Self { socket: bind_socket(None, 0)?, sequence: 0 })
    }

    /// A socket for lists of other sockets.
    pub fn diagnostics() -> io::Result<Self> {
        Ok(Self { socket: bind_socket(Some(SOCK_DIAG), 0)?, sequence: 0 })
    }

    /// Resolves a family and one of its multicast groups. Returns `None` if the kernel does not have the family.
    pub fn family(
        &mut self,
        name: &str,
        version: u8,
        group: &str,
    ) -> io::Result<Option<(Family, Option<u32>)>> {
        let controller = Family { id: GENL_ID_CTRL, version: CONTROLLER_VERSION };
        let reply = match self.call(
            controller,
            CTRL_CMD_GETFAMILY,
            &Attributes::default().text(CTRL_ATTR_FAMILY_NAME, name),
        ) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            reply => reply?,
        };

        let id = AttributeReader(&reply).get(CTRL_ATTR_FAMILY_ID).and_then(|id| u16_at(id, 0));
        Ok(id.map(|id| (Family { id, version }, group_id(&reply, group))))
    }

    /// Sends a command to a family and waits for its end; returns the attributes of the answer.
    pub fn call(&mut self, family: Family, command: u8, attributes: &Attributes) -> io::Result<Vec<u8>> {
        // This is `struct genlmsghdr`, whose last two bytes are reserved.
        let head = [command, family.version, 0, 0];
        let bodies = self.exchange(family.id, 0, &attributes.after(&head))?;

        let mut reply = Vec::new();
        for body in &bodies {
            if let Some((_, attributes)) = parse_generic(body) {
                reply.extend_from_slice(attributes);
            }
        }
        Ok(reply)
    }

    /// Sends a request and waits for its end; returns the bodies of the answers.
    pub fn exchange(&mut self, kind: u16, flags: u16, body: &[u8]) -> io::Result<Vec<Vec<u8>>> {
        self.sequence += 1;
        send(&self.socket, &encode_request(kind, flags, self.sequence, body), SendFlags::empty())?;

        let mut buffer = vec![0; REPLY_BYTES_MAX];
        let mut data = Vec::new();
        loop {
            let (len, _) = match recv(&self.socket, &mut buffer[..], RecvFlags::empty()) {
                Err(Errno::INTR) => continue,
                result => result?,
            };

            for message in parse_messages(&buffer[..len]) {
                match message {
                    Message::Outcome { sequence, result } if sequence == self.sequence => {
                        result?;
                        return Ok(data);
                    }
                    Message::Outcome { .. } => {}
                    Message::Data(body) => data.push(body.to_vec()),
                }
            }
        }
    }
}

fn group_id(reply: &[u8], name: &str) -> Option<u32> {
    let groups = AttributeReader(reply).get(CTRL_ATTR_MCAST_GROUPS)?;
    for (_, group) in AttributeReader(groups) {
        let Some(group_name) = AttributeReader(group).get(CTRL_ATTR_MCAST_GRP_NAME) else { continue };
        if group_name.strip_suffix(&[0]) == Some(name.as_bytes()) {
            return u32_at(AttributeReader(group).get(CTRL_ATTR_MCAST_GRP_ID)?, 0);
        }
    }
    None
}

fn bind_socket(protocol: Option<Protocol>, groups: u32) -> io::Result<OwnedFd> {
    let socket = socket_with(AddressFamily::NETLINK, SocketType::RAW, SocketFlags::CLOEXEC, protocol)?;
    bind(&socket, &SocketAddrNetlink::new(0, groups))?;
    set_socket_timeout(&socket, Timeout::Recv, Some(REPLY_TIMEOUT))?;
    Ok(socket)
}

/// The result of waiting for multicast messages.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Notifications {
    /// The wait has timed out, or was interrupted.
    Nothing,
    /// The command and the attributes of each message.
    Messages(Vec<(u8, Vec<u8>)>),
    /// The socket's buffer has overflowed, so messages were lost.
    Overrun,
}

/// A socket that receives the messages of a multicast group.
pub struct Listener(OwnedFd);

impl Listener {
    /// Joins a group. Without a group, or with one whose number is too high to be joined this way, it hears nothing.
    pub fn join(group: Option<u32>) -> io::Result<Self> {
        let mask = match group {
            Some(group @ 1..=GROUPS_MAX) => 1 << (group - 1),
            _ => 0,
        };
        Ok(Self(bind_socket(Some(GENERIC), mask)?))
    }

    /// Waits for messages, at most this long.
    pub fn next(&self, wait: Duration) -> io::Result<Notifications> {
        set_socket_timeout(&self.0, Timeout::Recv, Some(wait))?;
        let mut buffer = vec![0; REPLY_BYTES_MAX];
        let len = match recv(&self.0, &mut buffer[..], RecvFlags::empty()) {
            Ok((len, _)) => len,
            Err(Errno::AGAIN | Errno::INTR) => return Ok(Notifications::Nothing),
            Err(Errno::NOBUFS) => return Ok(Notifications::Overrun),
            Err(error) => return Err(error.into()),
        };

        let mut messages = Vec::new();
        for message in parse_messages(&buffer[..len]) {
            if let Message::Data(body) = message
                && let Some((command, attributes)) = parse_generic(body)
            {
                messages.push((command, attributes.to_vec()));
            }
        }
        Ok(Notifications::Messages(messages))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn a_request_has_its_parts_where_the_kernel_looks() {
        let attributes = Attributes::default().text(2, "nbd").u32(9, 7);
        let bytes = encode_request(16, 0, 5, &attributes.after(&[3, 1, 0, 0]));
        assert_eq!(u32_at(&bytes, 0), Some(bytes.len() as u32));
        assert_eq!((u16_at(&bytes, 4), u16_at(&bytes, 6), u32_at(&bytes, 8)), (Some(16), Some(5), Some(5)));
        assert_eq!(bytes.get(16..20), Some(&[3, 1, 0, 0][..]));
        assert_eq!(bytes.get(24..28), Some(&b"nbd\0"[..]));
        assert_eq!(AttributeReader(&bytes[20..]).get(9), Some(&7u32.to_ne_bytes()[..]));
    }

    #[test]
    fn attributes_of_any_length_are_read_as_written() {
        let inner = Attributes::default().bytes(1, b"12345").u64(2, 1 << 40);
        let all = Attributes::default().bytes(3, b"x").nested(4, &inner).u32(5, 6);
        let kinds: Vec<(u16, usize)> =
            AttributeReader(&all.0).map(|(kind, value)| (kind, value.len())).collect();
        assert_eq!(kinds, [(3, 1), (4, inner.0.len()), (5, 4)]);
        let nested = AttributeReader(&all.0).get(4).unwrap();
        assert_eq!(AttributeReader(nested).get(2), Some(&(1u64 << 40).to_ne_bytes()[..]));
    }

    #[test]
    fn a_refusal_is_an_error_and_a_group_is_found_by_its_name() {
        let mut bytes = 36u32.to_ne_bytes().to_vec();
        bytes.extend([NLMSG_ERROR.to_ne_bytes(), [0, 0]].concat());
        bytes.extend([7u32.to_ne_bytes(), [0; 4], (-22i32).to_ne_bytes()].concat());
        bytes.extend([0; 16]);
        assert_eq!(parse_messages(&bytes), [Message::Outcome { sequence: 7, result: Err(Errno::INVAL) }]);

        bytes[4..6].copy_from_slice(&NLMSG_DONE.to_ne_bytes());
        bytes[16..20].fill(0);
        assert_eq!(parse_messages(&bytes), [Message::Outcome { sequence: 7, result: Ok(()) }]);

        let group = |name: &str, id| {
            Attributes::default().text(CTRL_ATTR_MCAST_GRP_NAME, name).u32(CTRL_ATTR_MCAST_GRP_ID, id)
        };
        let groups = Attributes::default().nested(1, &group("other", 3)).nested(2, &group("dead", 9));
        let reply =
            Attributes::default().bytes(CTRL_ATTR_FAMILY_ID, &[9, 0]).nested(CTRL_ATTR_MCAST_GROUPS, &groups);
        assert_eq!((group_id(&reply.0, "dead"), group_id(&reply.0, "dea")), (Some(9), None));
    }

    proptest! {
        #[test]
        fn nothing_that_comes_makes_the_reader_panic(bytes in prop::collection::vec(any::<u8>(), 0..96)) {
            let _ = parse_messages(&bytes);
            let _ = AttributeReader(&bytes).count();
            let _ = group_id(&bytes, "x");
        }
    }
}
