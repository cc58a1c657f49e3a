//! Compares the rules with a model that expands random policies into sets of hosts and ports.

use std::collections::BTreeSet;

use serde_json::{Value, json};
use weft_common::rng::SeededRng;

use super::*;

const NAMESPACES: [&str; 2] = ["bank", "shop"];
const KEYS: [&str; 2] = ["app", "tier"];
const VALUES: [&str; 2] = ["a", "b"];
const PORTS: [u16; 3] = [80, 81, 82];
/// Host `n` has the address `10.0.0.n`. The first ones are pods, in alternating namespaces.
const HOSTS: usize = 6;
const PODS: usize = 4;

/// Indexes of hosts or of namespaces.
type Set = BTreeSet<usize>;
/// The allowed peers of an isolated pod, each with a server's port.
type Allowed = BTreeSet<(usize, u16)>;

struct World {
    rng: SeededRng,
    namespace_labels: Vec<Labels>,
    pod_labels: Vec<Labels>,
    /// The port that each pod names `web`.
    web_ports: Vec<u16>,
    policies: [Policies; 2],
    allowed: BTreeMap<(usize, Direction), Allowed>,
}

fn pods_of(namespaces: &Set) -> Set {
    (0..PODS).filter(|pod| namespaces.contains(&(pod % 2))).collect()
}

impl World {
    fn new(seed: u64) -> World {
        let mut world = World {
            rng: SeededRng::new(seed),
            namespace_labels: Vec::new(),
            pod_labels: Vec::new(),
            web_ports: Vec::new(),
            policies: Default::default(),
            allowed: BTreeMap::new(),
        };
        world.namespace_labels = NAMESPACES.iter().map(|_| world.labels()).collect();
        world.pod_labels = (0..PODS).map(|_| world.labels()).collect();
        world.web_ports = (0..PODS).map(|_| PORTS[world.below(PORTS.len())]).collect();
        for number in 0..world.below(5) {
            world.add_policy(number);
        }
        world
    }

    fn below(&mut self, end: usize) -> usize {
        self.rng.below(end as u64) as usize
    }

    fn labels(&mut self) -> Labels {
        KEYS.iter().filter_map(|key| Some(((*key).to_owned(), (*VALUES.get(self.below(3))?).to_owned()))).collect()
    }

    /// Returns a selector, and the indexes of the objects that it selects.
    fn selector(&mut self, objects: &[Labels]) -> (Value, Set) {
        let mut selected: Set = (0..objects.len()).collect();
        let mut pairs = Labels::new();
        let mut expressions = Vec::new();
        for key in KEYS {
            let value = VALUES[self.below(2)];
            let with_key: Set = (0..objects.len()).filter(|index| objects[*index].contains_key(key)).collect();
            let with_value: Set = with_key.iter().copied().filter(|index| objects[*index][key] == value).collect();
            let (operator, values, remaining) = match self.below(10) {
                0 => ("In", vec![value], &selected & &with_value),
                1 => ("NotIn", vec![value], &selected - &with_value),
                2 => ("Exists", vec![], &selected & &with_key),
                3 => ("DoesNotExist", vec![], &selected - &with_key),
                4 => {
                    pairs.insert(key.to_owned(), value.to_owned());
                    selected = &selected & &with_value;
                    continue;
                }
                _ => continue,
            };
            expressions.push(json!({"key": key, "operator": operator, "values": values}));
            selected = remaining;
        }
        (json!({"matchLabels": pairs, "matchExpressions": expressions}), selected)
    }

    fn peer(&mut self, namespace: usize) -> (Value, Set) {
        let (pod_selector, pods) = self.selector(&self.pod_labels.clone());
        let (namespace_selector, namespaces) = self.selector(&self.namespace_labels.clone());
        match self.below(4) {
            0 => (json!({"podSelector": pod_selector}), &pods & &pods_of(&Set::from([namespace]))),
            1 => (json!({"namespaceSelector": namespace_selector}), pods_of(&namespaces)),
            2 => (
                json!({"podSelector": pod_selector, "namespaceSelector": namespace_selector}),
                &pods & &pods_of(&namespaces),
            ),
            _ => {
                let first = 4 * self.below(2);
                let excepted = first + self.below(4);
                let block = json!({"cidr": format!("10.0.0.{first}/30"), "except": [format!("10.0.0.{excepted}/32")]});
                (json!({"ipBlock": block}), (first..first + 4).filter(|host| *host != excepted).collect())
            }
        }
    }

    /// Returns a rule's port, and the servers' ports that it stands for.
    fn port(&mut self) -> (Value, BTreeSet<(usize, u16)>) {
        let port = PORTS[self.below(PORTS.len())];
        let everywhere = |ports: &[u16]| (0..HOSTS).flat_map(|host| ports.iter().map(move |it| (host, *it))).collect();
        match self.below(5) {
            0 => (json!({"port": port}), everywhere(&[port])),
            1 => (json!({"port": port, "endPort": port + 1}), everywhere(&[port, port + 1])),
            2 => (json!({"protocol": "TCP"}), everywhere(&PORTS)),
            3 => (json!({"protocol": "UDP", "port": port}), BTreeSet::new()),
            _ => (json!({"port": "web"}), self.web_ports.iter().copied().enumerate().collect()),
        }
    }

    /// Returns a rule, and adds what it allows to the `isolated` pods.
    fn rule(&mut self, namespace: usize, direction: Direction, isolated: &Set) -> Value {
        let (peers, hosts): (Vec<_>, Vec<_>) = (0..self.below(3)).map(|_| self.peer(namespace)).unzip();
        let (ports, listeners): (Vec<_>, Vec<_>) = (0..self.below(3)).map(|_| self.port()).unzip();
        let hosts: Set = if peers.is_empty() { (0..HOSTS).collect() } else { hosts.into_iter().flatten().collect() };
        let listeners: BTreeSet<_> = listeners.into_iter().flatten().collect();
        for (pod, peer) in isolated.iter().flat_map(|pod| hosts.iter().map(|peer| (*pod, *peer))) {
            let server = if direction == Direction::Egress { peer } else { pod };
            let open = PORTS.into_iter().filter(|port| ports.is_empty() || listeners.contains(&(server, *port)));
            self.allowed.entry((pod, direction)).or_default().extend(open.map(|port| (peer, port)));
        }
        let list = if direction == Direction::Egress { "to" } else { "from" };
        json!({list: peers, "ports": ports})
    }

    fn add_policy(&mut self, number: usize) {
        let namespace = self.below(2);
        let (selector, pods) = self.selector(&self.pod_labels.clone());
        let selected = &pods & &pods_of(&Set::from([namespace]));
        let types = [&[][..], &["Ingress"], &["Egress"], &["Ingress", "Egress"]][self.below(4)];
        let mut spec = json!({"podSelector": selector, "policyTypes": types});
        for (direction, name) in [(Direction::Ingress, "Ingress"), (Direction::Egress, "Egress")] {
            let count = self.below(3);
            let isolates = types.contains(&name) || (types.is_empty() && (name == "Ingress" || count > 0));
            let isolated = if isolates { selected.clone() } else { Set::new() };
            for pod in &isolated {
                self.allowed.entry((*pod, direction)).or_default();
            }
            spec[name.to_lowercase()] = (0..count).map(|_| self.rule(namespace, direction, &isolated)).collect();
        }
        self.policies[namespace].insert(number.to_string(), serde_json::from_value(spec).expect("a spec"));
    }

    fn allows(&self, own: usize, direction: Direction, peer: usize, port: u16) -> bool {
        own == peer || self.allowed.get(&(own, direction)).is_none_or(|allowed| allowed.contains(&(peer, port)))
    }

    fn facts(&self, pod: usize) -> PodFacts {
        let pod = json!({
            "metadata": {"namespace": NAMESPACES[pod % 2], "name": pod.to_string(), "labels": self.pod_labels[pod]},
            "spec": {"containers": [{"ports": [{"name": "web", "containerPort": self.web_ports[pod]}]}]},
        });
        PodFacts::of(serde_json::from_value(pod).expect("a Pod"))
    }

    /// Each of the four lowest bits of `hidden` hides one fact.
    fn party<'a>(&'a self, pods: &'a [PodFacts], host: usize, hidden: u64) -> Party<'a> {
        let pod = pods.get(host).map(|facts| PodView {
            namespace: NAMESPACES[host % 2],
            namespace_labels: (hidden & 1 == 0).then_some(&self.namespace_labels[host % 2]),
            policies: (hidden & 2 == 0).then_some(&self.policies[host % 2]),
            facts: (hidden & 4 == 0).then_some(facts),
        });
        Party { pod, ip: (hidden & 8 == 0).then_some(IpAddr::from([10, 0, 0, host as u8])) }
    }
}

#[test]
fn agrees_with_the_model_and_never_contradicts_it_with_fewer_facts() {
    let mut counts = BTreeMap::<Truth, u32>::new();
    for seed in 0..400 {
        let world = World::new(seed);
        let mut rng = SeededRng::new(!seed);
        let pods: Vec<PodFacts> = (0..PODS).map(|pod| world.facts(pod)).collect();
        for case in 0..HOSTS * HOSTS * PORTS.len() {
            let [client, server, port] = [case % HOSTS, case / HOSTS % HOSTS, case / HOSTS / HOSTS];
            let port = PORTS[port];
            let connection = |hidden: u64| Connection {
                from: world.party(&pods, client, hidden),
                to: world.party(&pods, server, hidden >> 4),
                port: (hidden & 256 == 0).then_some(port),
            };
            for (direction, own, peer) in [(Direction::Egress, client, server), (Direction::Ingress, server, client)] {
                let expected = Truth::from(world.allows(own, direction, peer, port));
                assert_eq!(
                    connection(0).is_allowed(direction, IpBlocks::MatchPods),
                    expected,
                    "seed {seed}, {direction} of case {case}"
                );

                // Without its facts, a pod is not recognised as its own peer.
                if client != server {
                    let partial = connection(rng.draw() & rng.draw()).is_allowed(direction, IpBlocks::MatchPods);
                    assert!([expected, Truth::Unknown].contains(&partial), "seed {seed}, {direction} of case {case}");
                    *counts.entry(partial).or_default() += 1;
                }
            }
        }
    }
    assert!(counts.len() == 3 && counts.values().all(|count| *count > 1_000), "{counts:?}");
}
