//! The part of node-driver-registrar: it tells the kubelet where the driver listens.
//!
//! On this socket the kubelet sends the socket's path as `:authority`, which tonic refuses. So this speaks as much HTTP/2 as two
//! calls need, and reads no headers: the request of `GetInfo` is empty, and that of `NotifyRegistrationStatus` never is.

use std::io::{self, Read, Write};
use std::os::unix::net::{UnixListener, UnixStream};

const PREFACE_BYTES: usize = 24;
/// Types and flags of frames.
const DATA: u8 = 0;
const HEADERS: u8 = 1;
const SETTINGS: u8 = 4;
const END_STREAM: u8 = 1;
const ACK: u8 = 1;
const END_HEADERS: u8 = 4;
/// In HPACK: status 200 with gRPC's content type, and `grpc-status: 0`.
const RESPONSE: &[u8] = b"\x88\x0f\x10\x10application/grpc";
const TRAILERS: &[u8] = b"\x00\x0bgrpc-status\x010";
/// What precedes a message of gRPC: a flag, and its length.
const PREFIX_BYTES: usize = 5;
const WIRE_TYPE_LEN: u8 = 2;

pub fn serve(socket: &str, name: &str, endpoint: &str) -> io::Result<()> {
    // The fields of `PluginInfo`. Each is shorter than 128 bytes, so its length takes one.
    let mut info = Vec::new();
    for (number, text) in (1..).zip(["CSIPlugin", name, endpoint, "1.0.0"]) {
        info.extend([number << 3 | WIRE_TYPE_LEN, text.len() as u8]);
        info.extend(text.bytes());
    }

    if std::fs::exists(socket)? {
        std::fs::remove_file(socket)?;
    }
    for stream in UnixListener::bind(socket)?.incoming() {
        // Each connection ends with an error, when the kubelet closes it.
        let _ = answer(&mut stream?, &info);
    }
    Ok(())
}

fn frame(kind: u8, flags: u8, stream_id: [u8; 4], payload: &[u8]) -> Vec<u8> {
    [&(payload.len() as u32).to_be_bytes()[1..], &[kind, flags], &stream_id, payload].concat()
}

fn answer(stream: &mut UnixStream, info: &[u8]) -> io::Result<()> {
    stream.read_exact(&mut [0; PREFACE_BYTES])?;
    stream.write_all(&frame(SETTINGS, 0, [0; 4], &[]))?;

    loop {
        let mut head = [0; 9];
        stream.read_exact(&mut head)?;
        let [high, middle, low, kind, flags, stream_id @ ..] = head;
        let mut payload = vec![0; u32::from_be_bytes([0, high, middle, low]) as usize];
        stream.read_exact(&mut payload)?;

        if kind == SETTINGS && flags & ACK == 0 {
            stream.write_all(&frame(SETTINGS, ACK, stream_id, &[]))?;
        } else if kind == DATA && payload.len() >= PREFIX_BYTES {
            let message = if payload.len() == PREFIX_BYTES { info } else { &[] };
            let body = [&[0][..], &(message.len() as u32).to_be_bytes(), message].concat();
            let frames = [
                frame(HEADERS, END_HEADERS, stream_id, RESPONSE),
                frame(DATA, 0, stream_id, &body),
                frame(HEADERS, END_HEADERS | END_STREAM, stream_id, TRAILERS),
            ];
            stream.write_all(&frames.concat())?;
        }
    }
}
