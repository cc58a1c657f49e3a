//! Random schemas, schedules, handlers, services, roles and quotas.

use std::time::Duration;

use anyhow::Result;
use weft_proto::demo;
use weft_sdk::handlers::Binding;
use weft_sdk::schedule::When;
use weft_sdk::schema_definition::Kind;
use weft_sdk::{
    Balance, CatchUp, Client, Compatibility, Cron, Event, GroupSettings, Permission, ProtobufSchema, Quota, Role,
    Schedule, SchemaDefinition, ServiceSettings, StartAt, ThriftInstance, ThriftProtocol, ThriftTransport,
};

use super::{Dice, Site, now_ms, until};

const TICKS: &str = "ticks";
const DAY_MS: u32 = 24 * 3_600_000;

/// Creates a schedule that ticks while the rest of the state is built, and returns its name.
pub(super) async fn start_ticking(site: &Site) -> Result<&'static str> {
    // The default deduplication window can end while the check runs.
    site.client.topics().create_with(TICKS, 3, 0, Duration::from_millis(DAY_MS.into())).await?;
    let when = Some(When::EveryMs(1_000));
    let event = Some(weft_sdk::event("clock", "tick"));
    let schedule = Schedule { name: "ticking".into(), topic: TICKS.into(), when, event, ..Schedule::default() };
    site.client.schedules().create(schedule).await?;
    Ok("ticking")
}

/// Creates all definitions, and pauses the schedule `ticking`. Instances and webhooks get the address `instance`.
pub(super) async fn create(site: &Site, dice: &mut Dice, instance: &str, ticking: &str) -> Result<()> {
    let schedules = site.client.schedules();
    until("the schedule has ticked", async || Ok(schedules.describe(ticking).await?.ticks() > 0)).await?;
    schedules.pause(ticking, true).await?;

    let client = site.client.in_namespace(dice.pick(&["default", "shop", "other"]));
    create_schemas(&client, dice).await?;
    create_schedules(&client, dice).await?;
    create_handlers(&client, dice, instance).await?;
    Box::pin(create_services(&client, dice, instance)).await?;
    super::policies::create(&client, dice).await?;
    create_access(&client, dice).await
}

async fn create_schemas(client: &Client, dice: &mut Dice) -> Result<()> {
    let rules = [Compatibility::None, Compatibility::Backward, Compatibility::Forward, Compatibility::Full];
    client.topics().create("json", 1).await?;
    // A topic retains 10 versions.
    for version in 0..dice.pick(&[1, 3, 12, 13]) {
        let schema = format!(r#"{{"type":"object","title":"version {version}"}}"#);
        client
            .schemas()
            .set("json", SchemaDefinition { kind: Some(Kind::JsonSchema(schema)) }, dice.pick(&rules))
            .await?;
    }
    client.topics().create("protobuf", 1).await?;
    let schema =
        ProtobufSchema { descriptors: demo::v1::DESCRIPTORS.into(), message: "weft.demo.v1.GreetRequest".into() };
    client
        .schemas()
        .set("protobuf", SchemaDefinition { kind: Some(Kind::Protobuf(schema)) }, dice.pick(&rules))
        .await?;
    Ok(())
}

/// None of these schedules fires during the check.
async fn create_schedules(client: &Client, dice: &mut Dice) -> Result<()> {
    client.topics().create("scheduled", 2).await?;
    let cron = Cron { expression: "7 7 4 29 2 *".into(), time_zone: dice.pick(&["", "Europe/Zurich"]).into() };
    let later_ms = dice.within(DAY_MS..9 * DAY_MS);
    let times = [When::Cron(cron), When::EveryMs(later_ms.into()), When::AtMs(now_ms() + i64::from(later_ms))];
    for (number, when) in times.into_iter().enumerate() {
        let catch_up = dice.pick(&[CatchUp::None, CatchUp::Last, CatchUp::All]);
        let event = Event {
            r#type: "reminder".into(),
            subject: "all".into(),
            headers: [("tenant".to_owned(), "acme".to_owned())].into(),
            ttl_s: dice.within(0..100),
            ..weft_sdk::event(dice.pick(&["", "key"]), vec![0, 255, 7])
        };
        let schedule = Schedule {
            name: format!("schedule-{number}"),
            topic: "scheduled".into(),
            when: Some(when),
            event: Some(event),
            catch_up: catch_up.into(),
            catch_up_max: if catch_up == CatchUp::All { dice.within(0..1_000) } else { 0 },
            paused: dice.flip(),
            ..Schedule::default()
        };
        client.schedules().create(schedule).await?;
    }
    Ok(())
}

/// The topic has no events, so no handler is called.
async fn create_handlers(client: &Client, dice: &mut Dice, instance: &str) -> Result<()> {
    client.topics().create("pushed", 1).await?;
    let method = dice.pick(&["shop.Audit/Handle", "shop.Audit/HandleBatch", "thrift:Audit/handle"]);
    let filtered = Binding { filter: dice.pick(&["", "type = order"]).into(), ..Binding::default() };
    client.handlers().bind("pushed", "service", method, filtered).await?;
    client.groups().create("pushed", "webhook", StartAt::Now, GroupSettings::default()).await?;
    let binding = Binding { structured: dice.flip(), ..Binding::default() };
    client.handlers().bind("pushed", "webhook", &format!("http://{instance}/hook?key=secret"), binding).await?;
    Ok(())
}

/// Each service has a setting that keeps it in the registry without instances.
async fn create_services(client: &Client, dice: &mut Dice, instance: &str) -> Result<()> {
    let services = client.services();
    let wire_format = ThriftInstance {
        protocol: ThriftProtocol::Compact.into(),
        transport: ThriftTransport::Framed.into(),
        ..ThriftInstance::default()
    };
    let routes = ["http://shop.example/cart", "http://*/basket"];
    services.instance("greeter", instance).grpc_services(["weft.demo.v1.Greeter"]).register_once().await?;
    let cart = services.instance("thrift:Cart", instance).thrift(wire_format);
    cart.metadata("thrift-connections", "pooled").register_once().await?;
    services.instance("http:shop", instance).grpc_services(routes).register_once().await?;

    let list = |dice: &mut Dice, entry: &str| dice.flip().then(|| vec![entry.to_owned()]);
    let grpc = ServiceSettings {
        idempotent_methods: list(dice, "weft.demo.v1.Greeter/*"),
        descriptors: dice.flip().then(|| demo::v1::DESCRIPTORS.into()),
        ..ServiceSettings::default()
    };
    let thrift = ServiceSettings {
        idempotent_methods: list(dice, "thrift:Cart/get"),
        call_keys: list(dice, "thrift:Cart/get=1"),
        ..ServiceSettings::default()
    };
    let http = ServiceSettings {
        call_keys: list(dice, "http:shop=header:x-user"),
        routes: list(dice, "http://*/other"),
        ..ServiceSettings::default()
    };
    if dice.flip() {
        services.set_oneway_methods("thrift:Cart", vec!["thrift:Cart/touch".to_owned()]).await?;
    }
    for (name, mut settings) in [("greeter", grpc), ("thrift:Cart", thrift), ("http:shop", http)] {
        settings.balance = Some(dice.pick(&[Balance::RoundRobin, Balance::Random, Balance::Weighted, Balance::Keyed]));
        settings.timeout = dice.maybe(1..100_000).map(|ms| Duration::from_millis(ms.into()));
        services.configure(name, settings).await?;
        services.deregister(name, instance).await?;
    }
    Ok(())
}

async fn create_access(client: &Client, dice: &mut Dice) -> Result<()> {
    let permissions =
        [Permission::Publish, Permission::Subscribe, Permission::Call, Permission::Register, Permission::Admin];
    for number in 0..dice.within(1..4) {
        let mut patterns = |pattern: &str| if dice.flip() { vec![pattern.to_owned()] } else { Vec::new() };
        let mut role = Role {
            name: format!("role-{number}"),
            namespaces: patterns("sh*"),
            topics: patterns("orders.*"),
            services: patterns("thrift:*"),
            allows: vec![dice.pick(&permissions).into()],
            ..Role::default()
        };
        if dice.flip() {
            role.allows = vec![Permission::Call.into()];
            role.services = vec!["*".into()];
            role.methods = vec!["get".into(), "GET /cart".into()];
            role.trial = dice.flip();
        }
        let role = client.access().set_role(role).await?;
        client.access().grant(&role.name, dice.pick(&["alice", "group:ops", "anonymous"])).await?;
    }
    client.access().grant("admin", "root").await?;
    let quota = Quota {
        namespace: "shop".into(),
        topics_max: dice.within(100..200),
        publish_bytes_per_second: dice.maybe(1 << 28..1 << 30).map_or(0, u64::from),
        calls_per_second: dice.maybe(100..1_000).unwrap_or(0),
        connections_max: dice.maybe(100..1_000).unwrap_or(0),
        stored_bytes_max: dice.maybe(1 << 28..1 << 30).map_or(0, u64::from),
    };
    client.access().set_quota(quota).await?;
    Ok(())
}
