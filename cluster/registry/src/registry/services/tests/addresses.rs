//! Tests of the addresses that instances claim.

use super::*;

fn claim(service: &str, addresses: &str) -> Command {
    let metadata = [(ADDRESSES_KEY.to_owned(), addresses.to_owned())].into();
    put_with(service, &[], InstanceRecord { home: 1, address: "h:7410".into(), metadata, ..Default::default() })
}

fn claimants(log: &Log, address: &str) -> Vec<u64> {
    log.0.instances_claiming(address.parse().expect("an address")).map(|instance| instance.id).collect()
}

#[test]
fn an_agent_stays_verified_when_it_registers_again_as_unhealthy() {
    // Each letter is a registration, in upper case if it is healthy: with an agent, or plain.
    for (level, registrations, expected) in
        [(7, "Aaa", true), (7, "aa", false), (7, "Pa", false), (7, "Ap", false), (7, "Appa", false), (6, "Aa", false)]
    {
        let mut log = Log::bootstrapped_at(level);
        for letter in registrations.chars() {
            let tls = letter.eq_ignore_ascii_case(&'a');
            let instance = InstanceRecord {
                home: 1,
                address: "10.0.0.1:7410".into(),
                tls,
                tls_name: if tls { "db.agent.weft.invalid".into() } else { String::new() },
                healthy: letter.is_uppercase(),
                was_verified: true,
                ..Default::default()
            };
            log.2 += 1_000;
            log.ok(put_with("tcp:db", &[], instance));
        }
        assert_eq!(has_verified_agent(log.0.instance(InstanceId(1)).expect("registered")), expected, "{registrations}");
    }
}

#[test]
fn claims_follow_registrations() {
    let mut log = Log::bootstrapped_at(5);
    log.ok(claim("http:a", "10.0.0.1:80 [fd00::1]:80 junk 127.0.0.1:80 [::]:80"));
    log.ok(claim("http:b", "10.0.0.1:80"));
    assert_eq!(claimants(&log, "10.0.0.1:80"), [1, 2]);
    assert_eq!(claimants(&log, "[fd00::1]:80"), [1]);
    for address in ["10.0.0.1:81", "127.0.0.1:80", "[::]:80"] {
        assert!(claimants(&log, address).is_empty(), "{address}");
    }

    log.ok(claim("http:a", "10.0.0.2:80"));
    log.ok(remove(2, 1));
    assert!(claimants(&log, "10.0.0.1:80").is_empty());
    assert_eq!(claimants(&log, "10.0.0.2:80"), [1]);
}

#[test]
fn a_destination_names_only_a_service_that_has_addresses() {
    let mut log = Log::bootstrapped_at(5);
    log.ok(claim("http:a", "10.0.0.1:80"));
    log.put("http:b", &[], "h:1");
    for (name, is_found) in [("http:a", true), ("http:b", false)] {
        let destination = log.0.service("", name).expect("registered").instance_destination();
        assert_eq!(log.0.service_of_destination("other", &destination).is_some(), is_found, "{name}");
    }
    assert!(log.0.service_of_destination("", "10.0.0.1:80").is_none(), "a claim is not an alias");
}
