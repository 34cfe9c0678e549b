//! Keeps the pages of other sites out of a browser's requests: by the name that was called, and by the page that calls.

use crate::answer::Refusal;
use admin::Kind;
use hyper::header::{HOST, ORIGIN};
use hyper::http::uri::Authority;
use hyper::{HeaderMap, StatusCode};
use std::net::IpAddr;

/// Refuses a request that has come to the address `local`, unless it means this service. `hosts` are its further names.
pub(crate) fn check(headers: &HeaderMap, local: IpAddr, hosts: &[String]) -> Result<(), Refusal> {
    let authority = match Vec::from_iter(headers.get_all(HOST))[..] {
        [only] => Authority::try_from(only.as_bytes()).ok().filter(|it| !it.as_str().contains('@')),
        _ => None,
    };
    let authority = authority
        .ok_or_else(|| Refusal::invalid("a request needs one header Host, with a name or an address"))?;
    let name = authority.host().trim_matches(['[', ']']);
    let is_own = name.parse::<IpAddr>().is_ok_and(|ip| ip.is_loopback() || ip.to_canonical() == local)
        || hosts.iter().map(String::as_str).chain(["localhost"]).any(|own| own.eq_ignore_ascii_case(name));
    if !is_own {
        let refusal = Refusal::invalid(format!("this service does not answer for the host '{name}'"));
        let hint = "call it by its address, or give its name to `drystone serve --api-host NAME`";
        return Err(refusal.status(StatusCode::MISDIRECTED_REQUEST).hint(hint));
    }
    // A proxy may have ended TLS, so either scheme may be this service's.
    let is_same = |origin: &str| {
        let rest = origin.strip_prefix("http://").or(origin.strip_prefix("https://"));
        rest.is_some_and(|rest| rest.eq_ignore_ascii_case(authority.as_str()))
    };
    if !headers.get_all(ORIGIN).iter().all(|origin| origin.to_str().is_ok_and(is_same)) {
        return Err(Refusal::new(
            Kind::Denied,
            "this service takes no requests from the pages of another origin",
        ));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_own_names_and_own_pages_pass() {
        for (host, origin, status) in [
            ("localhost:8000", Some("http://localhost:8000"), 200),
            ("[::1]:7790", None, 200),
            ("10.0.0.1:7790", None, 200),
            ("Store.Example", Some("https://store.example"), 200),
            ("10.0.0.2:7790", None, 421),
            ("localhost.example", None, 421),
            ("127.0.0.1.example:7790", None, 421),
            ("example@localhost", None, 400),
            ("", None, 400),
            ("localhost:7790", Some("http://localhost:8000"), 403),
            ("localhost:7790", Some("null"), 403),
        ] {
            let mut headers = HeaderMap::from_iter([(HOST, host.parse().unwrap())]);
            headers.extend(origin.map(|origin| (ORIGIN, origin.parse().unwrap())));
            let checked = check(&headers, [10, 0, 0, 1].into(), &["store.example".into()]);
            assert_eq!(checked.err().map_or(200, |why| why.status.as_u16()), status, "{host} {origin:?}");
        }
    }
}
