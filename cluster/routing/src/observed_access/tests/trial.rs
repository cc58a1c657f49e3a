//! Tests of what trial roles would deny.

use weft_proto::v1::ListTrialDenialsRequest;

use super::super::ledger::TRIAL_DENIALS_MAX;
use super::super::trial_denials;
use super::*;

fn on_trial(methods: &[&str]) -> ClusterView {
    let methods = methods.iter().map(|method| (*method).to_owned()).collect();
    view(vec![learning(), (Role { trial: true, methods, ..role("next", &[Call]) }, "web")])
}

fn denials(view: &ClusterView, ledger: &AccessLedger) -> Vec<String> {
    let merged = merge(vec![response(ledger), response(ledger)]);
    let trial = trial_denials(&view.registry, &ListTrialDenialsRequest::default(), merged, START);
    trial.denials.iter().map(|it| format!("{} {} {}", it.principal, it.resource, it.call).trim().to_owned()).collect()
}

#[test]
fn lists_exactly_the_requests_that_the_current_trial_roles_deny() {
    let view = on_trial(&["GET /cart/7", "Get"]);
    let ledger = AccessLedger::open(&[], START);
    for request in ["http:a GET /cart/7", "http:a GET /cart/8?key=secret", "shop.Cart Get", "shop.Cart Put"] {
        assert!(call(&view, &ledger, request));
    }
    for name in ["web", "other"] {
        ledger.record(&view, &app(name), Publish, Resource::Topic("", "orders"));
        ledger.record(&view, &app(name), Unspecified, Resource::Anything);
    }

    let ledger = AccessLedger::open(&ledger.encode().unwrap(), START);
    let topic = "web topic default/orders";
    let put = "web service default/shop.Cart shop.Cart/Put";
    assert_eq!(denials(&view, &ledger), [topic, "web service default/http:a GET /cart/8", put]);
    assert_eq!(denials(&on_trial(&["GET /cart"]), &ledger), [topic, put]);
    assert_eq!(denials(&super::view(vec![learning()]), &ledger), [""; 0]);
    weft_fuzz::golden("observed-access-trial", &ledger.encode().unwrap());
}

#[test]
fn a_trial_role_grants_nothing_and_is_not_suggested() {
    let view = view(vec![(Role { trial: true, ..role("next", &[Call, Admin]) }, "web")]);
    let ledger = AccessLedger::open(&[], START);
    assert!(!call(&view, &ledger, "shop.Cart Get"));
    assert!(access::metadata_scope(&view, &app("web")).is_err());
    let denial = access::check(&view, &app("eve"), Call, Resource::Service("", "http:a")).unwrap_err();
    assert!(!denial.message.contains("next"), "{}", denial.message);
    assert_eq!(suggest(&view, &ledger).roles, []);
}

#[test]
fn the_oldest_denial_makes_room() {
    let view = on_trial(&[]);
    let ledger = AccessLedger::open(&[], START);
    for number in 0..=TRIAL_DENIALS_MAX {
        ledger.tick(Millis(START.0 + number as i64));
        ledger.record(&view, &app("web"), Publish, Resource::Topic("", &format!("t{number:03}")));
    }
    let listed = denials(&view, &ledger);
    assert_eq!((listed.len(), listed[0].as_str()), (TRIAL_DENIALS_MAX, "web topic default/t001"));
}
