//! The values of flags as people write them, on the command line and in the environment files of the units.

use admin_cluster::operation::fields::OrNone;
use clap::builder::{BoolishValueParser, TypedValueParser};
use clap::error::ErrorKind;
use clap::{Arg, ArgAction, Command};
use placement::files::Network;
use std::convert::Infallible;
use std::net::{IpAddr, SocketAddr, ToSocketAddrs};

/// Lets a variable that is empty, or that switches a flag off, count as not set.
///
/// Variables that name a file are exempt. Those files hold keys and tokens, so a template that failed to fill one in must not
/// leave the service unprotected.
pub(super) fn unset_if_blank(arg: Arg) -> Arg {
    let Some(value) = arg.get_env().and_then(std::env::var_os) else { return arg };

    let names_file = arg.get_value_names().is_some_and(|names| names == ["FILE"]);
    let is_blank = value.as_encoded_bytes().trim_ascii().is_empty();
    let is_off = matches!(arg.get_action(), ArgAction::SetTrue)
        && matches!(BoolishValueParser::new().parse_ref(&Command::default(), None, &value), Ok(false));
    if is_off || (is_blank && !names_file) { arg.env(None) } else { arg }
}

/// Prefers IPv4, so that `localhost` means the same on every host.
fn resolve(name: impl ToSocketAddrs) -> Option<SocketAddr> {
    name.to_socket_addrs().ok()?.min_by_key(SocketAddr::is_ipv6)
}

/// Reads `HOST:PORT`.
pub(super) fn address(text: &str) -> Result<SocketAddr, &'static str> {
    resolve(text.trim()).ok_or("write an address or a known host name with a port, like 10.0.0.1:7790")
}

fn is_none(text: &str) -> bool {
    text.trim().eq_ignore_ascii_case("none")
}

pub(super) fn address_or_none(text: &str) -> Result<OrNone<SocketAddr>, &'static str> {
    if is_none(text) { Ok(OrNone(None)) } else { Ok(OrNone(Some(address(text)?))) }
}

pub(super) fn network_or_none(text: &str) -> Result<OrNone<Network>, String> {
    text.trim().parse()
}

pub(super) fn ip_or_none(text: &str) -> Result<OrNone<IpAddr>, &'static str> {
    const WHY: &str = "write an address or a known host name, without a port";
    if is_none(text) {
        return Ok(OrNone(None));
    }

    // The resolver takes a number for an address, and `0` would mean all addresses to somebody who meant "off".
    let host = text.trim();
    if host.parse::<u64>().is_ok() {
        return Err(WHY);
    }
    Ok(OrNone(Some(resolve((host, 0)).ok_or(WHY)?.ip())))
}

/// Reads an item of a list that may have spaces after its commas.
pub(super) fn trimmed(text: &str) -> Result<String, Infallible> {
    Ok(text.trim().to_owned())
}

/// Names the variables behind the flags that an error of the parser is about.
pub(super) fn variable_notes(root: &Command, error: &clap::Error) -> Vec<String> {
    let typed = Vec::from_iter(std::env::args_os().skip(1).map(|word| word.to_string_lossy().into_owned()));
    let command = typed.iter().fold(root, |command, word| command.find_subcommand(word).unwrap_or(command));
    let rendered = error.to_string();
    let message = rendered.split("Usage:").next().unwrap_or_default();

    let mut notes = Vec::new();
    for arg in command.get_arguments() {
        let (Some(long), Some(variable)) = (arg.get_long(), arg.get_env()) else { continue };
        let flag = format!("--{long}");
        let is_named = message.split([' ', '\'', '\n', '[']).any(|word| word == flag);
        let is_typed = typed.iter().any(|word| word.split('=').next() == Some(&flag));
        if !is_named || is_typed {
            continue;
        }

        if std::env::var_os(variable).is_some() {
            notes.push(format!("note: {flag} was set by the variable {}", variable.display()));
        } else if error.kind() == ErrorKind::MissingRequiredArgument {
            notes.push(format!("note: the variable for {flag} is {}", variable.display()));
        }
    }
    notes
}

/// Explains the error that a space before a size's unit gives.
pub(super) fn unit_note(error: &clap::Error) -> Option<String> {
    let word = error.get(clap::error::ContextKind::InvalidArg)?.to_string();
    let is_unit = word.starts_with(char::is_alphabetic)
        && format!("1{word}").parse::<admin_cluster::units::ByteSize>().is_ok();
    is_unit.then(|| format!("note: write a size without a space before its unit, like 10{word}"))
}
