//! The framing `aws-chunked`, with and without signatures and trailers.

use crate::failure::{Code, Failure, Result};
use crate::signature::Chain;
use bytes::{Buf, Bytes};
use ring::digest::{Context, SHA256};

const LINE_BYTES_MAX: usize = 256;
/// After the last chunk come a checksum, a signature and empty lines.
const LAST_LINES_MAX: usize = 8;

#[derive(Clone, Copy, PartialEq, Eq)]
enum State {
    Size,
    Data(u64),
    AfterData,
    /// This many lines have come after the last chunk.
    Trailers(usize),
}

/// Takes a body in pieces of any size. Data comes out before its signature is checked, and counts only after [`Self::finish`].
pub struct Decoder {
    state: State,
    line: Vec<u8>,
    /// With the digest of the chunk so far.
    signing: Option<(Chain, Context)>,
    signature: String,
    trailer: Option<(String, String)>,
    is_trailer_signed: bool,
}

fn broken() -> Failure {
    Code::IncompleteBody.says("the body is not in whole aws-chunked framing")
}

impl Decoder {
    /// With a chain, every chunk has to be signed.
    pub fn new(chain: Option<Chain>) -> Self {
        let signing = chain.map(|chain| (chain, Context::new(&SHA256)));
        Self {
            state: State::Size,
            line: Vec::new(),
            signing,
            signature: String::new(),
            trailer: None,
            is_trailer_signed: false,
        }
    }

    /// The next data in the input. `None`: the input is used up.
    pub fn next(&mut self, input: &mut Bytes) -> Result<Option<Bytes>> {
        while !input.is_empty() {
            if let State::Data(left) = self.state {
                let data = input.split_to(left.min(input.len() as u64) as usize);
                if let Some((_, sha256)) = &mut self.signing {
                    sha256.update(&data);
                }
                self.state = if left > data.len() as u64 {
                    State::Data(left - data.len() as u64)
                } else {
                    State::AfterData
                };
                return Ok(Some(data));
            }
            match input.get_u8() {
                b'\n' => self.end_line()?,
                _ if self.line.len() >= LINE_BYTES_MAX => return Err(broken()),
                byte => self.line.push(byte),
            }
        }
        Ok(None)
    }

    fn end_line(&mut self) -> Result<()> {
        let line = std::mem::take(&mut self.line);
        let line = str::from_utf8(&line).map_err(|_| broken())?;
        self.state = match (self.state, line.strip_suffix('\r')) {
            (State::Size, Some(line)) => {
                let (size, signature) = line.split_once(";chunk-signature=").unwrap_or((line, ""));
                signature.clone_into(&mut self.signature);
                match u64::from_str_radix(size, 16).map_err(|_| broken())? {
                    0 => self.check_chunk().map(|()| State::Trailers(0))?,
                    size => State::Data(size),
                }
            }
            (State::AfterData, Some("")) => self.check_chunk().map(|()| State::Size)?,
            // Clients differ in how they end these lines.
            (State::Trailers(count), _) if count < LAST_LINES_MAX => {
                self.take_trailer(line.trim()).map(|()| State::Trailers(count + 1))?
            }
            _ => return Err(broken()),
        };
        Ok(())
    }

    fn check_chunk(&mut self) -> Result<()> {
        let Some((chain, sha256)) = &mut self.signing else { return Ok(()) };
        chain.chunk(std::mem::replace(sha256, Context::new(&SHA256)).finish().as_ref(), &self.signature)
    }

    fn take_trailer(&mut self, line: &str) -> Result<()> {
        match (line.split_once(':'), &self.trailer, &mut self.signing) {
            _ if line.is_empty() => {}
            (Some(("x-amz-trailer-signature", signature)), trailer, Some((chain, _)))
                if !self.is_trailer_signed =>
            {
                let lines = trailer.as_ref().map(|(name, value)| format!("{name}:{value}\n"));
                chain.trailer(&lines.unwrap_or_default(), signature.trim())?;
                self.is_trailer_signed = true;
            }
            (Some((name, value)), None, _) if !self.is_trailer_signed => {
                self.trailer = Some((name.to_ascii_lowercase(), value.trim().to_owned()));
            }
            _ => return Err(Code::MalformedTrailerError.says("the body has a trailer that is not expected")),
        }
        Ok(())
    }

    /// At the end of the body: the name and the value of its trailer.
    pub fn finish(mut self) -> Result<Option<(String, String)>> {
        if !matches!(self.state, State::Trailers(_)) {
            return Err(broken());
        }
        if !self.line.is_empty() {
            self.end_line()?;
        }
        let is_covered = self.signing.is_none() || self.trailer.is_none() || self.is_trailer_signed;
        Code::MalformedTrailerError.unless(is_covered, "the trailer is not signed")?;
        Ok(self.trailer)
    }
}

/// The signed bodies are the examples of AWS's documentation.
#[cfg(test)]
mod tests {
    use super::*;
    use crate::signature::signing_key;
    use crate::signature::tests::{SCOPE, SECRET};

    type Decoded = (usize, Option<(String, String)>);

    fn decode(seed: Option<&str>, body: &str, step: usize) -> Result<Decoded, Code> {
        let stamp = format!("20130524T000000Z\n{SCOPE}");
        let chain =
            seed.map(|seed| Chain { key: signing_key(SECRET, SCOPE).into(), stamp, previous: seed.into() });
        let (mut decoder, mut count) = (Decoder::new(chain), 0);
        for mut input in body.as_bytes().chunks(step).map(Bytes::copy_from_slice) {
            while let Some(data) = decoder.next(&mut input).map_err(|failure| failure.code)? {
                count += data.len();
            }
        }
        Ok((count, decoder.finish().map_err(|failure| failure.code)?))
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
        assert_eq!(decode(seed, &body.replacen("aaaa", "aaab", 1), 999), Err(Code::SignatureDoesNotMatch));
        assert_eq!(decode(seed, &body[..body.rfind("0;").unwrap()], 999), Err(Code::IncompleteBody));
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
        let trailer = Some(("x-amz-checksum-crc32c".into(), "sOO8/Q==".into()));
        assert_eq!(decode(seed, &body, 5), Ok((66560, trailer)));
        assert_eq!(decode(seed, &body.replace("sOO8", "sOO9"), 999), Err(Code::SignatureDoesNotMatch));
        assert_eq!(decode(seed, &unsigned, 999), Err(Code::MalformedTrailerError));
    }

    #[test]
    fn unsigned_chunks() {
        assert_eq!(
            decode(None, "3\r\nabc\r\n0\r\nA: b\n\r\n\r\n", 2),
            Ok((3, Some(("a".into(), "b".into()))))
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
