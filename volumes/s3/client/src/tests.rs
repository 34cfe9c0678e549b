//! The key, the requests and the signatures are the examples of AWS's documentation.

use crate::request::frame_chunks;
use crate::*;
use std::io::ErrorKind;

/// 2013-05-24 00:00:00 UTC.
const EXAMPLE_TIME_S: u64 = 1_369_353_600;
const DAY_S: u64 = 86_400;

fn signer_at(seconds: u64) -> Signer {
    Signer::new("AKIAIOSFODNN7EXAMPLE", "wJalrXUtnFEMI/K7MDENG/bPxRfiCYEXAMPLEKEY", "us-east-1", seconds)
}

fn signer() -> Signer {
    signer_at(EXAMPLE_TIME_S)
}

fn request(method: &str, target: &str) -> Request {
    Request::new(method, "examplebucket.s3.amazonaws.com", target)
}

#[test]
fn a_signed_head_is_that_of_the_example() {
    let head = request("GET", "/test.txt").with("range", "bytes=0-9").signed(&signer()).head();
    let expected = "GET /test.txt HTTP/1.1\r\n\
        authorization: AWS4-HMAC-SHA256 Credential=AKIAIOSFODNN7EXAMPLE/20130524/us-east-1/s3/aws4_request, \
        SignedHeaders=host;range;x-amz-content-sha256;x-amz-date, \
        Signature=f0e8bdb87c964420e857bd35b5d6ed310bd44f0170aba48dd91039c6036bdb41\r\n\
        host: examplebucket.s3.amazonaws.com\r\n\
        range: bytes=0-9\r\n\
        x-amz-content-sha256: e3b0c44298fc1c149afbf4c8996fb92427ae41e4649b934ca495991b7852b855\r\n\
        x-amz-date: 20130524T000000Z\r\n\
        content-length: 0\r\n\r\n";
    assert_eq!(head, expected);
}

#[test]
fn queries_and_bodies_are_signed_as_in_the_examples() {
    let put = request("PUT", "/test%24file.text")
        .with("date", "Fri, 24 May 2013 00:00:00 GMT")
        .with("x-amz-storage-class", "REDUCED_REDUNDANCY")
        .with_body("Welcome to Amazon S3.");

    for (request, signature) in [
        (request("GET", "/?lifecycle"), "fea454ca298b7da1c68078a5d1bdbfbbe0d65c699e0f91ac7a200a0136783543"),
        (
            request("GET", "/?prefix=J&max-keys=2"),
            "34b48302e7b5fa45bde8084f4b7868a86f0a534bc59db6670ed5711ef69dc6f7",
        ),
        (put, "98ad721746da40c64f1a55b78f14c238d841ea1380cd77a1b5971af0ece108bd"),
    ] {
        let head = request.signed(&signer()).head();
        assert!(head.contains(signature), "{head}");
    }
}

#[test]
fn a_presigned_target_is_that_of_the_example() {
    let expected = "/test.txt?X-Amz-Algorithm=AWS4-HMAC-SHA256\
        &X-Amz-Credential=AKIAIOSFODNN7EXAMPLE%2F20130524%2Fus-east-1%2Fs3%2Faws4_request\
        &X-Amz-Date=20130524T000000Z&X-Amz-Expires=86400&X-Amz-SignedHeaders=host\
        &X-Amz-Signature=aeeed9bbccd4d02ee5c0109b86d86835f995330da4c265957d157751f604d404";
    assert_eq!(request("GET", "/test.txt").presigned_target(&signer(), DAY_S), expected);
}

#[test]
fn chunks_and_a_trailer_are_signed_as_in_the_examples() {
    let data = "a".repeat(65 << 10);
    let framed = |seed: &str, trailer| {
        let body = frame_chunks(data.as_bytes(), &signer(), seed.into(), ChunkSigning::Signed, trailer);
        String::from_utf8(body).unwrap().replace(&data[..1 << 10], "")
    };

    assert_eq!(
        framed("4f232c4386841ef735655705268965c44a0e4690baa4adea153f7db9fa80a0a9", None),
        "10000;chunk-signature=ad80c730a21e5b8d04586a2213dd63b9a0e99e0e2307b0ade35a65485a288648\r\n\r\n\
         400;chunk-signature=0055627c9e194cb4542bae2aa5492e3c1575bbb81b612b7d234b86a503ef5497\r\n\r\n\
         0;chunk-signature=b6c6ea8a5354eaf15b3cb7646744f4275b71ea724fed81ceb9323e279d449df9\r\n\r\n"
    );

    let trailer = Some(("x-amz-checksum-crc32c", "sOO8/Q=="));
    let body = framed("106e2a8a18243abcf37539882f36619c00e2dfc72633413f02d3b74544bfeb8e", trailer);
    let end = "\r\nx-amz-checksum-crc32c:sOO8/Q==\r\n\
        x-amz-trailer-signature:d81f82fc3505edab99d459891051a732e8730629a2e4a59689829ca17fe2e435\r\n\r\n";
    assert!(body.ends_with(end), "{body}");
}

#[test]
fn the_chunks_of_a_request_continue_its_signature() {
    let put = request("PUT", "/k").with_body("data").chunked(&signer(), ChunkSigning::Signed, None);
    let head = put.clone().signed(&signer()).head();
    let seed = head.split_once("Signature=").unwrap().1.lines().next().unwrap();

    assert_eq!(put.body, frame_chunks(b"data", &signer(), seed.into(), ChunkSigning::Signed, None));
    assert!(head.contains("x-amz-decoded-content-length: 4\r\n"), "{head}");
}

#[test]
fn a_signer_whose_time_is_set_signs_like_a_new_one() {
    let head = |signer: &Signer| request("GET", "/").signed(signer).head();
    let mut signer = signer();
    for later_s in [0, 1, DAY_S - 1, DAY_S, 0] {
        signer.set_time(EXAMPLE_TIME_S + later_s);
        assert_eq!(head(&signer), head(&signer_at(EXAMPLE_TIME_S + later_s)));
    }
}

#[test]
fn dates_are_those_of_the_calendar() {
    let timestamps = [0, 1_709_251_199, 1_798_761_600].map(timestamp);
    assert_eq!(timestamps, ["19700101T000000Z", "20240229T235959Z", "20270101T000000Z"]);
}

#[test]
fn a_wrong_request_is_sent_as_it_is() {
    let wrong = Request::new("PUT", "h", "/a b/../%").with("content-length", "-1").with_body("data");
    assert_eq!(wrong.head(), "PUT /a b/../% HTTP/1.1\r\ncontent-length: -1\r\nhost: h\r\n\r\n");
}

#[test]
fn a_response_ends_with_its_announced_body() {
    let text = "HTTP/1.1 404 Not Found\r\nContent-Length: 22\r\n\r\n<Code>NoSuchKey</Code>next";
    let head = ResponseHead::parse(text).unwrap();
    assert_eq!((head.status, head.header("content-length"), head.header("content")), (404, Some("22"), None));

    let mut connection = text.as_bytes();
    let mut response = Response::read_head(&mut connection).unwrap();
    response.read_body(&mut connection).unwrap();
    assert_eq!((response.code().as_str(), connection), ("NoSuchKey", &b"next"[..]));
}

#[test]
fn a_cut_off_or_foreign_response_is_an_error() {
    let error_of = |text: &str| Response::read_head(&mut text.as_bytes()).unwrap_err().kind();
    assert_eq!(error_of("HTTP/1.1 200 OK\r\n"), ErrorKind::UnexpectedEof);
    assert_eq!(error_of("SSH-2.0\r\n\r\n"), ErrorKind::InvalidData);

    let mut connection = &b"HTTP/1.1 200 OK\r\ncontent-length: 9\r\n\r\ndata"[..];
    let mut response = Response::read_head(&mut connection).unwrap();
    assert_eq!(response.read_body(&mut connection).unwrap_err().kind(), ErrorKind::UnexpectedEof);
    assert_eq!(response.text(), "data");
}
