//! The limits of annotations. Whoever can edit a Service must not gain what requires `admin`, or reach into another team's namespace.

use weft_cluster_base::Feature;
use weft_cluster_registry::registry::State;
use weft_proto::internal::v1::ServiceDeclaration;

use super::offer::ServiceOffer;
use crate::config::NamespaceMapping;
use crate::objects::PREFIX;

/// Decides which services and routes a Kubernetes Service can claim.
#[derive(Clone, Copy)]
pub(super) struct Tenancy<'a> {
    pub(super) registered: &'a State,
    pub(super) mapping: NamespaceMapping,
}

fn namespace_of(origin: &str) -> &str {
    origin.split('/').next().unwrap_or_default()
}

impl Tenancy<'_> {
    fn separates(self) -> bool {
        match self.mapping {
            NamespaceMapping::Auto => self.registered.was_bootstrapped_with(Feature::Workloads),
            mapping => mapping == NamespaceMapping::Separate,
        }
    }

    /// Sets the Weft namespace of an offer from the Kubernetes namespace `own`.
    ///
    /// # Errors
    /// The offer claims a namespace or a service that it cannot have.
    pub(super) fn place(self, own: &str, offer: &mut ServiceOffer<'_>) -> Result<(), String> {
        let named = &offer.instance.namespace;
        if offer.servers.is_empty() && offer.implicit_port.is_none() && !self.separates() {
            return offer.names.iter().try_for_each(|name| self.check_guest(own, named, name));
        }
        if !named.is_empty() && named != own && offer.implicit_port.is_none() {
            return Err(format!(
                "{PREFIX}namespace is `{named}`, but this Service belongs to `{own}`: remove the annotation; only a Service \
                 without agents can choose, if kubernetes.namespace_mapping is `shared`"
            ));
        }
        own.clone_into(&mut offer.instance.namespace);
        Ok(())
    }

    /// Keeps further Kubernetes namespaces out of a service whose traffic an administrator or an agent has directed to it.
    fn check_guest(self, own: &str, namespace: &str, name: &str) -> Result<(), String> {
        let Some(record) = self.registered.service(namespace, name).map(|service| service.record()) else {
            return Ok(());
        };
        let declaration = record.declaration.clone().unwrap_or_default();
        let is_directed =
            declaration.has_agents || record.policies.iter().any(|policy| policy.public || !policy.aliases.is_empty());
        let is_member = declaration.origins.iter().any(|origin| namespace_of(origin) == own);
        if record.namespace == own || (declaration.servers.is_empty() && (is_member || !is_directed)) {
            return Ok(());
        }
        Err(format!(
            "{}/{name} has agents, aliases or public routes, so a Service in `{own}` cannot join it: use another name",
            record.namespace
        ))
    }

    /// Keeps the routes of a public service as they are, because all namespaces share the public listener. Returns a warning if the
    /// offer has others.
    pub(super) fn pin_public_routes(self, offer: &mut ServiceOffer<'_>) -> Option<String> {
        let mut known = offer.names.iter().filter_map(|name| self.registered.service(&offer.instance.namespace, name));
        let service = known.find(|service| service.record().policies.iter().any(|policy| policy.public))?;
        let mut declared = service.record().declaration.clone().unwrap_or_default().routes;
        if !declared.iter().all(|route| service.http_routes().contains(route)) {
            declared = service.http_routes().to_vec();
        }
        let routes = &mut offer.instance.grpc_services;
        // Without routes, the service would get the default one, which matches every host.
        if routes.iter().all(|route| service.http_routes().contains(route))
            && (declared.is_empty() || !routes.is_empty())
        {
            return None;
        }
        *routes = declared;
        Some(format!(
            "{} is public, so {PREFIX}host and {PREFIX}path cannot change its routes: an administrator must set them first",
            service.record().name
        ))
    }

    /// Returns a warning if a service pools several Kubernetes namespaces, and nobody has chosen that.
    pub(super) fn merge_warning(self, declaration: &ServiceDeclaration) -> Option<String> {
        let first = namespace_of(declaration.origins.first()?);
        let is_merged = declaration.origins.iter().any(|origin| namespace_of(origin) != first);
        (is_merged && self.mapping == NamespaceMapping::Auto).then(|| {
            format!(
                "{} share its calls; set kubernetes.namespace_mapping to `separate`, or to `shared` if that is intended",
                declaration.origins.join(" and ")
            )
        })
    }
}
