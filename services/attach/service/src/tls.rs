//! TLS 1.3 with pre-shared keys for NBD, by OpenSSL on buffers in memory. `keys` has the file that the keys come from.

mod keys;

pub use keys::KeyFile;

use attach_nbd::tls::{TlsError, TlsServer, TlsSession};
use keys::{Keys, Psk};
use openssl::error::ErrorStack;
use openssl::ex_data::Index;
use openssl::ssl::{
    self, ErrorCode, Ssl, SslContext, SslMethod, SslOptions, SslSessionCacheMode, SslStream, SslVersion,
};
use std::collections::VecDeque;
use std::io::{self, Read, Write};

/// A key without a hash of its own is used with SHA-256.
const CIPHER_SUITES: &str = "TLS_AES_128_GCM_SHA256:TLS_CHACHA20_POLY1305_SHA256";
/// Elliptic curves only.
const GROUPS: &str = "X25519:P-256:P-384";
/// `SSL_OP_ALLOW_NO_DHE_KEX`, which a host's `openssl.cnf` may set: a stolen key would then open recorded traffic.
const WITHOUT_KEY_EXCHANGE: SslOptions = SslOptions::from_bits_retain(1 << 10);

/// The user whom a client has named last, and that user's key then. `None` if there was none.
type Chosen = Option<(String, Psk)>;

/// Lets in who has one of these keys.
pub struct PskServer {
    context: SslContext,
    chosen: Index<Ssl, Chosen>,
    keys: Keys,
}

impl PskServer {
    /// With the keys that a file has at any time.
    pub fn of(file: &KeyFile) -> Result<Self, TlsError> {
        Self::new(file.keys()).map_err(|stack| failed(&stack))
    }

    fn new(keys: Keys) -> Result<Self, ErrorStack> {
        let chosen = Ssl::new_ex_index::<Chosen>()?;
        let mut context = SslContext::builder(SslMethod::tls_server())?;
        context.set_min_proto_version(Some(SslVersion::TLS1_3))?;
        context.set_ciphersuites(CIPHER_SUITES)?;
        context.set_groups_list(GROUPS)?;
        context.clear_options(WITHOUT_KEY_EXCHANGE);
        // A resumed session would outlive its key. There is no certificate either, so a key is the only way in.
        context.set_num_tickets(0)?;
        context.set_options(SslOptions::NO_TICKET);
        context.set_session_cache_mode(SslSessionCacheMode::OFF);
        let known = keys.clone();
        context.set_psk_server_callback(move |ssl, user, into| {
            let user = user.and_then(|user| std::str::from_utf8(user).ok());
            let found = user.and_then(|user| Some((user.to_owned(), known.of(user)?)));
            let len = found.as_ref().and_then(|(_, key)| {
                into.get_mut(..key.0.len())?.copy_from_slice(&key.0);
                Some(key.0.len())
            });
            ssl.set_ex_data(chosen, found);
            Ok(len.unwrap_or(0))
        });
        Ok(Self { context: context.build(), chosen, keys })
    }
}

impl TlsServer for PskServer {
    fn accept(&self) -> Result<Box<dyn TlsSession>, TlsError> {
        let mut ssl = Ssl::new(&self.context).map_err(|stack| failed(&stack))?;
        ssl.set_accept_state();
        let stream = SslStream::new(ssl, Buffers::default()).map_err(|stack| failed(&stack))?;
        Ok(Box::new(Session { stream, chosen: self.chosen, keys: self.keys.clone(), established: false }))
    }
}

/// The reason alone: the rest names OpenSSL's source files.
fn failed(stack: &ErrorStack) -> TlsError {
    let reason = stack.errors().first().and_then(|error| error.reason());
    TlsError::Failed(reason.unwrap_or("OpenSSL gives no reason").to_owned())
}

/// What OpenSSL has in the place of a socket.
#[derive(Default)]
struct Buffers {
    incoming: VecDeque<u8>,
    outgoing: Vec<u8>,
}

impl Read for Buffers {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        if self.incoming.is_empty() {
            Err(io::ErrorKind::WouldBlock.into())
        } else {
            self.incoming.read(into)
        }
    }
}

impl Write for Buffers {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.outgoing.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

struct Session {
    stream: SslStream<Buffers>,
    chosen: Index<Ssl, Chosen>,
    keys: Keys,
    /// OpenSSL's own state is that of a handshake again while traffic keys are updated.
    established: bool,
}

impl Session {
    fn why(&self, error: &ssl::Error) -> TlsError {
        let stack = error.ssl_error();
        let is_of_binder = |stack: &ErrorStack| {
            stack.errors().iter().any(|error| error.reason_code() == BINDER_DOES_NOT_VERIFY)
        };
        match (self.stream.ssl().ex_data(self.chosen), stack) {
            (Some(None), _) => TlsError::UnknownUser,
            (Some(Some((user, _))), Some(stack)) if is_of_binder(stack) => TlsError::WrongKey(user.clone()),
            (_, Some(stack)) => failed(stack),
            (_, None) => TlsError::Failed(error.to_string()),
        }
    }
}

/// `SSL_R_BINDER_DOES_NOT_VERIFY`.
const BINDER_DOES_NOT_VERIFY: i32 = 253;

impl TlsSession for Session {
    fn feed(&mut self, records: &[u8]) {
        self.stream.get_mut().incoming.extend(records);
    }

    fn read(&mut self, into: &mut [u8]) -> Result<Option<usize>, TlsError> {
        let shaken = if self.established { Ok(()) } else { self.stream.do_handshake() };
        self.established = shaken.is_ok();
        match shaken.and_then(|()| self.stream.ssl_read(into)) {
            Ok(len) => Ok(Some(len)),
            Err(error) if error.code() == ErrorCode::WANT_READ => Ok(Some(0)),
            Err(error) if error.code() == ErrorCode::ZERO_RETURN => Ok(None),
            Err(error) => Err(self.why(&error)),
        }
    }

    fn write(&mut self, mut plain: &[u8]) -> Result<(), TlsError> {
        while !plain.is_empty() {
            let len = self.stream.ssl_write(plain).map_err(|error| self.why(&error))?;
            plain = plain.get(len..).unwrap_or_default();
        }
        Ok(())
    }

    fn end(&mut self) {
        // The connection is closed next, whatever comes of this.
        let _ = self.stream.shutdown();
    }

    fn outgoing(&mut self) -> &mut Vec<u8> {
        &mut self.stream.get_mut().outgoing
    }

    fn is_established(&self) -> bool {
        self.established
    }

    fn is_revoked(&self) -> bool {
        let chosen = self.stream.ssl().ex_data(self.chosen).and_then(Option::as_ref);
        chosen.is_some_and(|(user, key)| self.keys.of(user).as_ref() != Some(key))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use openssl::ssl::SslContextBuilder;

    const KEY: [u8; 32] = [0xab; 32];

    fn keys() -> Keys {
        let keys = Keys::default();
        keys.replace(keys::parse(&format!("anna:{}", "ab".repeat(32))).unwrap());
        keys
    }

    fn client(user: &'static str, key: [u8; 32], set: fn(&mut SslContextBuilder)) -> SslStream<Buffers> {
        let mut context = SslContext::builder(SslMethod::tls_client()).unwrap();
        context.set_psk_client_callback(move |_, _, identity, into| {
            identity[..=user.len()].copy_from_slice(format!("{user}\0").as_bytes());
            into[..key.len()].copy_from_slice(&key);
            Ok(key.len())
        });
        set(&mut context);
        let mut ssl = Ssl::new(&context.build()).unwrap();
        ssl.set_connect_state();
        SslStream::new(ssl, Buffers::default()).unwrap()
    }

    /// Carries the client's bytes over one by one, and the server's back. Returns what the server has read.
    fn carry(client: &mut SslStream<Buffers>, server: &mut dyn TlsSession) -> Result<Vec<u8>, TlsError> {
        let (mut all, mut plain) = (Vec::new(), [0; 64]);
        for byte in std::mem::take(&mut client.get_mut().outgoing) {
            server.feed(&[byte]);
            let len = server.read(&mut plain)?.unwrap();
            all.extend_from_slice(&plain[..len]);
        }
        client.get_mut().incoming.extend(server.outgoing().drain(..));
        Ok(all)
    }

    fn shake(client: &mut SslStream<Buffers>, keys: &Keys) -> Result<Box<dyn TlsSession>, TlsError> {
        let mut server = PskServer::new(keys.clone()).unwrap().accept()?;
        for _ in 0..3 {
            let _ = client.do_handshake();
            assert_eq!(carry(client, &mut *server)?, b"");
        }
        Ok(server)
    }

    #[test]
    fn a_client_with_the_key_talks_until_the_key_is_changed() {
        let (keys, mut client) = (keys(), client("anna", KEY, |_| {}));
        let mut server = shake(&mut client, &keys).unwrap();
        assert!(server.is_established() && !server.is_revoked());
        assert_eq!(client.ssl().version2(), Some(SslVersion::TLS1_3));
        assert!(client.ssl().peer_tmp_key().unwrap().bits() < 400, "an elliptic curve");
        server.write(b"answer").unwrap();
        client.ssl_write(b"request").unwrap();
        assert_eq!(carry(&mut client, &mut *server).unwrap(), b"request");
        let mut answer = [0; 6];
        client.read_exact(&mut answer).unwrap();
        assert_eq!(&answer, b"answer");
        keys.replace(keys::parse(&format!("anna:{}", "cd".repeat(32))).unwrap());
        assert!(server.is_revoked());
    }

    #[test]
    fn other_clients_are_refused_with_the_reason() {
        let refused = |mut client| shake(&mut client, &keys()).err().unwrap();
        assert_eq!(refused(client("anna", [1; 32], |_| {})), TlsError::WrongKey("anna".to_owned()));
        assert_eq!(refused(client("bert", KEY, |_| {})), TlsError::UnknownUser);
        let old = client("anna", KEY, |set| set.set_max_proto_version(Some(SslVersion::TLS1_2)).unwrap());
        assert_eq!(refused(old), TlsError::Failed("unsupported protocol".to_owned()));
        let without_key = client("anna", KEY, |set| set.set_psk_client_callback(|_, _, _, _| Ok(0)));
        assert!(matches!(refused(without_key), TlsError::Failed(_)));
        let without_curve = client("anna", KEY, |set| {
            set.set_groups_list("ffdhe2048").unwrap();
            set.set_options(WITHOUT_KEY_EXCHANGE);
        });
        assert!(matches!(refused(without_curve), TlsError::Failed(_)));
    }

    #[test]
    fn an_altered_record_and_bytes_in_the_clear_give_nothing() {
        for in_the_clear in [false, true] {
            let mut client = client("anna", KEY, |_| {});
            let mut server = shake(&mut client, &keys()).unwrap();
            client.ssl_write(b"request").unwrap();
            match in_the_clear {
                true => client.get_mut().outgoing = b"IHAVEOPT\0\0\0\x03\0\0\0\0".to_vec(),
                false => client.get_mut().outgoing[7] ^= 1,
            }
            assert!(matches!(carry(&mut client, &mut *server), Err(TlsError::Failed(_))));
        }
    }
}
