//! Parses and formats names with optional namespaces: `orders`, `shop/orders`.

use weft_cluster_registry::registry::names::namespace_or_default;
use weft_proto::v1;

pub(super) use weft_broker::sessions::polled::{GroupName, QualifiedName};

/// Resolves and abbreviates names relative to a client's default namespace.
#[derive(Clone, Debug, Default)]
pub(super) struct Names {
    /// The namespace of unqualified names.
    namespace: String,
}

impl Names {
    pub(super) fn with_namespace(namespace: &str) -> Names {
        Names { namespace: namespace_or_default(namespace).to_owned() }
    }

    /// Returns `named`, or the default namespace if it is empty.
    pub(super) fn namespace<'a>(&'a self, named: &'a str) -> &'a str {
        if named.is_empty() { &self.namespace } else { named }
    }

    pub(super) fn read(&self, name: &str) -> QualifiedName {
        let (namespace, name) = name.split_once('/').unwrap_or((&self.namespace, name));
        QualifiedName { namespace: namespace.to_owned(), name: name.to_owned() }
    }

    pub(super) fn write(&self, namespace: &str, name: &str) -> String {
        let namespace = namespace_or_default(namespace);
        if namespace == self.namespace { name.to_owned() } else { format!("{namespace}/{name}") }
    }

    pub(super) fn topic(&self, topic: v1::Topic) -> v1::Topic {
        v1::Topic { name: self.write(&topic.namespace, &topic.name), ..topic }
    }

    pub(super) fn group(&self, topic: &QualifiedName, group: v1::Group) -> v1::Group {
        v1::Group { topic: self.write(&topic.namespace, &topic.name), ..group }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_round_trip() {
        for (of, name, namespace) in
            [("", "orders", "default"), ("shop", "orders", "shop"), ("", "shop/orders", "shop")]
        {
            let names = Names::with_namespace(of);
            let read = names.read(name);
            assert_eq!((read.namespace.as_str(), read.name.as_str()), (namespace, "orders"));
            assert_eq!(names.write(&read.namespace, &read.name), name);
        }
        assert_eq!(Names::with_namespace("shop").write("default", "orders"), "default/orders");
        assert_eq!(
            (Names::with_namespace("shop").namespace(""), Names::with_namespace("shop").namespace("a")),
            ("shop", "a")
        );
    }
}
