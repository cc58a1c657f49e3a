//! Teams that share a cluster: their metadata, their consumer groups, their event IDs, and the addresses that they can make a node connect to.

use weft_sdk::handlers::Binding;
use weft_sdk::{Ack, Client, Error, ErrorCode, Event, GroupSettings, Permission, Role, StartAt, Token};
use weft_sim::plan::Plan;
use weft_sim::workload::{Phase, WorkloadContext};

use super::{TOPIC, publish};
use crate::dead_letters::connect;
use crate::scenarios::{ms, plan, run_scenario};

fn secured(seed: u64) -> Plan {
    Plan { enforces_access: true, ..plan(seed, ms(3_000), Vec::new()) }
}

/// Creates the topic with one event, and returns an administrator's client.
async fn prepare(shared: &WorkloadContext) -> anyhow::Result<Client> {
    connect(shared).await.topics().create(TOPIC, 1).await?;
    let admin = shared.connect_pinned(0).await;
    publish(&admin, "first").await?;
    shared.phase.send_replace(Phase::Storm);
    Ok(admin)
}

fn role(name: &str, namespace: &str, allows: &[Permission]) -> Role {
    let allows = allows.iter().map(|permission| i32::from(*permission)).collect();
    Role { name: name.into(), allows, namespaces: vec![namespace.into()], ..Role::default() }
}

/// Connects as a new principal that has only `role`, and its name.
async fn holder(shared: &WorkloadContext, admin: &Client, role: Role) -> Result<Client, Error> {
    let name = admin.access().set_role(role).await?.name;
    admin.access().grant(&name, &name).await?;
    let token = Token::new(&admin.access().create_token(&name, Vec::new(), None).await?.text)?;
    shared.connect_as(0, &token).await
}

fn is_denied<T>(result: Result<T, Error>) -> bool {
    result.is_err_and(|error| error.code() == ErrorCode::PermissionDenied)
}

#[test]
fn a_role_reveals_only_its_namespaces_and_no_webhook_secret() {
    run_scenario(secured(11_411), |shared| async move {
        let admin = prepare(&shared).await?;
        admin.handlers().bind(TOPIC, "chat", "http://127.0.0.1:9/hooks/5ec2e7", Binding::default()).await?;
        let shop = holder(&shared, &admin, role("shop", "shop", &[Permission::Admin, Permission::Subscribe])).await?;
        let denied = [
            is_denied(shop.topics().list().await),
            is_denied(shop.in_namespace("*").topics().list().await),
            is_denied(shop.topics().describe(TOPIC).await),
            is_denied(shop.groups().list(None).await),
            is_denied(shop.groups().describe(TOPIC, "chat").await),
            is_denied(shop.handlers().list(None).await),
            is_denied(shop.schedules().list().await),
            is_denied(shop.schemas().list().await),
            is_denied(shop.schemas().describe(TOPIC, None).await),
            is_denied(shop.services().list().await),
            is_denied(shop.services().describe("shop.Cart").await),
        ];
        assert_eq!(denied, [true; 11]);
        assert_eq!(shop.in_namespace("shop").topics().list().await?, []);
        shop.cluster().status().await?;

        let dashboard = holder(&shared, &admin, role("dashboard", "*", &[Permission::Read])).await?;
        let seen = format!("{:?} {:?}", dashboard.handlers().list(None).await?, dashboard.groups().list(None).await?);
        assert!(seen.contains("127.0.0.1:9") && !seen.contains("5ec2e7"), "{seen}");
        Ok(())
    });
}

#[test]
fn event_ids_and_producer_names_belong_to_an_identity() {
    run_scenario(secured(11_419), |shared| async move {
        let admin = prepare(&shared).await?;
        let publisher = |name: &str| role(name, "default", &[Permission::Publish]);
        let shop = holder(&shared, &admin, publisher("shop")).await?;
        let ads = holder(&shared, &admin, publisher("ads")).await?;
        let rotated = Token::new(&admin.access().create_token("shop", Vec::new(), None).await?.text)?;
        let replica = shared.connect_as(1, &rotated).await?;

        let event = || Event { id: "1".into(), ..Event::default() };
        let mut duplicates = Vec::new();
        for client in [&shop, &ads, &replica, &ads] {
            duplicates.push(client.publish(TOPIC, vec![event()], Ack::Committed).await?.remove(0)?.duplicate);
        }
        assert_eq!(duplicates, [false, false, true, true]);

        let first = shop.producer(TOPIC).name("relay").open().await?;
        let rival = ads.producer(TOPIC).name("relay").open().await?;
        for producer in [&rival, &first] {
            producer.send(Event::default()).await?.await?;
        }
        let successor = replica.producer(TOPIC).name("relay").open().await?;
        successor.send(Event::default()).await?.await?;
        let fenced = first.send(Event::default()).await?.await;
        assert!(fenced.is_err_and(|error| error.code() == ErrorCode::ProducerFenced));
        Ok(())
    });
}

#[test]
fn a_group_belongs_to_its_creator_and_to_the_roles_that_name_it() {
    run_scenario(secured(11_412), |shared| async move {
        let admin = prepare(&shared).await?;
        let subscriber = |name: &str| role(name, "default", &[Permission::Subscribe]);
        let billing = holder(&shared, &admin, subscriber("billing")).await?;
        let analyst = holder(&shared, &admin, subscriber("analyst")).await?;
        let pause = GroupSettings { paused: Some(true), ..GroupSettings::default() };
        drop(billing.subscriber(TOPIC).group("invoices").await?);
        admin.groups().create_for("billing", TOPIC, "restored", StartAt::Earliest, GroupSettings::default()).await?;
        for group in ["invoices", "restored"] {
            let denied = [
                is_denied(analyst.subscriber(TOPIC).group(group).await),
                is_denied(analyst.groups().skip(TOPIC, group, &[(0, 0, 0)]).await),
                is_denied(analyst.groups().configure(TOPIC, group, pause.clone()).await),
                is_denied(analyst.groups().delete(TOPIC, group).await),
            ];
            assert_eq!(denied, [true; 4], "{group}");
            assert_eq!(billing.groups().configure(TOPIC, group, pause.clone()).await?.owner, "billing");
        }
        let own = analyst.groups().create_for("billing", TOPIC, "reports", StartAt::Now, pause.clone()).await?;
        assert_eq!(own.owner, "analyst");

        admin.groups().create(TOPIC, "prepared", StartAt::Now, GroupSettings::default()).await?;
        assert!(is_denied(analyst.subscriber(TOPIC).group("prepared").await));

        // A group that is restored without an owner is open to all subscribers until a role names it.
        admin.groups().create_for("", TOPIC, "shared", StartAt::Now, GroupSettings::default()).await?;
        let mut consumer = analyst.subscriber(TOPIC).group("shared").await?;
        admin
            .access()
            .set_role(Role { groups: vec!["shared".into(), "reports".into()], ..subscriber("billing") })
            .await?;
        assert!(is_denied(tokio::time::timeout(ms(5_000), consumer.next()).await?));
        billing.groups().delete(TOPIC, "shared").await?;
        billing.groups().delete(TOPIC, "reports").await?;

        let reader = holder(&shared, &admin, role("reader", "default", &[Permission::Read])).await?;
        assert!(reader.subscriber(TOPIC).start(StartAt::Earliest).observe().await?.next().await?.is_some());
        assert!(is_denied(reader.subscriber(TOPIC).group("own").await));
        Ok(())
    });
}

#[test]
fn a_remote_tenant_cannot_choose_a_local_address() {
    run_scenario(secured(11_413), |shared| async move {
        let admin = prepare(&shared).await?;
        let allows = [Permission::Admin, Permission::Subscribe, Permission::Register];
        let tenant = holder(&shared, &admin, role("tenant", "default", &allows)).await?;
        assert!(is_denied(tenant.services().instance("shop.Cart", "127.0.0.1:9").register_once().await));
        assert!(is_denied(tenant.handlers().bind(TOPIC, "hook", "http://127.0.0.1:9/", Binding::default()).await));
        assert_eq!(admin.groups().list(None).await?, []);

        admin.services().instance("shop.Cart", "127.0.0.1:9").register_once().await?;
        let (node, _) = shared.servers[1].rsplit_once(':').ok_or("an address has a port")?;
        tenant.services().instance("shop.Cart", &format!("{node}:9")).register_once().await?;
        Ok(())
    });
}

#[test]
fn a_tenant_cannot_choose_the_instance_of_another_namespace() {
    run_scenario(secured(11_420), |shared| async move {
        let admin = prepare(&shared).await?;
        let tenant =
            holder(&shared, &admin, role("tenant", "default", &[Permission::Admin, Permission::Register])).await?;
        let (node, _) = shared.servers[1].rsplit_once(':').ok_or("an address has a port")?;
        let address = format!("{node}:9");
        admin.in_namespace("bank").services().instance("http:payroll", &address).register_once().await?;

        assert!(is_denied(tenant.services().instance("http:blog", &address).register_once().await));
        assert!(is_denied(
            tenant.handlers().bind(TOPIC, "hook", &format!("http://{address}/"), Binding::default()).await
        ));
        admin.services().instance("http:blog", &address).register_once().await?;
        tenant.services().instance("http:blog", &address).register_once().await?;
        Ok(())
    });
}
