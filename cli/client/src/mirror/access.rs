//! Keeps a standby without access control from serving the events of a secured source.

use std::sync::Arc;

use futures::FutureExt;
use futures::future::join_all;
use weft_backup::Error;
use weft_backup::mirror::AccessCheck;
use weft_cli_base::args::TargetFlags;
use weft_cli_base::server::Target;

use crate::check::admits_anonymous;

const REMEDY: &str = "the standby does not enforce access control, so anyone could read the source's events there; set \
                      access.mode = \"enforce\" on the standby";

pub(super) fn check(source: &Target, standby: &Target) -> AccessCheck {
    let source = without_token(source);
    let standby = without_token(standby);
    Arc::new(move || compare(source.clone(), standby.clone()).boxed())
}

fn without_token(target: &Target) -> TargetFlags {
    TargetFlags { server: target.servers.clone(), tls: target.tls.clone(), ..TargetFlags::default() }
}

async fn compare(source: TargetFlags, standby: TargetFlags) -> Result<(), Error> {
    if is_open(&Target::new(standby)).await != Some(true) {
        return Ok(());
    }
    match is_open(&Target::new(source)).await {
        Some(true) => Ok(()),
        Some(false) => Err(Error::Stopped(format!("the source is secured, but {REMEDY}"))),
        // The source may have just become unreachable, so this error is retried.
        None => Err(Error::Refused(format!("the source does not respond to anonymous clients, and {REMEDY}"))),
    }
}

/// Returns whether any node admits anonymous clients, or `None` if all are unreachable or require a client certificate.
async fn is_open(target: &Target) -> Option<bool> {
    let mut probes = Vec::new();
    for server in &target.servers {
        probes.push(admits_anonymous(target, server.split_once("://").map_or(server, |(_, address)| address)));
    }
    join_all(probes).await.into_iter().flatten().max()
}
