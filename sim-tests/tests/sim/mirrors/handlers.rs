//! A standby has no secrets, so it must not start a signed handler without its signatures.

use weft_sdk::handlers::Binding;

use super::*;

const TOPIC: &str = "orders";
const SECRET: &str = "whsec_AQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEB";

#[test]
fn a_switch_binds_only_the_handlers_without_secrets() {
    run(2063, 1, |sites| async move {
        let Sites { source, standby, .. } = &sites;
        source.client.topics().create(TOPIC, 1).await?;
        let handlers = source.client.handlers();
        handlers.bind(TOPIC, "plain", "http:shop/plain", Binding::default()).await?;
        handlers.bind_signed(TOPIC, "signed", "http:shop/signed", Binding::default(), vec![SECRET.to_owned()]).await?;
        sites.copy().await;
        let report = Box::pin(mirror::switch(&standby.client, &mut sites.weft_source(), &options())).await?;
        assert_eq!(report.compared.map(|compared| compared.differences), Some(1), "{report:?}");

        let bound = standby.client.handlers().list(None).await?;
        let bound: Vec<_> = bound.iter().map(|handler| (handler.group.as_str(), handler.method.as_str())).collect();
        assert_eq!(bound, [("plain", "plain")]);
        standby.client.groups().describe(TOPIC, "signed").await?;
        Ok(())
    });
}
