//! The framing `aws-chunked`, with and without signatures and trailers.

use crate::error::{ErrorCode, Result, S3Error};
use crate::signature::SignatureChain;
use bytes::{Buf, Bytes};
use ring::digest::{Context, SHA256};

const LINE_BYTES_MAX: usize = 256;
/// After the last chunk come a checksum, a signature and empty lines.
const LAST_LINES_MAX: usize = 8;

#[derive(Clone, Copy, PartialEq, Eq)]
enum State {
    Size,
    Data { remaining: u64 },
    AfterData,
    Trailers { lines_seen: usize },
}

/// A header that follows the data.
#[derive(PartialEq, Eq, Debug)]
pub struct Trailer {
    /// The name, in lower case.
    pub(crate) name: String,
    pub(crate) value: String,
}

struct ChunkVerifier {
    chain: SignatureChain,
    /// The digest of the current chunk so far.
    sha256: Context,
}

/// Decodes a body that arrives in pieces of any size.
///
/// Data is returned before its signature is checked, so it must not be committed until [`Self::finish`] succeeds.
pub struct ChunkDecoder {
    state: State,
    line: Vec<u8>,
    verifier: Option<ChunkVerifier>,
    chunk_signature: String,
    trailer: Option<Trailer>,
    is_trailer_signed: bool,
}

fn bad_framing() -> S3Error {
    ErrorCode::IncompleteBody.error("the body is not in whole aws-chunked framing")
}

fn unexpected_trailer() -> S3Error {
    ErrorCode::MalformedTrailerError.error("the body has a trailer that is not expected")
}

impl ChunkDecoder {
    /// With a chain, every chunk has to be signed.
    pub fn new(chain: Option<SignatureChain>) -> Self {
        Self {
            state: State::Size,
            line: Vec::new(),
            verifier: chain.map(|chain| ChunkVerifier { chain, sha256: Context::new(&SHA256) }),
            chunk_signature: String::new(),
            trailer: None,
            is_trailer_signed: false,
        }
    }

    /// Returns the next data in the input, or `None` when the input is used up.
    pub fn next(&mut self, input: &mut Bytes) -> Result<Option<Bytes>> {
        while !input.is_empty() {
            if let State::Data { remaining } = self.state {
                return Ok(Some(self.take_data(input, remaining)));
            }

            match input.get_u8() {
                b'\n' => self.end_line()?,
                _ if self.line.len() >= LINE_BYTES_MAX => return Err(bad_framing()),
                byte => self.line.push(byte),
            }
        }
        Ok(None)
    }

    fn take_data(&mut self, input: &mut Bytes, remaining: u64) -> Bytes {
        let length = remaining.min(input.len() as u64);
        let data = input.split_to(length as usize);
        if let Some(verifier) = &mut self.verifier {
            verifier.sha256.update(&data);
        }

        self.state = match remaining - length {
            0 => State::AfterData,
            remaining => State::Data { remaining },
        };
        data
    }

    fn end_line(&mut self) -> Result<()> {
        let line = std::mem::take(&mut self.line);
        let line = str::from_utf8(&line).map_err(|_| bad_framing())?;

        match (self.state, line.strip_suffix('\r')) {
            (State::Size, Some(line)) => self.begin_chunk(line)?,
            (State::AfterData, Some("")) => {
                self.verify_chunk()?;
                self.state = State::Size;
            }
            // Clients differ in how they end these lines.
            (State::Trailers { lines_seen }, _) if lines_seen < LAST_LINES_MAX => {
                self.take_trailer(line.trim())?;
                self.state = State::Trailers { lines_seen: lines_seen + 1 };
            }
            _ => return Err(bad_framing()),
        }
        Ok(())
    }

    fn begin_chunk(&mut self, line: &str) -> Result<()> {
        let (size, signature) = line.split_once(";chunk-signature=").unwrap_or((line, ""));
        signature.clone_into(&mut self.chunk_signature);

        let size = u64::from_str_radix(size, 16).map_err(|_| bad_framing())?;
        if size == 0 {
            self.verify_chunk()?;
            self.state = State::Trailers { lines_seen: 0 };
        } else {
            self.state = State::Data { remaining: size };
        }
        Ok(())
    }

    fn verify_chunk(&mut self) -> Result<()> {
        let Some(verifier) = &mut self.verifier else { return Ok(()) };

        let sha256 = std::mem::replace(&mut verifier.sha256, Context::new(&SHA256)).finish();
        verifier.chain.verify_chunk(sha256.as_ref(), &self.chunk_signature)
    }

    /// Accepts at most one trailer, then its signature, and nothing after the signature.
    fn take_trailer(&mut self, line: &str) -> Result<()> {
        if line.is_empty() {
            return Ok(());
        }
        if self.is_trailer_signed {
            return Err(unexpected_trailer());
        }
        let (name, value) = line.split_once(':').ok_or_else(unexpected_trailer)?;

        if name == "x-amz-trailer-signature"
            && let Some(verifier) = &mut self.verifier
        {
            let signed_text = match &self.trailer {
                Some(trailer) => format!("{}:{}\n", trailer.name, trailer.value),
                None => String::new(),
            };
            verifier.chain.verify_trailer(&signed_text, value.trim())?;
            self.is_trailer_signed = true;
            return Ok(());
        }

        if self.trailer.is_some() {
            return Err(unexpected_trailer());
        }
        self.trailer = Some(Trailer { name: name.to_ascii_lowercase(), value: value.trim().to_owned() });
        Ok(())
    }

    /// Checks that the body is complete, and returns its trailer.
    pub fn finish(mut self) -> Result<Option<Trailer>> {
        if !matches!(self.state, State::Trailers { .. }) {
            return Err(bad_framing());
        }
        if !self.line.is_empty() {
            self.end_line()?;
        }

        if self.verifier.is_some() && self.trailer.is_some() && !self.is_trailer_signed {
            return Err(ErrorCode::MalformedTrailerError.error("the trailer is not signed"));
        }
        Ok(self.trailer)
    }
}

/// The signed bodies are the examples of AWS's documentation.
#[cfg(test)]
mod tests {
    use super::*;
    use crate::signature::signing_key;
    use crate::signature::tests::{SCOPE, SECRET};

    type Decoded = (usize, Option<Trailer>);

    fn decode(seed: Option<&str>, body: &str, step: usize) -> Result<Decoded, ErrorCode> {
        let chain = seed.map(|seed| SignatureChain {
            key: signing_key(SECRET, SCOPE).into(),
            date_and_scope: format!("20130524T000000Z\n{SCOPE}"),
            previous_signature: seed.into(),
        });

        let mut decoder = ChunkDecoder::new(chain);
        let mut count = 0;
        for mut input in body.as_bytes().chunks(step).map(Bytes::copy_from_slice) {
            while let Some(data) = decoder.next(&mut input).map_err(|error| error.code)? {
                count += data.len();
            }
        }
        Ok((count, decoder.finish().map_err(|error| error.code)?))
    }

    fn chunks([first, second, last]: [&str; 3]) -> String {
        let chunk = |size: usize, signature| {
            format!("{size:x};chunk-signature={signature}\r\n{}\r\n", "a".repeat(size))
        };
        chunk(65536, first) + &chunk(1024, second) + &format!("0;chunk-signature={last}\r\n")
    }

    #[test]
    fn signed_chunks() {
        let seed = Some("4f232c4386841ef735655705268965c44a0e4690baa4adea153f7db9fa80a0a9");
        let body = chunks([
            "ad80c730a21e5b8d04586a2213dd63b9a0e99e0e2307b0ade35a65485a288648",
            "0055627c9e194cb4542bae2aa5492e3c1575bbb81b612b7d234b86a503ef5497",
            "b6c6ea8a5354eaf15b3cb7646744f4275b71ea724fed81ceb9323e279d449df9",
        ]) + "\r\n";
        for step in [1, 7, 100_000] {
            assert_eq!(decode(seed, &body, step), Ok((66560, None)));
        }
        assert_eq!(
            decode(seed, &body.replacen("aaaa", "aaab", 1), 999),
            Err(ErrorCode::SignatureDoesNotMatch)
        );
        assert_eq!(decode(seed, &body[..body.rfind("0;").unwrap()], 999), Err(ErrorCode::IncompleteBody));
    }

    #[test]
    fn signed_chunks_with_a_trailer() {
        let seed = Some("106e2a8a18243abcf37539882f36619c00e2dfc72633413f02d3b74544bfeb8e");
        let unsigned = chunks([
            "b474d8862b1487a5145d686f57f013e54db672cee1c953b3010fb58501ef5aa2",
            "1c1344b170168f8e65b41376b44b20fe354e373826ccbbe2c1d40a8cae51e5c7",
            "2ca2aba2005185cf7159c6277faf83795951dd77a3a99e6e65d5c9f85863f992",
        ]) + "x-amz-checksum-crc32c:sOO8/Q==\r\n";
        let body = unsigned.clone()
            + "x-amz-trailer-signature:d81f82fc3505edab99d459891051a732e8730629a2e4a59689829ca17fe2e435\r\n\r\n";
        let trailer = Some(Trailer { name: "x-amz-checksum-crc32c".into(), value: "sOO8/Q==".into() });

        assert_eq!(decode(seed, &body, 5), Ok((66560, trailer)));
        assert_eq!(decode(seed, &body.replace("sOO8", "sOO9"), 999), Err(ErrorCode::SignatureDoesNotMatch));
        assert_eq!(decode(seed, &unsigned, 999), Err(ErrorCode::MalformedTrailerError));
    }

    #[test]
    fn unsigned_chunks() {
        assert_eq!(
            decode(None, "3\r\nabc\r\n0\r\nA: b\n\r\n\r\n", 2),
            Ok((3, Some(Trailer { name: "a".into(), value: "b".into() })))
        );
        for body in [
            "",
            "abc",
            "2\r\nabc\r\n0\r\n\r\n",
            "4\r\nabc\r\n0\r\n\r\n",
            &"0".repeat(999),
            &"0\r\n\r\n".repeat(2),
        ] {
            assert!(decode(None, body, 3).is_err(), "{body}");
        }
    }
}
