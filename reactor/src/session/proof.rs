//! The handshake by which both sides prove a secret: `Noise_KNpsk0`, as the crate `snow` implements it.
//!
//! | step | frame | contents |
//! |---|---|---|
//! | 0 | `Proof` | the secret's public name, and the first message of Noise |
//! | 0 | `ProofReply` | the second message: the node knows the secret's shared key |
//! | 1 | `Proof` | the hello, encrypted: the caller has the private key, now |
//! | 1 | `ProofReply` | the answer to the hello, encrypted |
//!
//! The first frame can be recorded and sent again, so a node believes and changes nothing before the third. No clock is read.

use super::{Cipher, Ciphers};
use crate::frames::{attach, bare, bytes_of};
use crate::{Frame, Rng};
use snow::params::{CipherChoice, DHChoice, HashChoice};
use snow::resolvers::{CryptoResolver, DefaultResolver, RingResolver};
use snow::types::{self, Dh, Hash, Random};
use snow::{Builder, HandshakeState};
use std::cell::Cell;
use wire::access::{Denial, Key, SECRET_BYTES, SessionClaim, Verifier};
use wire::frame::{CRC_BYTES, PROOF_HANDSHAKE, PROOF_HELLO, PROOF_PAYLOAD_BYTES_MAX};
use wire::layout::Field;
use wire::{FrameKind, HEADER_BYTES, Header, Status};

const PATTERN: &str = "Noise_KNpsk0_25519_AESGCM_SHA256";

/// The random bytes of one ephemeral key. They come from the environment, so that the simulator can repeat a run.
struct Ephemeral(Option<[u8; SECRET_BYTES]>);

impl Random for Ephemeral {
    fn try_fill_bytes(&mut self, into: &mut [u8]) -> Result<(), snow::Error> {
        let bytes = self.0.take().filter(|bytes| bytes.len() == into.len()).ok_or(snow::Error::Rng)?;
        into.copy_from_slice(&bytes);
        Ok(())
    }
}

struct Primitives(Cell<Option<[u8; SECRET_BYTES]>>);

impl CryptoResolver for Primitives {
    fn resolve_rng(&self) -> Option<Box<dyn Random>> {
        Some(Box::new(Ephemeral(self.0.take())))
    }
    fn resolve_dh(&self, choice: &DHChoice) -> Option<Box<dyn Dh>> {
        DefaultResolver.resolve_dh(choice)
    }
    fn resolve_hash(&self, choice: &HashChoice) -> Option<Box<dyn Hash>> {
        RingResolver.resolve_hash(choice)
    }
    fn resolve_cipher(&self, choice: &CipherChoice) -> Option<Box<dyn types::Cipher>> {
        RingResolver.resolve_cipher(choice)
    }
}

fn builder<'a>(rng: &mut dyn Rng, prologue: &'a [u8], shared: &'a [u8; SECRET_BYTES]) -> Option<Builder<'a>> {
    let primitives = Box::new(Primitives(Cell::new(Some(rng.secret_bytes()?))));
    Builder::with_resolver(PATTERN.parse().ok()?, primitives).prologue(prologue).ok()?.psk(0, shared).ok()
}

/// What the first frame says in the clear. Both sides must have seen the same.
fn prologue(header: &Header) -> Vec<u8> {
    [&b"drystone 1"[..], &header.secret_id().0.to_le_bytes(), &header.cluster_tag().to_le_bytes()].concat()
}

fn header(kind: FrameKind, step: u16) -> Header {
    Header::new(kind, 0).with_step(step)
}

/// The payload of a frame that is this step.
fn payload(frame: &Frame, kind: FrameKind, step: u16) -> Option<&[u8]> {
    bytes_of(frame).filter(|_| frame.header.kind == kind && frame.header.step() == Some(step))
}

fn write(noise: &mut HandshakeState, header: Header) -> Option<Frame> {
    let mut bytes = [0; PROOF_PAYLOAD_BYTES_MAX];
    let len = noise.write_message(&[], &mut bytes).ok()?;
    attach(header, bytes.get(..len)?)
}

fn read(noise: &mut HandshakeState, frame: &Frame, kind: FrameKind) -> Option<()> {
    let message = payload(frame, kind, PROOF_HANDSHAKE)?;
    noise.read_message(message, &mut [0; PROOF_PAYLOAD_BYTES_MAX]).ok().map(drop)
}

fn split(noise: &mut HandshakeState) -> Option<Ciphers> {
    let (first, second) = noise.is_handshake_finished().then(|| noise.dangerously_get_raw_split())?;
    let (send, receive) = if noise.is_initiator() { (first, second) } else { (second, first) };
    Some(Ciphers { send: Cipher::new(&send)?, receive: Cipher::new(&receive)? })
}

/// The caller's first frame, and what waits for the answer.
pub(super) fn begin(rng: &mut dyn Rng, key: Key) -> Option<(Frame, Box<HandshakeState>)> {
    let secret = key.secret();
    let header =
        header(FrameKind::Proof, PROOF_HANDSHAKE).with_secret_id(secret.id()).with_cluster_tag(key.tag());
    let prologue = prologue(&header);
    let shared = secret.shared_key();
    let private = secret.private_key();

    let mut noise =
        builder(rng, &prologue, &shared)?.local_private_key(&private).ok()?.build_initiator().ok()?;
    Some((write(&mut noise, header)?, Box::new(noise)))
}

/// The node's answer to a first frame; `None` if that was not made with this secret.
pub(super) fn respond(rng: &mut dyn Rng, verifier: &Verifier, frame: &Frame) -> Option<(Frame, Ciphers)> {
    let prologue = prologue(&frame.header);
    let builder = builder(rng, &prologue, &verifier.shared_key)?;
    let mut noise = builder.remote_public_key(&verifier.public_key).ok()?.build_responder().ok()?;
    read(&mut noise, frame, FrameKind::Proof)?;
    Some((write(&mut noise, header(FrameKind::ProofReply, PROOF_HANDSHAKE))?, split(&mut noise)?))
}

/// The caller takes that answer; `None` if the other side does not know the secret.
pub(super) fn finish(noise: &mut HandshakeState, frame: &Frame) -> Option<Ciphers> {
    read(noise, frame, FrameKind::ProofReply)?;
    split(noise)
}

/// The node's answer when it does not continue. Nothing vouches for it.
pub(super) fn refusal(status: Status, denial: Option<Denial>) -> Frame {
    bare(Header { status, ..header(FrameKind::ProofReply, PROOF_HANDSHAKE) }.with_denial(denial))
}

/// A hello, and what goes with it.
pub(super) struct SealedHello {
    pub hello: Frame,
    /// The caller wants all further frames encrypted; in the answer, they are.
    pub encrypts: bool,
    /// What the caller's session is derived from.
    pub claim: SessionClaim,
}

impl SealedHello {
    const ENCRYPTS: Field<u8> = Field::at(0);
    const CLAIM: Field<u64> = Field::at(1);
    /// The hello follows, as a whole frame.
    const HELLO_OFFSET: usize = Self::CLAIM.end();

    /// Encrypts it into a frame of the step `PROOF_HELLO`.
    pub(super) fn seal(&self, kind: FrameKind, cipher: &mut Cipher) -> Option<Frame> {
        let mut bytes = vec![0; Self::HELLO_OFFSET];
        Self::ENCRYPTS.put(&mut bytes, self.encrypts.into());
        Self::CLAIM.put(&mut bytes, self.claim.0);
        self.hello.header.append_to(&self.hello.crcs, &mut bytes);
        bytes.extend_from_slice(bytes_of(&self.hello)?);

        cipher.seal(&mut bytes, 0)?;
        attach(header(kind, PROOF_HELLO), &bytes)
    }

    /// Decrypts such a frame. All failures look alike on purpose: the peer learns only that its proof is bad.
    pub(super) fn open(frame: &Frame, kind: FrameKind, cipher: &mut Cipher) -> Option<Self> {
        let mut bytes = payload(frame, kind, PROOF_HELLO)?.to_vec();
        let len = cipher.open(&mut bytes, 0)?;
        let plain = bytes.get(..len)?;

        let encoded = plain.get(Self::HELLO_OFFSET..)?;
        let (header, crcs) = Header::decode(encoded).ok()?;
        let hello = attach(header, encoded.get(HEADER_BYTES + CRC_BYTES * crcs.len()..)?)?;
        Some(Self {
            hello,
            encrypts: Self::ENCRYPTS.get(plain) != 0,
            claim: SessionClaim(Self::CLAIM.get(plain)),
        })
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;
    use wire::ClusterId;
    use wire::access::Secret;

    struct Counter(u64);

    impl Rng for Counter {
        fn random(&mut self) -> u64 {
            self.0 += 0x0101_0101_0101;
            self.0
        }
    }

    /// Our caller, and a responder that is `snow` alone.
    pub(in crate::session) fn finished() -> (HandshakeState, HandshakeState) {
        let (rng, secret) = (&mut Counter(1), Secret::new([3; SECRET_BYTES]));
        let (first, mut ours) = begin(rng, Key::new(ClusterId(9), secret)).unwrap();
        let (prologue, verifier) = (prologue(&first.header), secret.verifier());
        let theirs = builder(rng, &prologue, &verifier.shared_key).unwrap();
        let mut theirs = theirs.remote_public_key(&verifier.public_key).unwrap().build_responder().unwrap();
        read(&mut theirs, &first, FrameKind::Proof).unwrap();
        let second = write(&mut theirs, header(FrameKind::ProofReply, PROOF_HANDSHAKE)).unwrap();
        finish(&mut ours, &second).unwrap();
        (*ours, theirs)
    }

    #[test]
    fn who_has_only_the_verifier_cannot_call() {
        let (rng, verifier) = (&mut Counter(1), Secret::new([3; SECRET_BYTES]).verifier());
        let first = header(FrameKind::Proof, PROOF_HANDSHAKE);
        let prologue = prologue(&first);
        for private in [[9; SECRET_BYTES], verifier.public_key, verifier.shared_key] {
            let thief = builder(rng, &prologue, &verifier.shared_key).unwrap();
            let mut thief = thief.local_private_key(&private).unwrap().build_initiator().unwrap();
            assert!(respond(rng, &verifier, &write(&mut thief, first).unwrap()).is_none());
        }
    }
}
