//! The handshake: what a client asks before it uses an image. Fixed newstyle only.
//!
//! `step` takes what has come, appends answers, and stops where somebody has to be asked: for an image (`Next::Open`,
//! answered by `opened`), for their names (`Next::List`, answered by `listed`), or for snapshots (`Next::Find`, by `found`).
//! Where TLS is required, nobody is asked and nothing is agreed before `Next::StartTls`.

use crate::bitmaps::Lookup;
use crate::inbox::Inbox;
use crate::limits::{
    BITMAPS_MAX, OPTION_BYTES_MAX, OPTIONS_MAX, PAYLOAD_BYTES_MAX, PREFERRED_BYTES, SECTOR_BYTES,
    STRING_BYTES_MAX,
};
use crate::proto::{self, answer, export_flag, info, option, put_answer};
use client::Pin;
use wire::fields::Fields;
use wire::{ImageId, Layer};

/// Length of an option's header.
const OPTION_HEAD_BYTES: usize = 16;
/// What follows the answer to `EXPORT_NAME` where a client has not done without it.
const PADDING: [u8; 124] = [0; 124];

/// What comes next in a handshake.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Next {
    /// More bytes. All that were there have been taken.
    Bytes,
    /// Open the image of this name and say so with `opened`.
    Open(String),
    /// Find out the images' names and say them with `listed`.
    List,
    /// Carry out this search and hand it to `found`.
    Find(Lookup),
    /// Have this image's clients reconnect if it has grown, and answer the option.
    Reconnect(String),
    /// End the connections of this export's mapped device, and answer the option.
    Release(String),
    /// Note that nobody has opened this export's mapped device, and answer the option.
    Unused(String),
    /// Send the answers as they are. All later bytes, in both directions, go through TLS.
    StartTls,
    /// The client uses the image now.
    Transmit(Agreed),
    /// Close the connection once the answers are sent.
    End,
    /// Close it: this is not a client, or one that we cannot answer.
    Refuse(&'static str),
}

/// What both sides have agreed on.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Agreed {
    /// Replies to reads are structured, errors have words.
    pub structured: bool,
    /// The client may ask for `base:allocation`.
    pub allocation: bool,
    /// The snapshots whose dirty bitmaps it gets.
    pub bitmaps: [Option<Layer>; BITMAPS_MAX],
}

impl Agreed {
    /// The number of each context that was chosen, and its snapshot if it is a dirty bitmap.
    pub(crate) fn contexts(&self) -> impl Iterator<Item = (u32, Option<Layer>)> {
        let bitmaps = (proto::FIRST_BITMAP_ID..).zip(self.bitmaps).filter(|(_, since)| since.is_some());
        self.allocation.then_some((proto::ALLOCATION_ID, None)).into_iter().chain(bitmaps)
    }
}

/// The contexts that were chosen for an export.
struct Selection {
    export: String,
    /// Whose snapshots they name.
    image: Option<ImageId>,
    agreed: Agreed,
}

/// What a client is told of an image.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Export {
    /// Its size.
    pub size_bytes: u64,
    /// It cannot be changed.
    pub read_only: bool,
}

/// Why an image is not given.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Refused {
    /// There is no such image.
    Unknown(String),
    /// It cannot be had now.
    Denied(String),
}

impl Refused {
    /// Appends it as the answer to an option.
    fn put(&self, option: u32, out: &mut Vec<u8>) {
        let (code, why) = match self {
            Self::Unknown(why) => (answer::ERR_UNKNOWN, why),
            Self::Denied(why) => (answer::ERR_POLICY, why),
        };
        let cut = (0..=STRING_BYTES_MAX.min(why.len())).rev().find_map(|end| why.get(..end));
        put_answer(out, option, code, &[cut.unwrap_or_default().as_bytes()]);
    }
}

/// How an image was asked for.
#[derive(Clone, PartialEq, Eq, Debug)]
enum ExportRequest {
    /// By the old option, which has no room for errors.
    ExportName,
    /// To be told of it, or to use it.
    Info { option: u32, wants_name: bool },
}

#[derive(Default)]
enum State {
    /// The client's flags are to come.
    #[default]
    Flags,
    /// An option's header is to come.
    Head,
    /// An option's data is to come.
    Data { option: u32, len: usize },
    /// An option's data is too long and thrown away.
    Skip { option: u32, left: usize },
    /// Somebody is being asked for this image.
    Opening { export_request: ExportRequest, name: String },
    /// Somebody is being asked for the images' names.
    Listing,
    /// Somebody is being asked for snapshots.
    Finding { option: u32, export: String, allocation: bool },
}

/// Where a connection is with TLS.
#[derive(Clone, Copy, PartialEq, Eq, Default)]
enum Tls {
    #[default]
    Absent,
    Required,
    Started,
}

/// One client's handshake.
#[derive(Default)]
pub struct Handshake {
    state: State,
    tls: Tls,
    gathered: Vec<u8>,
    no_zeroes: bool,
    structured: bool,
    is_mapped_device: bool,
    selection: Option<Selection>,
    options: u32,
}

impl Handshake {
    /// A handshake that begins with our greeting.
    pub fn new(out: &mut Vec<u8>) -> Self {
        out.extend_from_slice(&proto::INIT_MAGIC.to_be_bytes());
        out.extend_from_slice(&proto::OPTION_MAGIC.to_be_bytes());
        out.extend_from_slice(&((proto::FIXED_NEWSTYLE | proto::NO_ZEROES) as u16).to_be_bytes());
        Self::default()
    }

    /// The same for a client that has to start TLS first.
    pub fn requiring_tls(out: &mut Vec<u8>) -> Self {
        Self { tls: Tls::Required, ..Self::new(out) }
    }

    /// Continues with what has come.
    pub fn step(&mut self, inbox: &mut Inbox, out: &mut Vec<u8>) -> Next {
        loop {
            let next = match &mut self.state {
                State::Flags => {
                    if !inbox.gather(&mut self.gathered, 4) {
                        return Next::Bytes;
                    }
                    self.flags()
                }
                State::Head => {
                    if !inbox.gather(&mut self.gathered, OPTION_HEAD_BYTES) {
                        return Next::Bytes;
                    }
                    self.head()
                }
                State::Data { option, len } => {
                    let (option, len) = (*option, *len);
                    if !inbox.gather(&mut self.gathered, len) {
                        return Next::Bytes;
                    }
                    let data = std::mem::take(&mut self.gathered);
                    self.state = State::Head;
                    match self.tls {
                        Tls::Required if option != option::ABORT => {
                            self.before_tls(option, &data, inbox, out)
                        }
                        _ => self.option(option, &data, out),
                    }
                }
                State::Skip { option, left } => {
                    *left -= inbox.skip(*left);
                    if *left > 0 {
                        return Next::Bytes;
                    }
                    put_answer(out, *option, answer::ERR_TOO_BIG, &[b"the option's data is too long"]);
                    self.state = State::Head;
                    None
                }
                // Clients wait for the answer before they continue.
                State::Opening { .. } | State::Listing | State::Finding { .. } => return Next::Bytes,
            };
            if let Some(next) = next {
                return next;
            }
        }
    }

    fn flags(&mut self) -> Option<Next> {
        let flags = Fields(&self.gathered).u32().unwrap_or(0);
        self.gathered.clear();
        self.state = State::Head;
        self.no_zeroes = flags & proto::NO_ZEROES != 0;
        // Without the first flag a client knows one option, which we have as well.
        let strange = flags & !(proto::FIXED_NEWSTYLE | proto::NO_ZEROES) != 0;
        strange.then_some(Next::Refuse("unknown flags"))
    }

    fn head(&mut self) -> Option<Next> {
        let mut fields = Fields(&self.gathered);
        let (magic, option, len) = (fields.u64()?, fields.u32()?, fields.u32()?);
        self.gathered.clear();
        if magic != proto::OPTION_MAGIC {
            return Some(Next::Refuse("not an option"));
        }
        self.options += 1;
        if self.options > OPTIONS_MAX {
            return Some(Next::Refuse("too many options"));
        }
        let (long, len) = (len > OPTION_BYTES_MAX, len as usize);
        if long && option == option::EXPORT_NAME {
            return Some(Next::Refuse("a name that is too long"));
        }
        self.state = if long { State::Skip { option, left: len } } else { State::Data { option, len } };
        None
    }

    fn before_tls(&mut self, option: u32, data: &[u8], inbox: &Inbox, out: &mut Vec<u8>) -> Option<Next> {
        match option {
            // It has no room for an error.
            option::EXPORT_NAME => return Some(Next::Refuse("it has not started TLS")),
            option::STARTTLS if !data.is_empty() => {
                put_answer(out, option, answer::ERR_INVALID, &[b"this option has no data"]);
            }
            // Anybody on the way may have added them, and they would be taken for the client's.
            option::STARTTLS if !inbox.is_empty() => return Some(Next::Refuse("bytes ahead of TLS")),
            option::STARTTLS => {
                put_answer(out, option, answer::ACK, &[]);
                self.tls = Tls::Started;
                return Some(Next::StartTls);
            }
            _ => put_answer(out, option, answer::ERR_TLS_REQD, &[b"TLS with a pre-shared key is required"]),
        }
        None
    }

    fn option(&mut self, option: u32, data: &[u8], out: &mut Vec<u8>) -> Option<Next> {
        let invalid =
            |out: &mut Vec<u8>, why: &str| put_answer(out, option, answer::ERR_INVALID, &[why.as_bytes()]);
        match option {
            option::EXPORT_NAME => {
                let Ok(name) = std::str::from_utf8(data) else {
                    return Some(Next::Refuse("a name that is not text"));
                };
                return Some(self.ask(ExportRequest::ExportName, name));
            }
            option::ABORT => {
                put_answer(out, option, answer::ACK, &[]);
                return Some(Next::End);
            }
            option::LIST | option::STRUCTURED_REPLY if !data.is_empty() => {
                invalid(out, "this option has no data");
            }
            option::STARTTLS if self.tls == Tls::Started => invalid(out, "TLS has been started already"),
            option::LIST => {
                self.state = State::Listing;
                return Some(Next::List);
            }
            option::RECONNECT => return Some(Next::Reconnect(String::from_utf8_lossy(data).into_owned())),
            option::RELEASE => return Some(Next::Release(String::from_utf8_lossy(data).into_owned())),
            option::UNUSED => return Some(Next::Unused(String::from_utf8_lossy(data).into_owned())),
            option::STRUCTURED_REPLY => {
                self.structured = true;
                put_answer(out, option, answer::ACK, &[]);
            }
            option::INFO | option::GO => match decode_export_request(data) {
                Some((name, questions)) => {
                    self.is_mapped_device = questions.contains(&info::MAPPED_DEVICE);
                    let wants_name = questions.contains(&info::NAME);
                    return Some(self.ask(ExportRequest::Info { option, wants_name }, name));
                }
                None => invalid(out, "not a name and a list of questions"),
            },
            option::LIST_META_CONTEXT | option::SET_META_CONTEXT => match self.contexts(option, data) {
                Ok(lookup) => return Some(Next::Find(lookup)),
                Err((code, why)) => put_answer(out, option, code, &[why.as_bytes()]),
            },
            _ => put_answer(out, option, answer::ERR_UNSUP, &[b"this server does not have the option"]),
        }
        None
    }

    fn ask(&mut self, export_request: ExportRequest, name: &str) -> Next {
        self.state = State::Opening { export_request, name: name.to_owned() };
        Next::Open(name.to_owned())
    }

    fn contexts(&mut self, option: u32, data: &[u8]) -> Result<Lookup, (u32, &'static str)> {
        let lists = option == option::LIST_META_CONTEXT;
        self.selection.take_if(|_| !lists);
        let (export, queries) =
            decode_queries(data).ok_or((answer::ERR_INVALID, "not a name and a list of queries"))?;
        if !self.structured {
            return Err((answer::ERR_INVALID, "structured replies come first"));
        }
        // Wildcards select nothing.
        let lists_all = |wildcard| lists && (queries.is_empty() || queries.contains(&wildcard));
        let allocation = queries.contains(&proto::ALLOCATION) || lists_all("base:");
        let named = queries.iter().filter_map(|query| query.strip_prefix(proto::BITMAP));
        let mut wanted: Vec<String> = named.filter(|name| !name.is_empty()).map(str::to_owned).collect();
        if wanted.len() > BITMAPS_MAX {
            return Err((answer::ERR_TOO_BIG, "too many dirty bitmaps at once"));
        }
        wanted.extend((lists_all("qemu:") || lists_all(proto::BITMAP)).then(String::new));
        self.state = State::Finding { option, export: export.to_owned(), allocation };
        Ok(Lookup::new(Pin::split(export).0, wanted))
    }

    /// The answer to `Next::Find`.
    pub fn found(&mut self, result: Result<Lookup, Refused>, out: &mut Vec<u8>) {
        let State::Finding { option, export, allocation } = std::mem::replace(&mut self.state, State::Head)
        else {
            return;
        };
        let Lookup { image, found, .. } = match result {
            Ok(lookup) => lookup,
            Err(refused) => return refused.put(option, out),
        };
        let sets = option == option::SET_META_CONTEXT;
        let bitmaps = (proto::FIRST_BITMAP_ID..)
            .zip(found.values())
            .map(|(id, name)| (id, proto::BITMAP, name.as_str()));
        for (id, kind, name) in
            allocation.then_some((proto::ALLOCATION_ID, proto::ALLOCATION, "")).into_iter().chain(bitmaps)
        {
            let id = if sets { id } else { 0 };
            put_answer(
                out,
                option,
                answer::META_CONTEXT,
                &[&id.to_be_bytes(), kind.as_bytes(), name.as_bytes()],
            );
        }
        if sets {
            let bitmaps = std::array::from_fn(|nth| found.keys().nth(nth).copied());
            self.selection =
                Some(Selection { export, image, agreed: Agreed { structured: true, allocation, bitmaps } });
        }
        put_answer(out, option, answer::ACK, &[]);
    }

    /// Whether the dirty bitmaps chosen for the export that is being opened are another image's, which had its name then.
    pub fn has_bitmaps_of_other(&self, image: ImageId) -> bool {
        let both = self.selection.as_ref().zip(self.chosen());
        both.is_some_and(|(selection, (name, _))| {
            selection.export == name && selection.image.is_some_and(|of| of != image)
        })
    }

    /// The image that was asked for, until `opened`, and whether it is to be used, not only described.
    pub fn chosen(&self) -> Option<(&str, bool)> {
        let State::Opening { export_request, name } = &self.state else { return None };
        Some((name, !matches!(export_request, ExportRequest::Info { option: option::INFO, .. })))
    }

    /// Whether the client is `drystone map`.
    pub fn is_mapped_device(&self) -> bool {
        self.is_mapped_device
    }

    /// Whether the client has asked for structured replies.
    pub fn is_structured(&self) -> bool {
        self.structured
    }

    /// The answer to `Next::Open`. Not for a handshake that has not asked.
    pub fn opened(&mut self, result: Result<Export, Refused>, out: &mut Vec<u8>) -> Next {
        let State::Opening { export_request, name } = std::mem::replace(&mut self.state, State::Head) else {
            return Next::Refuse("an answer without a question");
        };
        let selection = self.selection.as_ref().filter(|selection| selection.export == name);
        let agreed = selection
            .map_or(Agreed { structured: self.structured, ..Agreed::default() }, |selection| {
                selection.agreed
            });
        match (export_request, result) {
            (ExportRequest::ExportName, Err(_)) => Next::Refuse("the image cannot be had"),
            (ExportRequest::ExportName, Ok(export)) => {
                out.extend_from_slice(&export.size_bytes.to_be_bytes());
                out.extend_from_slice(&self.flags_of(export).to_be_bytes());
                if !self.no_zeroes {
                    out.extend_from_slice(&PADDING);
                }
                Next::Transmit(agreed)
            }
            (ExportRequest::Info { option, .. }, Err(refused)) => {
                refused.put(option, out);
                Next::Bytes
            }
            (ExportRequest::Info { option, wants_name }, Ok(export)) => {
                let (size, flags) = (export.size_bytes.to_be_bytes(), self.flags_of(export).to_be_bytes());
                put_answer(out, option, answer::INFO, &[&info::EXPORT.to_be_bytes(), &size, &flags]);
                let sizes = [SECTOR_BYTES, PREFERRED_BYTES, PAYLOAD_BYTES_MAX].map(u32::to_be_bytes);
                put_answer(out, option, answer::INFO, &[&info::BLOCK_SIZE.to_be_bytes(), &sizes.concat()]);
                if wants_name {
                    put_answer(out, option, answer::INFO, &[&info::NAME.to_be_bytes(), name.as_bytes()]);
                }
                put_answer(out, option, answer::ACK, &[]);
                if option == option::GO { Next::Transmit(agreed) } else { Next::Bytes }
            }
        }
    }

    /// The answer to `Next::List`.
    pub fn listed(&mut self, names: Result<Vec<String>, Refused>, out: &mut Vec<u8>) {
        self.state = State::Head;
        match names {
            Ok(names) => {
                for name in names {
                    let len = (name.len() as u32).to_be_bytes();
                    put_answer(out, option::LIST, answer::SERVER, &[&len, name.as_bytes()]);
                }
                put_answer(out, option::LIST, answer::ACK, &[]);
            }
            Err(refused) => refused.put(option::LIST, out),
        }
    }

    fn flags_of(&self, export: Export) -> u16 {
        use export_flag::*;
        // A completed change is durable and seen by all, so that connections may share an image.
        let always = HAS_FLAGS | SEND_FLUSH | SEND_FUA | CAN_MULTI_CONN;
        let changes =
            if export.read_only { READ_ONLY } else { SEND_TRIM | SEND_WRITE_ZEROES | SEND_FAST_ZERO };
        always | changes | if self.structured { SEND_DF } else { 0 }
    }
}

/// The data of `INFO` and `GO`: the name, and whether the server's own spelling of it is wanted.
fn decode_export_request(data: &[u8]) -> Option<(&str, Vec<u16>)> {
    let mut fields = Fields(data);
    let name = fields.string()?;
    let questions = (0..fields.u16()?).map(|_| fields.u16()).collect::<Option<_>>()?;
    fields.0.is_empty().then_some((name, questions))
}

/// The data of the options for metadata contexts.
fn decode_queries(data: &[u8]) -> Option<(&str, Vec<&str>)> {
    let mut fields = Fields(data);
    let name = fields.string()?;
    // Each takes four bytes at least, so that the data's length bounds this.
    let queries = (0..fields.u32()?).map(|_| fields.string()).collect::<Option<_>>()?;
    fields.0.is_empty().then_some((name, queries))
}

#[cfg(test)]
mod tests;
