//! Keeps the pages of other sites from using the API through a browser. `Host` is checked against DNS rebinding, and `Origin`
//! against cross-site requests.

use crate::answer::ApiError;
use admin_cluster::Kind;
use hyper::header::{HOST, HeaderValue, ORIGIN};
use hyper::http::uri::Authority;
use hyper::{HeaderMap, StatusCode};
use std::net::IpAddr;

/// Refuses a request that has arrived at the address `local`, unless it is meant for this service and comes from no other
/// site. `hosts` are the service's configured names.
pub(crate) fn check(headers: &HeaderMap, local: IpAddr, hosts: &[String]) -> Result<(), ApiError> {
    let authority = parse_host(headers)
        .ok_or_else(|| ApiError::invalid("a request needs one header Host, with a name or an address"))?;

    let name = authority.host().trim_matches(['[', ']']);
    if !is_own_host(name, local, hosts) {
        let refusal = ApiError::invalid(format!("this service does not answer for the host '{name}'"));
        let hint = "call it by its address, or give its name to `drystone serve --api-host NAME` \
                    (in serve.env: DRYSTONE_SERVE_API_HOST)";
        return Err(refusal.status(StatusCode::MISDIRECTED_REQUEST).hint(hint));
    }

    for origin in headers.get_all(ORIGIN) {
        if !is_same_origin(origin, &authority) {
            return Err(ApiError::new(
                Kind::Denied,
                "this service takes no requests from the pages of another origin",
            ));
        }
    }
    Ok(())
}

/// Returns `None` unless there is exactly one valid `Host`, without a user name.
fn parse_host(headers: &HeaderMap) -> Option<Authority> {
    let mut values = headers.get_all(HOST).iter();
    let host = values.next()?;
    if values.next().is_some() {
        return None;
    }

    let authority = Authority::try_from(host.as_bytes()).ok()?;
    if authority.as_str().contains('@') {
        return None;
    }
    Some(authority)
}

fn is_own_host(name: &str, local: IpAddr, hosts: &[String]) -> bool {
    let is_own_address =
        name.parse::<IpAddr>().is_ok_and(|ip| ip.is_loopback() || ip.to_canonical() == local);

    is_own_address
        || name.eq_ignore_ascii_case("localhost")
        || hosts.iter().any(|host| host.eq_ignore_ascii_case(name))
}

fn is_same_origin(origin: &HeaderValue, host: &Authority) -> bool {
    let Ok(origin) = origin.to_str() else { return false };

    // A proxy may have terminated TLS, so either scheme may be this service's.
    let authority = origin.strip_prefix("http://").or(origin.strip_prefix("https://"));
    authority.is_some_and(|authority| authority.eq_ignore_ascii_case(host.as_str()))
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
