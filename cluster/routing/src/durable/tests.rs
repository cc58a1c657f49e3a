//! Tests of the state changes and the stored form of durable calls.

use prost::Message;
use weft_proto::internal::v1::{CallHead, CallHeader, CallOwner, QueuedRequest, StoredCall};

use super::*;

const REQUEST: Bytes = Bytes::from_static(b"request");
const SECRET: Bytes = Bytes::from_static(b"secret");
const LEASE_MS: i64 = CALL_CLAIM_LEASE_MS as i64;
const EXPIRES: Millis = Millis(60_000);

fn running() -> KeyedCallRecord {
    claimed(&KeyedCallRecord { fingerprint: REQUEST, window_ms: 1_500, ..Default::default() }, 7, Millis(0))
}

fn queued() -> KeyedCallRecord {
    let submission = CallSubmission { secret: SECRET, expires_ms: EXPIRES.0, ..Default::default() };
    KeyedCallRecord { state: CallState::Queued.into(), submission: Some(submission), ..running() }
}

fn response() -> AttemptOutcome {
    AttemptOutcome::Response(CallWhole { status: 500, ..Default::default() })
}

fn unknown() -> AttemptOutcome {
    AttemptOutcome::Unknown(error(ErrorCode::OutcomeUnknown, "lost"))
}

fn not_sent(code: ErrorCode) -> AttemptOutcome {
    AttemptOutcome::NotSent(error(code, "rejected"))
}

fn not_run(status: u32) -> AttemptOutcome {
    AttemptOutcome::NotRun(CallWhole { status, ..Default::default() })
}

fn digests(ownerless_fingerprint: Bytes) -> RequestDigests {
    RequestDigests { ownerless_fingerprint, ..RequestDigests::default() }
}

fn duplicate(record: &KeyedCallRecord, is_idempotent: bool, now_ms: i64) -> String {
    match on_duplicate(record, &digests(REQUEST), is_idempotent, Millis(now_ms)) {
        DuplicateStep::Replay(response) => response.status.to_string(),
        DuplicateStep::Reject(error) => format!("{:?}", error.code()),
        step => format!("{step:?}"),
    }
}

#[test]
fn only_an_idempotent_call_is_repeated_and_never_after_a_response() {
    let after = |outcome| after_attempt(&running(), None, &outcome, Millis(0)).expect("a record");
    let claimed_from_queue = claimed(&queued(), 8, Millis(0));
    for (record, now_ms, plain, idempotent) in [
        (running(), LEASE_MS - 1, "Wait", "Wait"),
        (running(), LEASE_MS, "OutcomeUnknown", "Repeat"),
        (after(unknown()), 0, "OutcomeUnknown", "Repeat"),
        (after(response()), LEASE_MS, "500", "500"),
        (queued(), LEASE_MS, "Wait", "Wait"),
        (queued(), EXPIRES.0, "FailedPrecondition", "FailedPrecondition"),
        (claimed_from_queue, LEASE_MS, "Wait", "Wait"),
    ] {
        assert_eq!([false, true].map(|it| duplicate(&record, it, now_ms)), [plain, idempotent], "{record:?}");
        let other = on_duplicate(&record, &digests("another request".into()), true, Millis(now_ms));
        assert!(matches!(other, DuplicateStep::Reject(error) if error.code() == ErrorCode::IdempotencyKeyReused));
    }
}

#[test]
fn a_call_that_was_not_sent_frees_its_key_unless_an_earlier_attempt_may_have_run() {
    let outcome = not_sent(ErrorCode::NoInstance);
    assert_eq!(after_attempt(&running(), None, &outcome, Millis(0)), None);
    let repeat = claimed(&running(), 8, Millis(LEASE_MS));
    assert_eq!(after_attempt(&repeat, Some(&running()), &outcome, Millis(LEASE_MS)), Some(running()));
}

#[test]
fn a_queued_call_waits_again_only_if_that_is_safe() {
    let claim = claimed(&queued(), 8, Millis(0));
    for (outcome, plain, idempotent) in [
        (response(), CallState::Completed, CallState::Completed),
        (not_sent(ErrorCode::Overloaded), CallState::Queued, CallState::Queued),
        (not_sent(ErrorCode::UnknownService), CallState::Queued, CallState::Queued),
        (not_sent(ErrorCode::PermissionDenied), CallState::Failed, CallState::Failed),
        (not_run(503), CallState::Queued, CallState::Queued),
        (not_run(401), CallState::Failed, CallState::Failed),
        (unknown(), CallState::OutcomeUnknown, CallState::Queued),
    ] {
        let states = [false, true].map(|it| after_queued_attempt(&claim, &outcome, 0, it, Millis(0)).state());
        assert_eq!(states, [plain, idempotent], "{outcome:?}");
    }
}

#[test]
fn a_call_that_may_have_run_is_never_reported_as_not_run() {
    let mut record = after_queued_attempt(&queued(), &unknown(), 0, true, Millis(0));
    assert_eq!(cancelled(&record, Millis(0)), None);
    assert_eq!(expired(&record, EXPIRES).map(|it| it.state()), Some(CallState::OutcomeUnknown));
    let denied = after_queued_attempt(&record, &not_sent(ErrorCode::PermissionDenied), 0, true, Millis(0));
    assert_eq!(denied.state(), CallState::OutcomeUnknown);
    for _ in 1..QUEUED_ATTEMPTS_MAX {
        assert_eq!(record.state(), CallState::Queued);
        record = after_queued_attempt(&record, &unknown(), 0, true, Millis(0));
    }
    assert_eq!(record.state(), CallState::OutcomeUnknown);
}

#[test]
fn a_worker_claims_only_a_queued_call_with_its_secret() {
    let step = |record: Option<&KeyedCallRecord>, is_abandoned, now| match on_delivery(
        record,
        &SECRET,
        false,
        is_abandoned,
        now,
    ) {
        DeliveryStep::Replace(record) => format!("{:?}", record.state()),
        step => format!("{step:?}"),
    };
    let claim = claimed(&queued(), 8, Millis(0));
    assert_eq!(step(Some(&queued()), false, Millis(0)), "Claim");
    assert_eq!(step(Some(&queued()), false, EXPIRES), "Expired");
    assert_eq!(step(Some(&claim), false, EXPIRES), "Wait");
    assert_eq!(step(Some(&claim), true, Millis(0)), "OutcomeUnknown");
    for record in [None, Some(running()), cancelled(&queued(), Millis(0))] {
        assert_eq!(step(record.as_ref(), true, Millis(0)), "Ack");
    }
    assert_eq!(on_delivery(Some(&queued()), &"another".into(), false, false, Millis(0)), DeliveryStep::Ack);
}

#[test]
fn a_record_outlasts_its_call_by_the_window() {
    let done = after_queued_attempt(&queued(), &response(), 0, false, Millis(0));
    assert_eq!([running(), queued(), done].map(|record| ttl_s(&record)), [12, 122, 2]);
}

#[test]
fn an_expired_call_can_be_redriven_for_as_long_as_it_has_waited() {
    let record = with_request(expired(&queued(), EXPIRES).expect("its time is up"), StoredCall::default());
    assert_eq!((record.state(), ttl_s(&record)), (CallState::Expired, 62));
    let again = redriven(&record, 9, EXPIRES).expect("the call has failed");
    assert_eq!(on_delivery(Some(&again), &SECRET, false, false, EXPIRES), DeliveryStep::Claim);
}

#[test]
fn stored_records_keep_their_bytes() {
    let hex = |bytes: Vec<u8>| bytes.iter().map(|byte| format!("{byte:02x}")).collect::<String>();
    let submission = CallSubmission {
        secret: "s".into(),
        principal: "p".into(),
        service: "S".into(),
        method: "M".into(),
        path: "/".into(),
        submitted_ms: 1,
        expires_ms: 2,
        attempts: 3,
    };
    let record = KeyedCallRecord {
        state: CallState::Completed.into(),
        fingerprint: "f".into(),
        claim: 4,
        written_ms: 5,
        window_ms: 6,
        response: Some(CallWhole { status: 7, data: "d".into(), ..Default::default() }),
        error: Some(Error { code: 12, ..Default::default() }),
        submission: Some(submission),
        ..Default::default()
    };
    let golden =
        "080312016619040000000000000020052806320508072201643a02080c42150a01731201701a015322014d2a012f300138024003";
    assert_eq!(hex(record.encode_to_vec()), golden);

    let headers = vec![CallHeader { name: "h".into(), value: "v".into() }];
    let call = StoredCall {
        head: Some(CallHead { headers, timeout_us: 1, body: "b".into(), ..Default::default() }),
        namespace: "n".into(),
        service: "S".into(),
        method: "M".into(),
        client: "c".into(),
        idempotent: true,
        once: true,
        key: Some(2),
        hops: 3,
        token: "t".into(),
        groups: vec!["g".into()],
        not_run_statuses: Vec::new(),
    };
    let request = QueuedRequest { digest: "d".into(), secret: "s".into(), call: Some(call) };
    let golden = "0a01641201731a300a0d22060a016812017628013a016212016e1a015322014d2a016330013801410200000000000000\
                  48035201745a0167";
    assert_eq!(hex(request.encode_to_vec()), golden);
}

#[test]
fn rejected_credentials_free_the_key_unless_an_attempt_may_have_run() {
    let after = |failed_runs| after_queued_attempt(&queued(), &not_run(401), failed_runs, true, Millis(0));
    assert_eq!([0, 1].map(|runs| duplicate(&after(runs), false, 0)), ["Repeat", "OutcomeUnknown"]);
}

#[test]
fn a_redrive_takes_effect_once_and_remembers_that_the_call_may_have_run() {
    let fail =
        |record| with_request(after_queued_attempt(&record, &unknown(), 0, false, Millis(0)), StoredCall::default());
    let again = redriven(&fail(queued()), 9, EXPIRES).expect("the call has failed");
    assert_eq!(on_delivery(Some(&again), &SECRET, false, false, EXPIRES), DeliveryStep::Claim);
    assert_eq!(cancelled(&again, EXPIRES), None);
    assert_eq!(redriven(&again, 10, EXPIRES), None);
    assert_eq!(redriven(&fail(again), 9, EXPIRES), None);
}

#[test]
fn the_fields_of_level_5_keep_their_bytes() {
    let record = KeyedCallRecord {
        owner: Some(CallOwner {
            host: "h".into(),
            credentials: "c".into(),
            identity: "i".into(),
            ..Default::default()
        }),
        request: Some(StoredCall { not_run_statuses: vec!["n".into()], ..Default::default() }),
        redrive: 1,
        ..Default::default()
    };
    assert_eq!(record.encode_to_vec(), b"\x4a\x09\x0a\x01h\x12\x01c\x1a\x01i\x52\x03\x62\x01n\x59\x01\0\0\0\0\0\0\0");
    assert_eq!(CallHead { timeout_from_send: true, ..Default::default() }.encode_to_vec(), [0xd8, 0x0a, 1]);
    let settings = weft_proto::v1::DurableCalls {
        caller_cookie: "s".into(),
        caller_claim: "u".into(),
        not_run_statuses: vec!["n".into()],
        ..Default::default()
    };
    assert_eq!(settings.encode_to_vec(), b"\x32\x01s\x3a\x01u\x42\x01n");
}

#[test]
fn the_digest_of_headers_keeps_its_bytes() {
    assert_eq!(CallOwner { headers: "h".into(), ..Default::default() }.encode_to_vec(), b"\x92\x08\x01h");
}
