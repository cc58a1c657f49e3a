//! The settings of a service, and the command that brings the registry in line with them.

use std::collections::BTreeMap;

use weft_proto::internal::v1::{ConfigureService, ServiceRecord};
use weft_proto::v1::{Balance, Policy};

use super::syntax::{Choice, List, Map, Table, Text};
use super::{Fields, Section, Value};

const BALANCES: Choice = Choice(&[
    ("least-request", Balance::LeastRequest as i32),
    ("round-robin", Balance::RoundRobin as i32),
    ("random", Balance::Random as i32),
    ("weighted", Balance::Weighted as i32),
    ("keyed", Balance::Keyed as i32),
    ("owned", Balance::Owned as i32),
]);

/// The settings of a service that both a file and annotations can define.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct ServiceSettings {
    /// A [`Balance`]. 0 stands for the default.
    balance: i32,
    idempotent_methods: Vec<String>,
    oneway_methods: Vec<String>,
    call_keys: Vec<String>,
    /// The policy of the whole service. Its `timeout_ms` is the service's timeout.
    policy: Policy,
    /// The policies by method pattern. Their own `method` is empty.
    methods: BTreeMap<String, Policy>,
}

impl Section for ServiceSettings {
    fn visit(&mut self, fields: &mut Fields<'_>) {
        fields.field("balance", &mut self.balance, &BALANCES);
        fields.field("idempotent_methods", &mut self.idempotent_methods, &List(Text));
        fields.field("oneway_methods", &mut self.oneway_methods, &List(Text));
        fields.field("call_keys", &mut self.call_keys, &List(Text));
        self.policy.visit(fields);
        fields.field("methods", &mut self.methods, &Map(Table));

        if self.methods.keys().any(|method| method.trim().is_empty()) {
            fields.reject("methods", "a method is empty; put the settings of the whole service outside `methods`");
        }
        if let Some(method) = closed_methods(fields).into_iter().find(|method| self.is_public_above(method)) {
            let problem =
                format!("{method:?} would stay public, because a wider path is; make only the other paths public");
            fields.reject("methods", &problem);
        }
        if self.balance == Balance::LeastRequest as i32 {
            self.balance = 0;
        }
    }
}

/// Returns the methods for which the table that is read has `public = false`.
fn closed_methods(fields: &Fields<'_>) -> Vec<String> {
    let Some(Value::Table(methods)) = fields.get("methods").map(|setting| &setting.value) else { return Vec::new() };
    let mut closed = Vec::new();
    for (method, setting) in methods {
        if let Value::Table(policy) = &setting.value
            && policy.iter().any(|(key, setting)| key == "public" && matches!(setting.value, Value::Bool(false)))
        {
            closed.push(method.clone());
        }
    }
    closed
}

impl ServiceSettings {
    /// Returns whether the whole service, or a prefix of `method`, is public.
    fn is_public_above(&self, method: &str) -> bool {
        let path = |pattern: &str| pattern.rsplit(' ').next().unwrap_or_default().to_owned();
        let mut public = self.methods.iter().filter(|(_, policy)| policy.public);
        self.policy.public
            || public.any(|(open, _)| path(method).starts_with(&format!("{}/", path(open).trim_end_matches('/'))))
    }

    /// Returns the stored settings of a service, without injected faults.
    pub fn of(record: &ServiceRecord) -> ServiceSettings {
        let mut methods = BTreeMap::new();
        for stored in &record.policies {
            let policy = Policy { method: String::new(), fault: None, ..stored.clone() };
            if policy != Policy::default() {
                methods.insert(stored.method.clone(), policy);
            }
        }
        ServiceSettings {
            balance: if record.balance() == Balance::LeastRequest { 0 } else { record.balance },
            idempotent_methods: record.idempotent_methods.clone(),
            oneway_methods: record.oneway_methods.clone(),
            call_keys: record.call_keys.clone(),
            policy: Policy { timeout_ms: record.timeout_ms, ..methods.remove("").unwrap_or_default() },
            methods,
        }
    }

    /// Returns whether the service has aliases or public routes.
    pub fn attracts_traffic(&self) -> bool {
        self.methods.values().chain([&self.policy]).any(|policy| policy.public || !policy.aliases.is_empty())
    }

    /// Removes the entries that begin with the name of one of the services `others`.
    pub fn exclude(&mut self, others: &[&str]) {
        let is_kept = |entry: &String| !entry.split_once(['/', '=']).is_some_and(|(name, _)| others.contains(&name));
        for list in [&mut self.idempotent_methods, &mut self.oneway_methods, &mut self.call_keys] {
            list.retain(is_kept);
        }
        self.methods.retain(|method, _| is_kept(method));
    }

    /// Returns the command that gives the service `record` these settings. It sets only what differs, so it needs no higher feature
    /// level than the change does.
    pub fn command(&self, record: &ServiceRecord) -> ConfigureService {
        let current = ServiceSettings::of(record);
        let mut command = ConfigureService {
            namespace: record.namespace.clone(),
            service: record.name.clone(),
            ..Default::default()
        };
        if self.balance != current.balance {
            command.balance = if self.balance == 0 { Balance::LeastRequest.into() } else { self.balance };
        }
        command.timeout_ms = Some(self.policy.timeout_ms).filter(|timeout_ms| *timeout_ms != record.timeout_ms);

        let idempotent_methods = qualified(&record.name, &self.idempotent_methods);
        if idempotent_methods != record.idempotent_methods {
            command.set_idempotent_methods = true;
            command.idempotent_methods = idempotent_methods;
        }
        let oneway_methods = qualified(&record.name, &self.oneway_methods);
        if oneway_methods != record.oneway_methods {
            command.set_oneway_methods = true;
            command.oneway_methods = oneway_methods;
        }
        if self.call_keys != record.call_keys {
            command.set_call_keys = true;
            command.call_keys = self.call_keys.clone();
        }
        let policies = self.policies(&record.policies);
        // The registry would silently drop the `ownership` of unchanged policies when the balance changes.
        if policies != record.policies || (command.balance != 0 && !policies.is_empty()) {
            command.set_policies = true;
            command.policies = policies;
        }
        command
    }

    /// Returns the policies sorted by method, with the faults that `stored` injects.
    fn policies(&self, stored: &[Policy]) -> Vec<Policy> {
        let mut policies = self.methods.clone();
        policies.insert(String::new(), Policy { timeout_ms: 0, ..self.policy.clone() });
        for policy in stored {
            policies.entry(policy.method.clone()).or_default().fault = policy.fault;
        }
        policies.retain(|_, policy| *policy != Policy::default());
        policies.into_iter().map(|(method, policy)| Policy { method, ..policy }).collect()
    }
}

/// Prefixes bare method names, such as "Get", with the service's name.
fn qualified(service: &str, methods: &[String]) -> Vec<String> {
    let qualify = |method: &String| if method.contains('/') { method.clone() } else { format!("{service}/{method}") };
    methods.iter().map(qualify).collect()
}
