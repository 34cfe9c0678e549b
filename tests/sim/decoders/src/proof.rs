//! The proof of a secret, between a real link and a real gate. The input changes one of its four frames on the way: its first byte
//! says which, and the rest is added to the frame's bytes, whose checksums are then made right. It is also read as a key.
use reactor::session::{Gate, HandshakeEvent, Identity, Link};
use reactor::{Arena, Frame, frames};
use sim_env::scripted::{Call, ScriptedEnv};
use std::net::SocketAddr;
use std::sync::Arc;
use wire::access::{Key, Keyring, NodeSecrets, Secret, Verifier};
use wire::control::Role;
use wire::{BlockCrcs, ClusterId, HEADER_BYTES, Header, NodeId, SessionId, block_crc};

/// The last frame that was sent since the previous call.
fn take_sent(env: &mut ScriptedEnv) -> Option<Frame> {
    env.calls.drain(..).rev().find_map(|call| match call {
        Call::Send { frame, .. } => Some(frame),
        _ => None,
    })
}

/// The frame with `change` added from its kind on; a longer change makes the payload longer.
fn changed(frame: &Frame, change: &[u8]) -> Option<Frame> {
    let mut bytes = Vec::new();
    frame.header.encode_into(&frame.crcs, &mut bytes);
    let head = bytes.len();
    bytes.extend_from_slice(frames::bytes_of(frame)?);
    bytes.resize(bytes.len().max(8 + change.len()), 0);
    bytes[8..].iter_mut().zip(change).for_each(|(byte, change)| *byte ^= change);
    let crc = block_crc(&bytes[8..head.max(HEADER_BYTES)]);
    bytes[4..8].copy_from_slice(&crc.to_le_bytes());
    let (header, _): (Header, BlockCrcs) = Header::decode(&bytes).ok()?;
    frames::attach(header, &bytes[head..])
}

/// Takes one input.
pub fn run(bytes: &[u8]) {
    let text = String::from_utf8_lossy(bytes);
    if let Ok(key) = text.parse::<Key>() {
        assert_eq!(key.reveal().parse(), Ok(key));
    }
    if let Ok(verifier) = text.parse::<Verifier>() {
        assert_eq!(String::from(verifier).parse(), Ok(verifier));
    }
    let Some((which, change)) = bytes.split_first() else { return };
    let (cluster, from) = (ClusterId(7 << 100), SocketAddr::from(([10, 0, 0, 1], 1)));
    let secrets = NodeSecrets::closed(cluster, Secret::new([5; 32]));
    let node = Identity::new(Some(cluster), Role::Node(NodeId(1)), SessionId(1));
    let caller =
        Identity { key: secrets.key(), encrypts: true, ..Identity::new(None, Role::Client, SessionId(2)) };
    let env = &mut ScriptedEnv::new(0, Arena::new(0).unwrap());
    let (mut gate, mut link) = (Gate::new(Arc::new(Keyring::of(Some(&secrets)))), Link::default());
    let conn = link.connect(env, from);
    let (mut accepted, _) = gate.accept(env, conn, from);
    link.connected(env, &caller, 1);

    let (mut is_same, mut is_forged) = (true, false);
    for step in 0..4 {
        let Some(mut frame) = take_sent(env) else { break };
        if step == which % 4 {
            let Some(other) = changed(&frame, change) else { return };
            is_forged = frames::bytes_of(&other) != frames::bytes_of(&frame);
            is_same = !is_forged && other.header == frame.header;
            frame = other;
        }
        if step % 2 == 1 {
            link.answered(env, &caller, None, &frame);
        } else if let HandshakeEvent::Hello(greeting, status) =
            gate.on_frame(env, &mut accepted, &node, &frame)
        {
            let is_in = gate.answer(env, &mut accepted, &node, &greeting, 0, status);
            assert!(!is_in || !is_forged && step == 2, "a node has let in what was changed on the way");
        }
    }
    assert!(!is_forged || link.ready().is_none(), "a caller has believed what was changed on the way");
    assert!(!is_same || link.ready().is_some() && accepted.role().is_some(), "a right proof has failed");
}
