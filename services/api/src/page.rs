//! The files of the page, which are built in.

use crate::answer::{Body, Response, with_content_type};
use bytes::Bytes;

const FILES: &[(&str, &[u8])] = include!(concat!(env!("OUT_DIR"), "/page.rs"));

/// The page shows its entry for a kind of problem.
const TROUBLESHOOTING: &[u8] = include_bytes!("../../../docs/operate/troubleshooting.md");

/// The page uses nothing inline and nothing from other origins, and no other page may frame it.
pub(crate) const CONTENT_SECURITY_POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; \
    connect-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'";

/// The file at `/` or `/assets/NAME`.
pub(crate) fn file(path: &str) -> Option<Response> {
    let name = if path == "/" { "index.html" } else { path.strip_prefix("/assets/")? };
    if name.contains('/') {
        return None;
    }

    let (_, extension) = name.rsplit_once('.')?;
    let media_type = match extension {
        "html" => "text/html; charset=utf-8",
        "js" => "text/javascript; charset=utf-8",
        "css" => "text/css; charset=utf-8",
        "svg" => "image/svg+xml",
        "png" => "image/png",
        "md" => "text/markdown; charset=utf-8",
        _ => return None,
    };

    let bytes = contents(name)?;
    Some(with_content_type(media_type, Body::Full(Some(bytes))))
}

/// The limit for a file of the page that is read from a folder.
const FILE_BYTES_MAX: u64 = 16 << 20;

fn contents(name: &str) -> Option<Bytes> {
    if name == "troubleshooting.md" {
        return Some(Bytes::from_static(TROUBLESHOOTING));
    }

    // A debug build can read the files from a folder, so that a change to the page needs no rebuild.
    if cfg!(debug_assertions)
        && let Some(folder) = std::env::var_os("DRYSTONE_PAGE_DIR")
    {
        // A file that cannot be read is reported as not found.
        let path = std::path::Path::new(&folder).join(name);
        return support_os::paths::read_bytes(&path, FILE_BYTES_MAX).ok().map(Bytes::from);
    }

    let (_, bytes) = FILES.iter().find(|(file_name, _)| *file_name == name)?;
    Some(Bytes::from_static(bytes))
}
