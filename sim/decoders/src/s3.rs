//! Requests to an S3 gateway: lines and headers, `aws-chunked`, forms, XML and policies.

use bytes::Bytes;
use s3_http::internals::*;

/// Takes one input. Its first byte chooses the decoder, and its second how the rest is cut into pieces.
pub fn run(bytes: &[u8]) {
    let [decoder, step, bytes @ ..] = bytes else { return };
    let (step, all, text) = (usize::from(*step) + 1, bytes.len() + 1, String::from_utf8_lossy(bytes));
    match decoder % 5 {
        0 => drop(head(&text)),
        1 => assert_eq!(chunks(bytes, step, decoder & 1 == 0), chunks(bytes, all, decoder & 1 == 0)),
        2 => assert_eq!(file(bytes, step), file(bytes, all)),
        3 => xml(bytes),
        _ => {
            let facts = &|_: &_| vec!["10.0.0.1".to_owned(), "1".to_owned()];
            let question = Question { user: Some("u"), action: "GetObject", resource: "b/k", facts };
            let _ = Policy::parse(&text).map(|it| (it.judge(&question), it.is_public(), it.validate("b")));
            let _ = check_form_policy(bytes, &[("key".into(), "k".into())].into(), 0);
        }
    }
}

/// `METHOD TARGET`, and a header in each further line.
fn head(text: &str) -> Option<()> {
    let mut lines = text.lines();
    let (method, uri) = lines.next()?.split_once(' ')?;
    let headers: Vec<_> = lines.filter_map(|line| line.split_once(": ")).collect();
    for (_, value) in &headers {
        assert!(
            range(value, 100).ok().flatten().is_none_or(|range| range.start < range.end && range.end <= 100)
        );
        let _ = (tags_of_header(value), parse_iso(value).map(http_time), parse_http(value));
    }
    let headers = headers.iter().filter_map(|(name, value)| header(name, value).ok()).collect();
    let mut request = Request::new(method.parse().ok()?, uri.parse().ok()?, headers);
    request.locate(&["s3.test".to_owned()]).ok()?;
    assert_eq!(decode(&encode_path(&request.key).to_string()).as_ref(), Ok(&request.key));
    if let Ok(Some(claim)) = Claim::of(&request) {
        let verified = claim.verify(&request, "nobody has this", 1_369_353_600_000, &Memo::default());
        assert!(verified.is_err(), "a signature was made without the secret");
    }
    let (operation, _) = route(&request).ok()?;
    request.restore_headers().and_then(|()| check_headers(&request, operation)).ok()?;
    Payload::new(&request, None, Digests::of(&request, None).ok()?).ok().map(drop)
}

fn chunks(body: &[u8], step: usize, is_signed: bool) -> Option<impl PartialEq + std::fmt::Debug> {
    let chain = is_signed.then(|| Chain {
        key: signing_key("", "").into(),
        stamp: String::new(),
        previous: String::new(),
    });
    let (mut decoder, mut all) = (Decoder::new(chain), Vec::new());
    for mut input in body.chunks(step).map(Bytes::copy_from_slice) {
        while let Some(data) = decoder.next(&mut input).ok()? {
            all.extend(data);
        }
    }
    Some((all, decoder.finish().ok()?))
}

fn file(body: &[u8], step: usize) -> Option<impl PartialEq + std::fmt::Debug> {
    let (mut form, mut pieces) = (Form::new("multipart/form-data; boundary=b").ok()?, body.chunks(step));
    let fields = pieces.find_map(|piece| form.fields(piece).transpose())?.ok()?;
    let mut file = form.data(&[]);
    while !form.is_whole {
        file.extend(form.data(pieces.next()?));
    }
    Some((fields, file))
}

fn xml(bytes: &[u8]) {
    let Ok(mut node) = Node::parse(bytes) else { return };
    for child in &node.children {
        let mut xml = Xml::new("A");
        xml.content(&child.text);
        assert_eq!(Node::parse(xml.end().as_bytes()).as_ref().map(|it| &it.text), Ok(&child.text));
    }
    let _ = (parse_cors(&node), parse_delete(node.clone()), parse_parts(node.clone()));
    let _ = (tags_of_xml(node.clone(), OBJECT_TAGS_MAX), parse_lifecycle(&mut node));
}
