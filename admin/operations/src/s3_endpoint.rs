//! The port and the base domain that all stores share, and the ports that tenants may have.

use admin_cluster::Error;
use admin_cluster::cluster::Cluster;
use admin_cluster::context::Context;
use admin_cluster::files::{HTTP_PORT, HTTPS_PORT, check_store_port, shared_endpoints, strip_volume_prefix};
use admin_cluster::operation::fields::{self, OrNone};
use admin_cluster::operation::{
    ApplyResult, Definition, Operation, Outcome, PlanResult, Planned, RequiredRole, require,
};
use admin_cluster::plan::Plan;
use admin_cluster::units::typed;
use clap::Args;
use meta::problems::why_shared_port_unanswered;
use meta::s3_endpoint::{
    EndpointSettings, LABEL_BYTES_MAX, PortRange, ProxyAddress, S3_ENDPOINT, TenantPorts,
};
use meta::services::Record;
use meta::txn::files::{DOMAIN_BYTES_MAX, FilesRefusal, USER_PORT_MIN, is_host_name};
use meta::txn::{some_of, store_addresses};
use meta::view::View;
use placement::files::{Kind, SERVICES};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::num::NonZeroU16;
use std::time::Duration;

/// How long a command waits to see whether the services answer for a store.
pub(crate) const ANSWER_LIMIT: Duration = Duration::from_secs(5);

pub(crate) const OPERATIONS: &[Definition] = &[Definition::of::<Set>("s3/endpoint-set")];

const ACTION: &str = "change the S3 endpoint";

pub fn read(cluster: &mut Cluster) -> Result<EndpointSettings, Error> {
    Ok(cluster.value(S3_ENDPOINT)?.unwrap_or_default())
}

/// How clients reach the stores of a cluster.
#[derive(Serialize, JsonSchema)]
pub struct SharedEndpoint {
    #[serde(flatten)]
    pub settings: EndpointSettings,
    /// The URL of each service that listens on the shared port, for a proxy.
    pub gateways: Vec<String>,
    /// Why some services do not listen there, and what to do about it.
    pub unanswered_because: Option<String>,
}

impl SharedEndpoint {
    pub fn read(cluster: &mut Cluster) -> Result<Self, Error> {
        Ok(Self::of(&read_view(cluster)?))
    }

    fn of(view: &View) -> Self {
        Self {
            settings: view.files.s3_endpoint.clone(),
            gateways: shared_endpoints(&view.files),
            unanswered_because: why_shared_port_unanswered(view)
                .map(|(why, advice)| format!("{why}; {advice}")),
        }
    }

    pub fn describe(&self) -> String {
        let settings = &self.settings;
        let or_none = |value: Option<String>| value.unwrap_or_else(|| "none".to_owned());
        let proxy =
            settings.proxy.map(|it| format!("{}:{}", if it.is_tls { "https" } else { "http" }, it.port));

        let mut lines = vec![
            format!("shared port   {}", or_none(settings.port.map(|port| port.to_string()))),
            format!("base domain   {}", or_none(settings.domain.clone())),
            format!("proxy         {}", or_none(proxy)),
            format!("tenant ports  {}", settings.tenant_ports),
        ];
        lines.extend(self.gateways.iter().map(|url| format!("gateway       {url}")));
        lines.join("\n")
    }
}

fn read_view(cluster: &mut Cluster) -> Result<View, Error> {
    Ok(cluster.keys(&[S3_ENDPOINT, SERVICES].map(str::to_owned))?.view()?)
}

fn parse_port(text: &str) -> Option<u16> {
    text.parse().ok().map(NonZeroU16::get)
}

/// The longest label has to fit in front of it.
fn parse_domain(text: &str) -> Option<String> {
    let is_valid = is_host_name(text) && text.len() + LABEL_BYTES_MAX < DOMAIN_BYTES_MAX;
    is_valid.then(|| text.to_ascii_lowercase())
}

fn parse_proxy(text: &str) -> Option<ProxyAddress> {
    match text.split_once(':') {
        Some(("https", port)) => Some(ProxyAddress { is_tls: true, port: parse_port(port)? }),
        Some(("http", port)) => Some(ProxyAddress { is_tls: false, port: parse_port(port)? }),
        None if text == "https" => Some(ProxyAddress { is_tls: true, port: HTTPS_PORT }),
        None if text == "http" => Some(ProxyAddress { is_tls: false, port: HTTP_PORT }),
        _ => None,
    }
}

fn parse_tenant_ports(text: &str) -> Option<TenantPorts> {
    if text == "any" {
        return Some(TenantPorts::Any);
    }

    let (first, last) = text.split_once('-').unwrap_or((text, text));
    let first = parse_port(first).filter(|first| *first >= USER_PORT_MIN)?;
    let last = parse_port(last).filter(|last| *last >= first)?;
    Some(TenantPorts::Range(PortRange { first, last }))
}

/// Reads a value or `none`. `expected` says what else would have been right.
fn parse_or_none<T>(text: &str, parse: fn(&str) -> Option<T>, expected: &str) -> Result<Option<T>, Error> {
    let invalid = || Error::refused(ACTION, format!("{text:?} is neither `none` nor {expected}"));
    match text.parse::<OrNone<String>>() {
        Ok(OrNone(None)) => Ok(None),
        _ => parse(text).map(Some).ok_or_else(invalid),
    }
}

/// Changes how clients reach all stores. What is not given stays as it is.
#[derive(Debug, Args, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[group(required = true, multiple = true)]
pub struct Set {
    /// The port on which every service answers for all stores, chosen by host name, or `none`.
    #[arg(long, value_name = "PORT|none")]
    #[serde(default, deserialize_with = "fields::optional_text")]
    #[schemars(with = "Option<typed::TextOrNumber>")]
    pub port: Option<String>,
    /// The base domain, or `none`. Store anna.web gets the host name anna--web.NAME.
    #[arg(long, value_name = "NAME|none")]
    pub domain: Option<String>,
    /// How clients reach your proxy, for the endpoints that are shown: `https`, `http`, either with `:PORT`, or `none`.
    #[arg(long, value_name = "SCHEME[:PORT]|none")]
    pub proxy: Option<String>,
    /// The ports that keys other than an administrator's may give to stores: a range like 9100-9199, `any` or `none`.
    #[arg(long, value_name = "FIRST-LAST|any|none")]
    pub tenant_ports: Option<String>,
}

impl Set {
    fn applied_to(&self, mut settings: EndpointSettings) -> Result<EndpointSettings, Error> {
        if let Some(text) = &self.port {
            settings.port = parse_or_none(text, parse_port, "a port from 1 to 65535")?;
        }
        if let Some(text) = &self.domain {
            settings.domain = parse_or_none(text, parse_domain, "a host name like s3.example.com")?;
        }
        if let Some(text) = &self.proxy {
            settings.proxy = parse_or_none(text, parse_proxy, "like https or http:8080")?;
        }
        if let Some(text) = &self.tenant_ports {
            let expected = format!("`any` or a range like 9100-9199, from {USER_PORT_MIN} on");
            settings.tenant_ports =
                parse_or_none(text, parse_tenant_ports, &expected)?.unwrap_or(TenantPorts::None);
        }
        Ok(settings)
    }
}

/// Warns of the stores whose clients will notice a change.
fn warn_of_stores(plan: &mut Plan, view: &View, new: &EndpointSettings) {
    let old = &view.files.s3_endpoint;
    let is_moved = new.port != old.port || (old.domain.is_some() && new.domain != old.domain);

    let mut exposed = Vec::new();
    let mut moved = Vec::new();
    for (image, options) in view.volumes(Kind::Store) {
        let name = strip_volume_prefix(&image.name);
        if old.port_of(&options).is_none() && new.port_of(&options).is_some() {
            exposed.push(name);
        } else if is_moved && old.shared_port_of(&options).is_some() {
            moved.push(name);
        }
    }

    if !exposed.is_empty() {
        plan.warn(format!("these stores have no port, and begin to answer: {}", some_of(&exposed)));
    }
    if !moved.is_empty() {
        plan.warn(format!("the shared endpoint of these stores changes or ends: {}", some_of(&moved)));
    }
}

/// Replaces the settings, and returns the services' records once all have tried the port.
fn store(cluster: &mut Cluster, old: &EndpointSettings, new: &EndpointSettings) -> Result<View, Error> {
    let is_current = cluster.change("the S3 endpoint", &store_addresses::reads(), |keys| {
        let present = store_addresses::settings(keys)?;
        let is_current = present == *old || present == *new;
        Ok((is_current, store_addresses::set_endpoint(keys, if is_current { new } else { &present })?))
    })?;
    require(is_current, ACTION, "somebody else has changed it meanwhile")?;

    cluster.wait_until(ANSWER_LIMIT, |cluster, is_late| {
        let view = read_view(cluster)?;
        let has_followed =
            view.files.records.values().filter_map(|it| it.s3_ports()).all(|it| it.shared == new.port);
        Ok((is_late || has_followed).then_some(view))
    })
}

/// The hosts on which the shared port is in use, other than by a second service.
fn hosts_using(view: &View, port: u16) -> Vec<&str> {
    let records = || view.files.records.values();
    let address_of = |record: &Record| record.s3.as_ref().and_then(|s3| s3.address);
    let is_answered_at =
        |address| records().any(|it| address_of(it) == address && it.shared_port() == Some(port));

    let failed = records().filter(|record| {
        record.s3_ports().is_some_and(|ports| ports.shared == Some(port) && ports.is_shared_in_use)
    });
    failed
        .filter(|record| !is_answered_at(address_of(record)))
        .map(|record| record.service.host.as_str())
        .collect()
}

impl Operation for Set {
    const ROLE: RequiredRole = RequiredRole::Administrator;
    type Subject = (EndpointSettings, EndpointSettings);
    type Reply = SharedEndpoint;

    fn plan(&self, cluster: &mut Cluster, _: &dyn Context) -> PlanResult<Self> {
        let is_given =
            [&self.port, &self.domain, &self.proxy, &self.tenant_ports].into_iter().any(Option::is_some);
        require(is_given, ACTION, "say what is to be different")?;

        let keys = cluster.keys(&store_addresses::reads())?;
        let old = store_addresses::settings(&keys)?;
        let new = self.applied_to(old.clone())?;
        if let Some(port) = new.port.filter(|_| new.port != old.port) {
            check_store_port(cluster, port)?;
        }
        store_addresses::set_endpoint(&keys, &new)?;

        let effect = match (new.port, &new.domain) {
            (Some(port), Some(domain)) => {
                format!("every store answers on port {port}, at its name below {domain}")
            }
            (Some(port), None) => format!("every store that has domains answers for them on port {port}"),
            (None, _) => "stores answer only on their own ports".to_owned(),
        };
        let ports = format!("ports for tenants: {}; stores keep the ports that they have", new.tenant_ports);
        let mut plan = Plan::with(ACTION.to_owned(), [effect, ports]);

        warn_of_stores(&mut plan, &keys.view()?, &new);
        Ok(if plan.warnings.is_empty() {
            Planned::Proceed((old, new), plan)
        } else {
            Planned::Confirm((old, new), plan)
        })
    }

    fn apply(&self, cluster: &mut Cluster, _: &dyn Context, (old, new): Self::Subject) -> ApplyResult<Self> {
        let view = store(cluster, &old, &new)?;

        if let Some(port) = new.port.filter(|_| new.port != old.port) {
            let hosts = hosts_using(&view, port);
            if !hosts.is_empty() {
                store(cluster, &new, &old)?;
                return Err(Error::Plan(FilesRefusal::PortInUse(port, some_of(&hosts)).into()));
            }
        }

        let reply = SharedEndpoint::of(&view);
        Ok(Outcome { text: reply.describe(), notes: Vec::from_iter(reply.unanswered_because.clone()), reply })
    }
}
