//! The identities that the agents of Kubernetes pods have announced. Service discovery joins them with endpoints (ADR 048).

use std::net::SocketAddr;
use std::sync::Arc;

use weft_proto::internal::v1::{ForgetAgents, PodAgent};

use super::apply::{CommandResult, DONE, full, invalid};
use super::limits::{
    NODE_TEXT_BYTES_MAX, POD_AGENT_CA_BYTES_MAX, POD_AGENT_PORTS_MAX, POD_AGENTS_MAX, POD_LISTENING_PORTS_MAX,
};
use super::{State, names};

/// The namespace, the address and the pod. A pod's successor can have the same name, or the same address.
pub(super) type Key = (String, String, String);

fn key(agent: &PodAgent) -> Key {
    (agent.namespace.clone(), agent.address.clone(), agent.pod.clone())
}

/// Returns whether a port of an agent's pod accepts direct connections.
pub fn is_port_open(agent: &PodAgent, port: u16) -> bool {
    let port = u32::from(port);
    let is_listed = agent.closed_ports.is_empty() || agent.closed_ports.contains(&port);
    !agent.is_strict || !is_listed || agent.open_ports.contains(&port)
}

impl State {
    /// Returns the agents of all pods, by namespace and address.
    pub fn pod_agents(&self) -> impl Iterator<Item = &Arc<PodAgent>> {
        self.pod_agents.values()
    }

    /// Returns the agents that have announced an address. There are several until a deleted pod's is forgotten.
    pub fn pod_agents_at<'a>(&'a self, namespace: &'a str, address: &'a str) -> impl Iterator<Item = &'a PodAgent> {
        let first = (namespace.to_owned(), address.to_owned(), String::new());
        let following = self.pod_agents.range(first..).map(|(_, agent)| &**agent);
        following.take_while(move |agent| agent.namespace == namespace && agent.address == address)
    }

    /// Returns true if the agents are certainly unchanged since `older`. Takes constant time.
    pub fn has_pod_agents_of(&self, older: &State) -> bool {
        self.pod_agents.ptr_eq(&older.pod_agents)
    }

    pub(super) fn announce_agent(&mut self, agent: &PodAgent) -> CommandResult {
        names::check("namespace", &agent.namespace).map_err(invalid)?;
        if agent.pod.is_empty() || agent.pod.len() > NODE_TEXT_BYTES_MAX || agent.address.parse::<SocketAddr>().is_err()
        {
            return Err(invalid("an agent must announce the name of its pod, and an IP address with a port"));
        }
        if agent.ca_pem.len() > POD_AGENT_CA_BYTES_MAX
            || agent.closed_ports.len() + agent.open_ports.len() > POD_AGENT_PORTS_MAX
            || agent.listening_ports.len() > POD_LISTENING_PORTS_MAX
        {
            return Err(invalid(format!(
                "an agent can announce a CA of {POD_AGENT_CA_BYTES_MAX} bytes, {POD_AGENT_PORTS_MAX} open and closed ports, and \
                 {POD_LISTENING_PORTS_MAX} listening ports"
            )));
        }
        if self.pod_agents.len() >= POD_AGENTS_MAX && !self.pod_agents.contains_key(&key(agent)) {
            return Err(full("agents of pods", POD_AGENTS_MAX));
        }
        self.put_pod_agent(PodAgent { announced_ms: self.log_time.0, ..agent.clone() });
        DONE
    }

    pub(super) fn forget_agents(&mut self, command: &ForgetAgents) -> CommandResult {
        for agent in &command.agents {
            let key = key(agent);
            if self.pod_agents.get(&key).is_some_and(|known| known.announced_ms == agent.announced_ms) {
                self.pod_agents.remove(&key);
            }
        }
        DONE
    }

    pub(super) fn put_pod_agent(&mut self, agent: PodAgent) {
        self.pod_agents.insert(key(&agent), Arc::new(agent));
    }
}

#[cfg(test)]
mod tests {
    use prost::Message;
    use weft_cluster_base::ids::Millis;
    use weft_proto::internal::v1::registry_command::Command;
    use weft_proto::internal::v1::{DeclareService, InstanceRecord, PutInstance, ServiceDeclaration};

    use super::*;
    use crate::registry::command;

    fn agent(pod: &str) -> PodAgent {
        PodAgent {
            namespace: "shop".into(),
            pod: pod.into(),
            address: "10.0.0.1:7410".into(),
            ca_pem: "pem".into(),
            is_strict: true,
            closed_ports: vec![80, 81],
            open_ports: vec![81],
            announced_ms: 0,
            listening_ports: vec![82],
        }
    }

    #[test]
    fn an_agent_that_was_announced_again_is_not_forgotten() {
        let mut state = State::default();
        for pod in ["old", "new"] {
            state.announce_agent(&agent(pod)).expect("a valid agent");
        }
        state.log_time = Millis(5);
        state.announce_agent(&agent("new")).expect("a valid agent");
        state.forget_agents(&ForgetAgents { agents: vec![agent("old"), agent("new")] }).expect("it cannot fail");

        let state = State::from_proto(state.to_proto()).expect("a good snapshot");
        assert_eq!(Vec::from_iter(state.pod_agents_at("shop", "10.0.0.1:7410").map(|it| &it.pod)), ["new"]);
        assert_eq!(state.pod_agents_at("bank", "10.0.0.1:7410").count(), 0);
    }

    #[test]
    fn rejects_an_invalid_or_oversized_announcement() {
        for invalid in [
            agent(""),
            PodAgent { address: "host:7410".into(), ..agent("a") },
            PodAgent { ca_pem: "x".repeat(POD_AGENT_CA_BYTES_MAX + 1), ..agent("a") },
            PodAgent { open_ports: vec![1; POD_AGENT_PORTS_MAX], ..agent("a") },
            PodAgent { listening_ports: vec![1; POD_LISTENING_PORTS_MAX + 1], ..agent("a") },
        ] {
            assert!(State::default().announce_agent(&invalid).is_err(), "{invalid:?}");
        }
    }

    #[test]
    fn a_full_table_accepts_only_known_agents() {
        let mut state = State::default();
        for number in 0..POD_AGENTS_MAX {
            state.put_pod_agent(agent(&number.to_string()));
        }
        assert!(state.announce_agent(&agent("0")).is_ok());
        assert!(state.announce_agent(&agent("another")).is_err());
    }

    #[test]
    fn only_the_listed_ports_of_a_strict_pod_are_closed() {
        let open = |agent: PodAgent| [80, 81, 82].map(|port| is_port_open(&agent, port));
        assert_eq!(open(agent("a")), [false, true, true]);
        assert_eq!(open(PodAgent { closed_ports: Vec::new(), ..agent("a") }), [false, true, false]);
        assert_eq!(open(PodAgent { is_strict: false, ..agent("a") }), [true; 3]);
    }

    #[test]
    fn its_commands_require_level_6_and_keep_their_bytes() {
        let declare = |declaration| {
            Command::DeclareService(DeclareService { declaration: Some(declaration), ..Default::default() })
        };
        let instance = Some(InstanceRecord { pod_port: 80, ..InstanceRecord::default() });
        let commands = [
            Command::AnnounceAgent(agent("a")),
            Command::ForgetAgents(ForgetAgents { agents: vec![PodAgent { announced_ms: 5, ..agent("a") }] }),
            Command::PutInstance(PutInstance { instance, ..PutInstance::default() }),
            declare(ServiceDeclaration { has_agents: true, ..Default::default() }),
            declare(ServiceDeclaration { is_permissive: true, ..Default::default() }),
            declare(ServiceDeclaration { is_implicit: true, ..Default::default() }),
        ]
        .map(command);
        assert!(commands.iter().all(|command| command.level == 6));

        let mut state = State::default();
        state.put_pod_agent(agent("a"));
        let encoded = commands.map(|command| command.encode_to_vec()).concat();
        weft_fuzz::golden("registry-pod-agents", &[encoded, state.to_proto().encode_to_vec()].concat());
    }
}
