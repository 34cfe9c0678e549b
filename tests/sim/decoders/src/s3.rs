//! Requests to an S3 gateway: lines and headers, `aws-chunked`, forms, XML and policies.

use bytes::Bytes;
use s3_http::internals::{
    AccessRequest, Authorization, ChunkDecoder, Digests, Element, FormDecoder, MemoCache, NamedVersion,
    OBJECT_TAGS_MAX, Payload, Policy, Request, SessionToken, SignatureChain, XmlWriter, check_form_policy,
    check_headers, decode, encode_path, header, http_time, parse_cors, parse_delete, parse_http, parse_iso,
    parse_lifecycle, parse_parts, resolve_range, route, signing_key, tags_from_header, tags_from_xml,
};

/// Takes one input. Its first byte chooses the decoder, and its second how the rest is cut into pieces.
///
/// Most results are ignored: a decoder may refuse any input, but must not panic.
pub fn run(bytes: &[u8]) {
    let [decoder, step, bytes @ ..] = bytes else { return };
    let step = usize::from(*step) + 1;
    let whole = bytes.len() + 1;
    let text = String::from_utf8_lossy(bytes);

    match decoder % 5 {
        0 => drop(head(&text)),
        1 => {
            let chain = if decoder & 1 == 0 { Some(empty_chain()) } else { None };
            assert_eq!(chunks(bytes, step, chain.clone()), chunks(bytes, whole, chain));
        }
        2 => assert_eq!(file(bytes, step), file(bytes, whole)),
        3 => xml(bytes),
        _ => {
            bucket_policy(&text);
            let _ = check_form_policy(bytes, &[("key".into(), "k".into())].into(), 0);
        }
    }
}

fn bucket_policy(text: &str) {
    let _ = SessionToken::parse(text);
    let Ok(policy) = Policy::parse(text).or_else(|_| Policy::parse_session(text)) else { return };

    let values_of = &|_: &_| vec!["10.0.0.1".to_owned(), "1".to_owned()];
    let version = NamedVersion::Current;
    policy.evaluate(&AccessRequest {
        dialect: placement::files::PolicyDialect::Minio,
        user: Some("u"),
        action: "GetObject",
        version,
        resource: "b/k",
        values_of,
    });
    policy.is_public();
    let _ = policy.validate("b");
}

/// `METHOD TARGET`, and a header in each further line.
fn head(text: &str) -> Option<()> {
    let mut lines = text.lines();
    let (method, uri) = lines.next()?.split_once(' ')?;
    let headers: Vec<_> = lines.filter_map(|line| line.split_once(": ")).collect();
    for (_, value) in &headers {
        if let Ok(Some(range)) = resolve_range(value, 100) {
            assert!(range.start < range.end && range.end <= 100);
        }
        let _ = tags_from_header(value);
        let _ = parse_iso(value).map(http_time);
        let _ = parse_http(value);
    }

    let headers = headers.iter().filter_map(|(name, value)| header(name, value).ok()).collect();
    let mut request = Request::new(method.parse().ok()?, uri.parse().ok()?, headers);
    request.parse_target(&["s3.test".to_owned()]).ok()?;
    assert_eq!(decode(&encode_path(&request.key).to_string()).as_ref(), Ok(&request.key));

    if let Ok(Some(authorization)) = Authorization::parse(&request) {
        let verified =
            authorization.verify(&request, "nobody has this", 1_369_353_600_000, &MemoCache::default());
        assert!(verified.is_err(), "a signature was made without the secret");
    }

    let operation = route(&request).ok()?;
    request.restore_headers().ok()?;
    check_headers(&request, operation).ok()?;

    let digests = Digests::from_headers(&request, None).ok()?;
    Payload::new(&request, None, digests).ok()?;
    Some(())
}

fn empty_chain() -> SignatureChain {
    SignatureChain {
        key: signing_key("", "").into(),
        date_and_scope: String::new(),
        previous_signature: String::new(),
    }
}

fn chunks(
    body: &[u8],
    step: usize,
    chain: Option<SignatureChain>,
) -> Option<impl PartialEq + std::fmt::Debug> {
    let mut decoder = ChunkDecoder::new(chain);
    let mut all = Vec::new();
    for mut input in body.chunks(step).map(Bytes::copy_from_slice) {
        while let Some(data) = decoder.next(&mut input).ok()? {
            all.extend(data);
        }
    }
    Some((all, decoder.finish().ok()?))
}

fn file(body: &[u8], step: usize) -> Option<impl PartialEq + std::fmt::Debug> {
    let mut form = FormDecoder::new("multipart/form-data; boundary=b").ok()?;
    let mut pieces = body.chunks(step);
    let head = pieces.find_map(|piece| form.decode_head(piece).transpose())?.ok()?;

    let mut file = form.decode_file(&[]);
    while !form.has_file_ended {
        file.extend(form.decode_file(pieces.next()?));
    }
    Some((head, file))
}

fn xml(bytes: &[u8]) {
    let Ok(mut node) = Element::parse(bytes) else { return };
    for child in &node.children {
        let mut xml = XmlWriter::new("A");
        xml.text(&child.text);
        let reparsed = Element::parse(xml.finish().as_bytes());
        assert_eq!(reparsed.as_ref().map(|element| &element.text), Ok(&child.text));
    }

    let _ = parse_cors(&node);
    let _ = parse_delete(node.clone());
    let _ = parse_parts(node.clone());
    let _ = tags_from_xml(node.clone(), OBJECT_TAGS_MAX);
    let _ = parse_lifecycle(&mut node);
}
