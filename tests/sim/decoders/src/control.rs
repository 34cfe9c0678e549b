//! Payloads of control frames: checked rkyv, so damage must end in an error.
use wire::control::{ControlMsg, Hello};

/// Takes one input.
pub fn run(bytes: &[u8]) {
    if let Ok(msg) = ControlMsg::decode(bytes) {
        assert_eq!(ControlMsg::decode(&msg.encode()), Ok(msg));
    }
    if let Ok(hello) = Hello::decode(bytes) {
        assert_eq!(Hello::decode(&hello.encode()), Ok(hello));
    }
}
