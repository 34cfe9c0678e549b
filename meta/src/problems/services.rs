//! The instances of `drystone serve`, and the service address that fails over between them.

use super::{Facts, Problem, ProblemKind, Scope, Subject};
use crate::names::display_name;
use crate::services::Record;
use crate::txn::some_of;
use crate::view::View;
use placement::Image;
use placement::files::{FsOptions, Kind};
use std::collections::BTreeSet;
use std::net::IpAddr;

pub(super) fn check(&Facts { view, .. }: &Facts) -> Vec<Problem> {
    let mut problems =
        Vec::from_iter(view.files.records.values().flat_map(|record| of_service(view, record)));
    if let Some(network) = view.files.address {
        problems.extend(view.files.records.values().filter_map(refused_address));
        problems.extend(of_address(view, network.address));
    }
    problems
}

fn subject_of(record: &Record) -> Subject {
    Subject::new(Scope::Service, &record.service.host)
}

fn of_service(view: &View, record: &Record) -> Vec<Problem> {
    let details = &record.details;
    let host = &record.service.host;

    let mut problems = Vec::new();
    for failure in &details.part_failures {
        let kind = if failure.is_optional {
            ProblemKind::OptionalPartFailed
        } else {
            ProblemKind::ServicePartFailed
        };
        let sentence = format!("the service on {host} {}", failure.sentence);
        problems.push(Problem::new(kind, subject_of(record), sentence, "it keeps trying"));
    }
    for (store, reason) in &details.clock_waits {
        let subject = Subject::image(view, *store);
        let name = display_name(&subject.name);
        let sentence =
            format!("{name}: lifecycle waits for the clocks, because on {host}, which leads it, {reason}");
        problems.push(Problem::new(
            ProblemKind::LifecycleWaiting,
            subject,
            sentence,
            "set the clock that is wrong",
        ));
    }
    for (store, bucket) in &details.source_ip_buckets {
        let subject = Subject::image(view, *store);
        let name = display_name(&subject.name);
        let sentence = format!(
            "{name}: the policy of bucket {bucket} tests aws:SourceIp, and the service on {host} would take a proxy's address for the client's"
        );
        let remedy = "give the service --s3-trusted-proxy (in serve.env: DRYSTONE_SERVE_S3_TRUSTED_PROXY) with its proxies' addresses, or with none";
        let problem = Problem::new(ProblemKind::S3ProxyUndeclared, subject, sentence, remedy);
        problems.push(problem.of_tenant_if(view.is_tenants(*store)));
    }
    for (store, bucket) in &details.repeated_key_buckets {
        let subject = Subject::image(view, *store);
        let name = display_name(&subject.name);
        let sentence = format!(
            "{name}: the policy of bucket {bucket} repeats a key, of which only the last value counts"
        );
        let remedy =
            "`drystone s3 check` names the key; have the bucket's owner put the policy again without it";
        let problem = Problem::new(ProblemKind::S3PolicyAmbiguous, subject, sentence, remedy);
        problems.push(problem.of_tenant_if(view.is_tenants(*store)));
    }
    problems
}

fn refused_address(record: &Record) -> Option<Problem> {
    let reason = record.service.address_failure.as_ref()?;

    let sentence =
        format!("the service on {} cannot take the service address: {reason}", record.service.host);
    let remedy = "to take over, it has to run as root in the network of that address";
    Some(Problem::new(ProblemKind::ServiceAddressRefused, subject_of(record), sentence, remedy))
}

/// Checks that clients are served at the service address, now and after a failover.
fn of_address(view: &View, address: IpAddr) -> Vec<Problem> {
    let volumes: Vec<(&Image, FsOptions)> =
        Kind::ALL.iter().flat_map(|kind| view.offered_volumes(*kind)).collect();

    let mut problems = Vec::new();
    if let Some(holder) =
        view.files.address_holder.as_ref().and_then(|session| view.files.records.get(session))
    {
        let gaps = holder.gaps(address, volumes.iter().map(|(image, options)| (image.id, options)));
        if gaps.nfs {
            problems.push(missing_protocol(address, holder, "NFS"));
        }
        if gaps.s3 {
            problems.push(missing_protocol(address, holder, "S3"));
        }
    }

    if volumes.iter().any(|(_, options)| options.is_exported()) {
        problems.extend(differing_nfs_ports(view, address));
    }
    if volumes.iter().any(|(_, options)| options.port.is_some()) {
        problems.extend(differing_tls(view, address));
    }
    problems
}

fn missing_protocol(address: IpAddr, holder: &Record, protocol: &str) -> Problem {
    let host = &holder.service.host;
    let sentence =
        format!("the service address {address} is on {host}, which does not answer {protocol} there");
    let remedy = "run services that listen on all addresses, without --nfs and --s3";
    Problem::new(ProblemKind::ServiceAddressUncovered, subject_of(holder), sentence, remedy)
}

fn differing_nfs_ports(view: &View, address: IpAddr) -> Option<Problem> {
    let servers = view.files.records.values().filter(|record| record.has_nfs_at(address));
    let ports: BTreeSet<u16> =
        servers.filter_map(|record| record.service.nfs).map(|nfs| nfs.port()).collect();
    if ports.len() <= 1 {
        return None;
    }

    let sentence = format!(
        "the services answer NFS at different ports ({}), so mounts hang when the service address moves",
        some_of(&Vec::from_iter(ports))
    );
    Some(Problem::new(ProblemKind::ServicesDiffer, Subject::cluster(), sentence, "give all the same"))
}

fn differing_tls(view: &View, address: IpAddr) -> Option<Problem> {
    let servers = view.files.records.values().filter(|record| record.has_s3_at(address));
    let settings: BTreeSet<bool> =
        servers.filter_map(|record| record.s3.as_ref()).map(|s3| s3.is_tls).collect();
    if settings.len() <= 1 {
        return None;
    }

    let sentence = "only some services answer S3 with TLS, so clients fail when the service address moves";
    Some(Problem::new(ProblemKind::ServicesDiffer, Subject::cluster(), sentence, "give all a certificate"))
}
