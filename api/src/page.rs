//! The files of the page, which are built in.

use crate::answer::{Answer, Body, with_type};
use bytes::Bytes;

const FILES: &[(&str, &[u8])] = include!(concat!(env!("OUT_DIR"), "/page.rs"));

/// Nothing inline, nothing from elsewhere, and no frame around it.
pub(crate) const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; \
                                 base-uri 'none'; form-action 'none'; frame-ancestors 'none'";

/// The file at `/` or `/assets/NAME`.
pub(crate) fn file(path: &str) -> Option<Answer> {
    let name = if path == "/" {
        "index.html"
    } else {
        path.strip_prefix("/assets/").filter(|name| !name.contains('/'))?
    };
    let media_type = match name.rsplit_once('.')?.1 {
        "html" => "text/html; charset=utf-8",
        "js" => "text/javascript; charset=utf-8",
        "css" => "text/css; charset=utf-8",
        "svg" => "image/svg+xml",
        "png" => "image/png",
        _ => return None,
    };
    // Who works on the page needs no build to see a change.
    let bytes = match std::env::var_os("DRYSTONE_PAGE_DIR").filter(|_| cfg!(debug_assertions)) {
        Some(folder) => std::fs::read(std::path::Path::new(&folder).join(name)).ok()?.into(),
        None => Bytes::from_static(FILES.iter().find(|(own, _)| *own == name)?.1),
    };
    Some(with_type(media_type, Body::Whole(Some(bytes))))
}
