//! Peer messages: captured from the last release's node, and replayed to the current one.

use std::path::Path;

use anyhow::{Context, Result, ensure};
use foca::Header;
use prost::Message;
use weft_cluster_base::ids::{Generation, NodeId};
use weft_cluster_membership::membership::Identity;
use weft_proto::internal::v1::control_request::Request;
use weft_proto::internal::v1::registry_command::Command;
use weft_proto::internal::v1::{
    ControlRequest, ControlResponse, CreateGroup, Hello, PartitionRef, PartitionStats, Probe, RegistryCommand,
    RegistryPropose,
};

use crate::block_on;
use crate::facts::Facts;
use crate::node::{Node, NodeSpec, Sandbox};
use crate::peer_link::PeerLink;

/// The first byte of a gossip packet.
const SWIM: u8 = 0;
const CARDS: u8 = 1;
const DIGEST: u8 = 2;
/// The node ID under which the recorder connects.
const RECORDER_ID: u64 = 2;

/// Captures the messages that a node sends to a peer. The node has run the scenario, so its first topic has the group `billing`.
pub(crate) fn capture(node: &Node) -> Result<Facts> {
    node.sandbox.issue_certificate("n2")?;
    block_on(async {
        let hello = Hello {
            node: RECORDER_ID,
            name: "n2".into(),
            generation: 1,
            protocol_min: 1,
            protocol_max: u32::MAX,
            level_max: u32::MAX,
            ..Hello::default()
        };
        let link = PeerLink::connect(node, &hello.encode_to_vec()).await?;
        let mut facts = Facts::from([line("hello", &link.hello)]);
        facts.insert(line("gossip-cards", &link.gossip(&[&[DIGEST, 0]], CARDS).await?));

        let group = Command::CreateGroup(CreateGroup { topic: 1, name: "billing".into(), ..CreateGroup::default() });
        let command = Some(RegistryCommand { level: 1, command: Some(group), ..RegistryCommand::default() });
        let partitions = vec![PartitionRef { topic: 1, partition: 0 }];
        let requests = [
            ("control-probe", Request::Probe(Probe {})),
            ("control-group", Request::RegistryPropose(RegistryPropose { command, caller: None })),
            ("control-stats", Request::PartitionStats(PartitionStats { partitions, ..PartitionStats::default() })),
        ];
        for (name, request) in requests {
            facts.insert(line(name, &link.request(&ControlRequest { request: Some(request) }).await?));
        }

        let src = Identity {
            node: NodeId(RECORDER_ID),
            generation: Generation(1),
            ..Identity::seed(link.endpoint.local_addr()?)
        };
        let dst = Identity::seed(node.peer_address.parse()?);
        let announce =
            postcard::to_stdvec(&(SWIM, Header { src, src_incarnation: 0, dst, message: foca::Message::Announce }))?;
        facts.insert(line("gossip-swim", &link.gossip(&[&announce], SWIM).await?));
        Ok(facts)
    })
}

/// Checks that the current types decode the captured messages without losing a field.
pub(crate) fn check_decoding(messages: &Facts) -> Result<()> {
    let hello = round_trip::<Hello>(messages, "hello")?;
    for name in ["control-probe", "control-group", "control-stats"] {
        round_trip::<ControlResponse>(messages, name)?;
    }
    let swim = message(messages, "gossip-swim")?;
    let ((_, header), _): ((u8, Header<Identity>), _) =
        postcard::take_from_bytes(&swim).context("decode gossip-swim")?;
    let sender = (header.src.node.0, header.src.generation.0, header.src.zone, header.src.address.to_string());
    ensure!(
        sender == (hello.node, hello.generation, hello.zone, hello.peer_address),
        "gossip-swim decodes as {sender:?}"
    );
    Ok(())
}

/// Connects to a current node as the release's node did. It must accept that node's card, and send it back in the release's encoding.
pub(crate) fn check_gossip(binary: &Path, messages: &Facts) -> Result<()> {
    let cards = message(messages, "gossip-cards")?;
    let node = Node::spawn(Sandbox::new(binary, &["n1", "n2"])?, &NodeSpec::new("n2", 3)?)?;
    block_on(async {
        let link = PeerLink::connect(&node, &message(messages, "hello")?).await?;
        // A digest with the node's own card makes it send all other cards.
        let own = Hello::decode(&link.hello[..])?;
        let digest = postcard::to_stdvec(&(DIGEST, vec![(own.node, own.generation, u32::MAX)]))?;
        let returned = link.gossip(&[&cards, &digest], CARDS).await.context("the release's card was not accepted")?;
        ensure!(
            returned == cards,
            "the node sends {}, the release {}",
            line("cards", &returned),
            line("cards", &cards)
        );
        Ok(())
    })
}

fn round_trip<M: Message + Default>(messages: &Facts, name: &str) -> Result<M> {
    let bytes = message(messages, name)?;
    let decoded = M::decode(&bytes[..]).with_context(|| format!("decode {name}"))?;
    ensure!(decoded.encoded_len() == bytes.len(), "{name} has fields that the current types drop");
    Ok(decoded)
}

fn line(name: &str, bytes: &[u8]) -> String {
    let hex: Vec<String> = bytes.iter().map(|byte| format!("{byte:02x}")).collect();
    format!("{name} = {}", hex.concat())
}

fn message(messages: &Facts, name: &str) -> Result<Vec<u8>> {
    let hex = messages.iter().find_map(|line| line.strip_prefix(name)?.strip_prefix(" = "));
    let pairs = hex.with_context(|| format!("{name} is not recorded"))?.as_bytes().chunks(2);
    pairs.map(|pair| Ok(u8::from_str_radix(std::str::from_utf8(pair)?, 16)?)).collect()
}
