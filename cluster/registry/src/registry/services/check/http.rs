//! Validates the settings that only HTTP services have: routes and call keys.

use weft_proto::internal::v1::PutInstance;
use weft_proto::v1::Error;
use weft_proto::v1::health_check::Kind;

use crate::registry::apply::{full, invalid};
use crate::registry::limits::GRPC_SERVICES_MAX;
use crate::registry::names::{self, HTTP};

/// The location of the call key in an HTTP request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HttpKey<'a> {
    /// In the header of this name.
    Header(&'a str),
    /// In this path segment, counted from 1.
    Segment(usize),
    /// In the cookie of this name.
    Cookie(&'a str),
}

impl<'a> HttpKey<'a> {
    /// Reads "header:NAME", "cookie:NAME" or "path:NUMBER".
    pub(in crate::registry::services) fn of(text: &'a str) -> Option<HttpKey<'a>> {
        match text.split_once(':')? {
            ("header", name) => {
                let is_name = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_');
                (!name.is_empty() && name.len() <= 128 && name.bytes().all(is_name)).then_some(HttpKey::Header(name))
            }
            ("cookie", name) => names::check_topic("cookie", name).is_ok().then_some(HttpKey::Cookie(name)),
            ("path", number) => number.parse().ok().filter(|number| (1..=32).contains(number)).map(HttpKey::Segment),
            _ => None,
        }
    }
}

/// Normalizes the lookup names of a registration: the service's own name, followed by its routes.
///
/// # Errors
/// INVALID_ARGUMENT, with the problem and the remedy.
pub(super) fn complete(put: &mut PutInstance) -> Result<(), Error> {
    let check = put.instance.as_ref().and_then(|instance| instance.check.as_ref()?.kind.as_ref());
    let has_thrift = put.instance.as_ref().is_some_and(|instance| instance.thrift.is_some());
    if has_thrift || matches!(check, Some(Kind::ThriftMethod(_))) {
        return Err(invalid("an HTTP service cannot have Thrift settings: omit them"));
    }
    put.grpc_services = named(&put.service, &put.grpc_services)?;
    Ok(())
}

/// Returns the service's name, followed by its distinct canonical routes.
fn named(service: &str, routes: &[String]) -> Result<Vec<String>, Error> {
    let mut names = vec![service.to_owned()];
    for route in routes.iter().filter(|route| *route != service) {
        let route = names::check_http_route(route).map_err(invalid)?;
        if !names.contains(&route) {
            names.push(route);
        }
    }
    Ok(names)
}

/// Like `named`, but a service without routes gets the default one: any host, with its name as the path prefix.
///
/// # Errors
/// INVALID_ARGUMENT, with the problem and the remedy.
pub(in crate::registry::services) fn all_names(service: &str, routes: &[String]) -> Result<Vec<String>, Error> {
    let mut names = named(service, routes)?;
    if names.len() == 1 {
        let route = names::http_route(names::ANY_HOST, &format!("/{}", &service[HTTP.len()..]));
        names.push(names::check_http_route(&route).map_err(invalid)?);
    }
    Ok(names)
}

/// Validates the routes that replace those of a service, and returns all of its names.
pub(in crate::registry::services) fn routes(service: &str, routes: &[String]) -> Result<Vec<String>, Error> {
    if !service.starts_with(HTTP) {
        return Err(invalid(format!(
            "service {service:?} cannot have routes: only HTTP services can, such as \"http:shop\""
        )));
    }
    let names = all_names(service, routes)?;
    if names.len() > GRPC_SERVICES_MAX {
        return Err(full("routes of this service", GRPC_SERVICES_MAX));
    }
    Ok(names)
}

/// HTTP methods are case-sensitive, and all that are in use are upper case.
pub(super) fn check_method(entry: &str, method: &str) -> Result<(), Error> {
    if !method.bytes().any(|byte| byte.is_ascii_lowercase()) {
        return Ok(());
    }
    let right = format!("{}{}", &entry[..entry.len() - method.len()], method.to_ascii_uppercase());
    Err(invalid(format!("{entry:?} matches no request, because HTTP methods are upper case: use {right:?}")))
}

/// Every entry is the service's name, `=` and an [`HttpKey`].
pub(super) fn call_keys(service: &str, call_keys: &[String]) -> Result<(), Error> {
    let is_good = |entry: &String| {
        entry.split_once('=').is_some_and(|(name, place)| name == service && HttpKey::of(place).is_some())
    };
    match call_keys.iter().find(|entry| !is_good(entry)) {
        None => Ok(()),
        Some(entry) => Err(invalid(format!(
            "{entry:?} names no part of a request to {service:?}: use {service}=header:NAME, {service}=cookie:NAME, or \
             {service}=path:2 for the second path segment"
        ))),
    }
}
