//! Binds routes to gRPC methods, and matches requests to routes.

use prost_reflect::{DescriptorPool, MethodDescriptor};

use crate::comments::comment;
use crate::template::Template;

/// Maps an HTTP method and path to a gRPC method.
#[derive(Clone, Copy, Debug)]
pub struct Route {
    /// `GET`, `POST`, `PUT`, `PATCH` or `DELETE`.
    pub method: &'static str,
    /// The path template. Names in braces are fields of the request message.
    pub path: &'static str,
    /// The gRPC method without its package, such as `Topics/ListTopics`.
    pub rpc: &'static str,
    /// The part of the request message that the HTTP body holds.
    pub body: Body,
    /// A field that the route sets to a constant, and its value.
    pub fixed: Option<(&'static str, &'static str)>,
    /// The OpenAPI operation name and description, for a method that has several routes.
    pub name_override: Option<(&'static str, &'static str)>,
}

/// The part of a request message that the HTTP body holds. Fields that are in neither the body nor the path may be
/// query parameters.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Body {
    /// The request has no body.
    None,
    /// The whole message.
    Message,
    /// One field of the message.
    Field(&'static str),
}

impl Route {
    const fn new(method: &'static str, path: &'static str, rpc: &'static str, body: Body) -> Route {
        Route { method, path, rpc, body, fixed: None, name_override: None }
    }

    /// A GET route, without a body.
    pub const fn get(path: &'static str, rpc: &'static str) -> Route {
        Route::new("GET", path, rpc, Body::None)
    }

    /// A POST route whose body is the request message.
    pub const fn post(path: &'static str, rpc: &'static str) -> Route {
        Route::new("POST", path, rpc, Body::Message)
    }

    /// A PUT route whose body is the request message.
    pub const fn put(path: &'static str, rpc: &'static str) -> Route {
        Route::new("PUT", path, rpc, Body::Message)
    }

    /// A PATCH route whose body is the request message.
    pub const fn patch(path: &'static str, rpc: &'static str) -> Route {
        Route::new("PATCH", path, rpc, Body::Message)
    }

    /// A DELETE route, without a body.
    pub const fn delete(path: &'static str, rpc: &'static str) -> Route {
        Route::new("DELETE", path, rpc, Body::None)
    }

    /// Maps the body to one field of the request message.
    pub const fn of_field(mut self, field: &'static str) -> Route {
        self.body = Body::Field(field);
        self
    }

    /// Sets `field` to the constant `value` in every request.
    pub const fn fixed(mut self, field: &'static str, value: &'static str) -> Route {
        self.fixed = Some((field, value));
        self
    }

    /// Overrides the operation's name and description, for a method that has several routes.
    pub const fn named(mut self, name: &'static str, text: &'static str) -> Route {
        self.name_override = Some((name, text));
        self
    }
}

/// A route with the descriptor of its method.
#[derive(Debug)]
pub struct Operation {
    /// The route.
    pub route: Route,
    /// The gRPC method.
    pub rpc: MethodDescriptor,
    pub(crate) template: Template,
}

impl Operation {
    /// Returns the operation's name in the OpenAPI document.
    pub fn name(&self) -> &str {
        self.route.name_override.map_or_else(|| self.rpc.name(), |(name, _)| name)
    }

    /// Returns the route's own description, or else the method's comment.
    pub fn description(&self) -> String {
        if let Some((_, text)) = self.route.name_override {
            return text.to_owned();
        }
        comment(&self.rpc.parent_service().parent_file(), self.rpc.path())
    }

    /// Returns the first sentence of the description.
    pub fn summary(&self) -> String {
        let text = self.description();
        let end = text.find(". ").unwrap_or(text.len());
        text[..end].trim_end_matches('.').to_owned()
    }
}

/// A route table, resolved against descriptors.
#[derive(Debug)]
pub struct Api {
    operations: Vec<Operation>,
}

/// The operation that matches a request.
#[derive(Debug)]
pub struct RouteMatch<'a> {
    /// The matched operation.
    pub operation: &'a Operation,
    /// The field values captured from the path.
    pub(crate) values: Vec<(&'static str, String)>,
}

/// No route matches a request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RouteError {
    /// No route has this path.
    Path,
    /// The path exists, but only with these HTTP methods.
    Method(Vec<&'static str>),
}

/// A route that refers to a method or field that the descriptors lack. The message begins with the route's path.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct RouteTableError(String);

impl Api {
    /// Resolves `routes`, whose methods are in `package`.
    ///
    /// # Errors
    /// A route refers to a method or field that the descriptors lack.
    pub fn new(pool: &DescriptorPool, package: &str, routes: &[Route]) -> Result<Api, RouteTableError> {
        let operations = routes.iter().map(|route| {
            let (service, method) = route.rpc.split_once('/').unwrap_or((route.rpc, ""));
            let service = pool.get_service_by_name(&format!("{package}.{service}"));
            let rpc = service.and_then(|service| service.methods().find(|rpc| rpc.name() == method));
            let rpc = rpc.ok_or_else(|| format!("{}: there is no method {}", route.path, route.rpc))?;
            let template = Template::new(route.path);
            let body = if let Body::Field(field) = route.body { Some(field) } else { None };
            let fixed = route.fixed.map(|(field, _)| field);
            for field in template.fields().chain(body).chain(fixed) {
                if rpc.input().get_field_by_name(field).is_none() {
                    return Err(format!("{}: {} has no field {field}", route.path, rpc.input().full_name()));
                }
            }
            Ok(Operation { route: *route, rpc, template })
        });
        let mut operations = operations.collect::<Result<Vec<_>, String>>().map_err(RouteTableError)?;
        // Routes with a verb go first. Otherwise a path field would capture `name:verb` as a name.
        operations.sort_by_key(|operation| !operation.template.has_verb());
        Ok(Api { operations })
    }

    /// All operations.
    pub fn operations(&self) -> impl Iterator<Item = &Operation> {
        self.operations.iter()
    }

    /// Finds the operation for a request.
    ///
    /// # Errors
    /// No route has the path, or none of those has the HTTP method.
    pub fn find(&self, method: &str, path: &str) -> Result<RouteMatch<'_>, RouteError> {
        let mut allowed = Vec::new();
        for operation in &self.operations {
            let Some(values) = operation.template.captures(path) else { continue };
            if operation.route.method == method {
                return Ok(RouteMatch { operation, values });
            }
            allowed.push(operation.route.method);
        }
        Err(if allowed.is_empty() { RouteError::Path } else { RouteError::Method(allowed) })
    }
}
