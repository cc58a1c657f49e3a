//! Every operation with every kind of insufficient token, and with a token that is revoked during use. Also checks the
//! call quota.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use futures::future::join_all;
use weft_e2e::cluster::{Cluster, weft};
use weft_proto::v1::Permission::{self, Admin, Call, Publish, Register, Subscribe, Tap, Unspecified};
use weft_proto::v1::{Quota, Role};
use weft_sdk::{Access, ErrorCode};

use super::REVOCATION_MAX;
use super::instances::Instances;
use super::operations::{CONSOLE, FOR_CLIENTS, Operation};
use super::probe::{Credential, Outcome, Ports, Probe};
use super::table::{OutcomeTable, start_probe};
use crate::report::Report;

pub(super) const UNKNOWN: Outcome = Outcome::Refused(ErrorCode::Unauthenticated);
pub(super) const DENIED: Outcome = Outcome::Refused(ErrorCode::PermissionDenied);
/// The lifetime of a token that is used only after it has expired.
const SHORT: Duration = Duration::from_secs(4);
const ALL: [Permission; 6] = [Publish, Subscribe, Call, Register, Admin, Tap];

/// `here` is connected to the node of `ports`, which therefore knows each token as soon as it is created. `elsewhere`
/// is connected to another node.
pub(super) async fn check(
    ports: Ports,
    (here, elsewhere): (&Access, &Access),
    instances: &Instances,
    report: &mut Report,
) -> Result<()> {
    let mut table = OutcomeTable::new([&FOR_CLIENTS[..], &CONSOLE].concat(), ports, instances.served.clone());
    let expired = administrator(here, "late", Some(SHORT)).await?;
    let is_over = tokio::time::sleep(SHORT);
    let good = administrator(here, "keeper", None).await?;
    let wrong = format!("{}{}", &good[..good.len() - 1], if good.ends_with('0') { '1' } else { '0' });
    let foreign = weft(&["token", "generate"])?.trim().to_owned();
    table.check_initial("none", |_| (Credential::Nothing, UNKNOWN)).await;
    for (heading, token) in [("wrong", wrong), ("foreign", foreign)] {
        table.check_initial(heading, |_| (Credential::Token(token.clone()), UNKNOWN)).await;
    }

    let nobody = here.create_token("nobody", Vec::new(), None).await?.text;
    table.check_initial("no role", |operation| (Credential::Token(nobody.clone()), without_role(operation))).await;
    let lacking = |operation: &Operation| if operation.needs == Unspecified { Outcome::Served } else { DENIED };
    let others = vec!["other*".to_owned()];
    let named = Role { topics: others.clone(), services: others.clone(), ..role("named", &ALL) };
    for (heading, role) in
        [("other names", named), ("other namespace", Role { namespaces: others, ..role("far", &ALL) })]
    {
        let token = holder(here, role).await?;
        table.check_initial(heading, |operation| (Credential::Token(token.clone()), lacking(operation))).await;
    }
    let mut without = BTreeMap::new();
    for lacks in ALL.into_iter().chain([Unspecified]) {
        let rest: Vec<Permission> = ALL.into_iter().filter(|allowed| *allowed != lacks).collect();
        without.insert(lacks, holder(here, role(&format!("without-{}", lacks as i32), &rest)).await?);
    }
    table
        .check_initial("other rights", |operation| {
            (Credential::Token(without[&operation.needs].clone()), lacking(operation))
        })
        .await;

    // A watch of the members ends without an error. Its client learns the reason when it reconnects.
    let expected =
        |operation: &Operation, why: Outcome| if operation.needs == Unspecified { Outcome::Ended } else { why };
    let id = good.split('_').nth(1).context("a token has an id")?;
    let revoke = async { Ok(elsewhere.revoke_token(id, false).await?) };
    let took = table
        .check_after_change("revoked", Credential::Token(good.clone()), revoke, |operation| {
            expected(operation, UNKNOWN)
        })
        .await?;
    report.within("all_revoked_s", took, REVOCATION_MAX);
    // The registry change that follows makes the node read its clock, so it notices the expiry.
    is_over.await;
    let leaver = Credential::Token(holder(here, role("leaver", &ALL)).await?);
    table.check_initial("expired", |_| (Credential::Token(expired.clone()), UNKNOWN)).await;
    let take = async { Ok(elsewhere.revoke("leaver", "leaver").await?) };
    let took = table
        .check_after_change("role taken", leaver, take, |operation| expected(operation, without_role(operation)))
        .await?;
    report.within("role_taken_s", took, REVOCATION_MAX);
    table.end("tokens", report);
    report.check(!instances.has_token(), || "an instance was given its caller's token".to_owned());
    Ok(())
}

/// Calls of all protocols share their namespace's quota, and unauthorized calls use none of it. `here` is connected to
/// node `index`.
pub(super) async fn quota(cluster: &Cluster, index: usize, here: &Access, instances: &Instances) -> Result<()> {
    let ports = Ports::of(cluster, index);
    let caller = Credential::Token(holder(here, role("caller", &[Call])).await?);
    let calls = async |credential: &Credential, each: usize| -> Vec<Outcome> {
        let operations = FOR_CLIENTS
            .into_iter()
            .filter(|operation| operation.needs == Call)
            .flat_map(|operation| vec![operation; each]);
        let visits = operations
            .map(|operation| start_probe(operation, Probe::new(&ports, credential.clone(), &instances.served)));
        join_all(visits).await.into_iter().map(|entered| entered.err().unwrap_or(Outcome::Served)).collect()
    };
    let quota = Quota { namespace: "default".into(), ..Quota::default() };
    here.set_quota(Quota { calls_per_second: 1, ..quota.clone() }).await?;
    let unknown = calls(&Credential::Nothing, 3).await;
    ensure!(unknown.iter().all(|outcome| *outcome == UNKNOWN), "unauthenticated calls under a quota: {unknown:?}");

    let since = Instant::now();
    let outcomes = calls(&caller, 10).await;
    let count = |expected: Outcome| outcomes.iter().filter(|outcome| **outcome == expected).count();
    let served = count(Outcome::Served);
    let over = count(Outcome::Refused(ErrorCode::Overloaded));
    // One second's quota may be used as a burst, and a call is charged only after it has begun.
    let most = since.elapsed().as_secs() as usize + 2;
    ensure!((1..=most).contains(&served), "{served} calls went through a quota that allows {most}");
    ensure!(served + over == outcomes.len(), "calls over a quota: {outcomes:?}");
    let counted = format!("\nweft_calls_over_quota_total {over}\n");
    ensure!(cluster.metrics(index).await?.contains(&counted), "the node has not counted {over} calls over the quota");

    here.set_quota(quota).await?;
    let free = calls(&caller, 1).await;
    ensure!(free.iter().all(|outcome| *outcome == Outcome::Served), "calls without a quota: {free:?}");
    Ok(())
}

/// Returns the outcome for a client without a role. A console page shows the sign-in form instead of a denial.
fn without_role(operation: &Operation) -> Outcome {
    if operation.name == CONSOLE[0].name { UNKNOWN } else { DENIED }
}

/// Returns a role for all namespaces.
pub(super) fn role(name: &str, allows: &[Permission]) -> Role {
    let allows = allows.iter().map(|allowed| i32::from(*allowed)).collect();
    Role { name: name.into(), allows, namespaces: vec!["*".into()], ..Role::default() }
}

/// Returns a token of a new principal that has only this role, and the same name as the role.
pub(super) async fn holder(access: &Access, role: Role) -> Result<String> {
    let name = access.set_role(role).await.context("set a role")?.name;
    access.grant(&name, &name).await.context("grant a role")?;
    Ok(access.create_token(&name, Vec::new(), None).await.context("create a token")?.text)
}

/// Returns a token of a new administrator.
async fn administrator(access: &Access, name: &str, ttl: Option<Duration>) -> Result<String> {
    access.grant("admin", name).await.context("grant a role")?;
    Ok(access.create_token(name, Vec::new(), ttl).await.context("create a token")?.text)
}
