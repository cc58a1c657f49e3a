//! Instances without a lease end with the last token or the permission of the identity that registered them.

use std::time::Duration;

use anyhow::Result;
use tokio::time::sleep;
use weft_sdk::{Client, Permission, Role, Token};
use weft_sim::cluster::CLIENTS;
use weft_sim::plan::Plan;
use weft_sim::workload::{Phase, WorkloadContext};

use crate::scenarios::{ms, run_scenario};

const SERVICE: &str = "shop.Cart";
const ROLE: &str = "server";

/// Registers an instance with a new token of `name`, and returns the token's ID.
async fn register(shared: &WorkloadContext, admin: &Client, name: &str, role: &str, port: u16) -> Result<String> {
    admin.access().grant(role, name).await?;
    let token = admin.access().create_token(name, Vec::new(), None).await?;
    sleep(ms(300)).await;
    let services = shared.connect_as(1, &Token::new(&token.text)?).await?.services();
    let address = format!("{}:{port}", turmoil::lookup(CLIENTS));
    services.instance(SERVICE, &address).ttl(Duration::ZERO).register_once().await?;
    Ok(token.token.unwrap_or_default().id)
}

async fn ports(admin: &Client) -> Result<Vec<u16>> {
    sleep(ms(2_000)).await;
    let instances = admin.services().describe(SERVICE).await?.instances;
    instances.iter().map(|it| Ok(it.address.parse::<std::net::SocketAddr>()?.port())).collect()
}

async fn revocations(shared: WorkloadContext) -> turmoil::Result {
    let admin = shared.connect_with_retry(0).await;
    shared.phase.send_replace(Phase::Storm);
    let allows = vec![Permission::Serve.into()];
    admin.access().set_role(Role { name: ROLE.into(), allows, ..Role::default() }).await?;
    let only = register(&shared, &admin, "eve", ROLE, 9001).await?;
    let rotated = register(&shared, &admin, "ann", ROLE, 9002).await?;
    admin.access().create_token("ann", Vec::new(), None).await?;
    register(&shared, &admin, "bob", ROLE, 9003).await?;
    let of_operator = register(&shared, &admin, "operator", "admin", 9004).await?;
    assert_eq!(ports(&admin).await?, [9001, 9002, 9003, 9004]);

    admin.access().revoke_token(&only, false).await?;
    admin.access().revoke_token(&rotated, false).await?;
    admin.access().revoke_token(&of_operator, false).await?;
    assert_eq!(ports(&admin).await?, [9002, 9003, 9004]);
    admin.access().revoke(ROLE, "bob").await?;
    assert_eq!(ports(&admin).await?, [9002, 9004]);
    Ok(())
}

#[test]
fn instances_end_with_their_last_token_or_permission_unless_an_administrator_registered_them() {
    run_scenario(Plan { enforces_access: true, ..Plan::calm(609) }, revocations);
}
