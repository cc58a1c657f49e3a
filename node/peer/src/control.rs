//! Dispatches each kind of control request to the component that handles it.

use bytes::Bytes;
use weft_api::error;
use weft_cluster_base::caller::Caller;
use weft_cluster_base::ids::{Generation, InstanceId, Millis, NodeId, PartitionId, RaftGroup, TopicId};
use weft_control::metadata::services::Holder;
use weft_link::FrameParts;
use weft_proto::internal::v1::control_request::Request;
use weft_proto::internal::v1::control_response::Response;
use weft_proto::internal::v1::{
    CallProtocol, ControlRequest, ControlResponse, DecisionsAnswer, DiskSpaceAnswer, Done, FeedMembersAnswer,
    HandlerStatsAnswer, PartitionRef, PartitionStatsAnswer, ReadIndexAnswer, ReleaseLeaseAnswer, SettleAnswer,
    TransferAnswer,
};
use weft_proto::v1::{self, ErrorCode};

use super::{PeerDispatcher, unreadable};

/// Serves one encoded `ControlRequest` from the control lane, and returns the encoded `ControlResponse`.
///
/// # Errors
/// Fails if the frame is not a `ControlRequest`.
pub(super) async fn serve(dispatcher: PeerDispatcher, from: NodeId, body: Bytes) -> Result<FrameParts, String> {
    let request = ControlRequest::decode(body).map_err(|error| unreadable("control request", &error))?;
    let response = match request.request {
        Some(request) => dispatch(&dispatcher, from, request).await.unwrap_or_else(Response::Error),
        // A newer node may send a kind of request that this version does not know.
        None => Response::Error(error(ErrorCode::InvalidArgument, "an empty or unknown control request")),
    };
    Ok(vec![ControlResponse { response: Some(response) }.encode_to_vec().into()])
}

async fn dispatch(dispatcher: &PeerDispatcher, from: NodeId, request: Request) -> Result<Response, v1::Error> {
    let PeerDispatcher { replicas, shards, instances, links, handlers, forward, .. } = dispatcher;
    let done = Response::Done(Done {});
    Ok(match request {
        Request::Probe(_) => Response::Probe(replicas.probe()),
        Request::Found(found) => replicas.found(from, &found).await.map(|()| done)?,
        Request::RegistryPropose(propose) => {
            let command = propose.command.ok_or_else(|| error(ErrorCode::InvalidArgument, "no command"))?;
            Response::Registry(replicas.propose(&Caller::from_wire(propose.caller), command).await?)
        }
        Request::LogEnds(request) => Response::LogEnds(replicas.log_ends(from, &request)),
        Request::Dead(notice) => {
            links.probe(NodeId(notice.node), Generation(notice.generation));
            done
        }
        Request::Owned(notice) => {
            replicas.owned(from, &notice);
            done
        }
        Request::ReadIndex(_) => Response::ReadIndex(ReadIndexAnswer { index: replicas.read_index().await? }),
        Request::Transfer(transfer) => {
            let group = RaftGroup(transfer.group);
            let to = NodeId(transfer.to);
            let epoch = replicas.transfer_here(&Caller::from_wire(transfer.caller), group, to).await?;
            Response::Transfer(TransferAnswer { epoch: epoch.0 })
        }
        Request::Leaving(_) => {
            replicas.leaving(from);
            done
        }
        Request::PartitionStats(query) => {
            let id = |of: &PartitionRef| PartitionId { topic: TopicId(of.topic), index: of.partition };
            let partitions: Vec<_> = query.partitions.iter().map(id).collect();
            let caller = Caller::from_wire(query.caller);
            let stats = match query.sizes {
                true if query.progress => shards.progress(&partitions),
                true => shards.sizes(&partitions),
                false => shards.stats(&caller, &partitions, query.since_ms.map(Millis)).await,
            };
            Response::PartitionStats(PartitionStatsAnswer { stats })
        }
        Request::RenewLease(lease) => {
            let caller = Caller::from_wire(lease.caller);
            instances.renew_here(&caller, InstanceId(lease.instance), lease.holder).await.map(|()| done)?
        }
        Request::ReleaseLease(lease) => {
            let holder = Holder { id: lease.holder, is_named: lease.is_named };
            let is_shared = instances.release_here(InstanceId(lease.instance), holder).await?;
            Response::ReleaseLease(ReleaseLeaseAnswer { is_shared })
        }
        Request::CheckInstance(check) => {
            instances.check_here(InstanceId(check.instance));
            done
        }
        Request::Loans(request) => Response::Loans(match request.protocol() {
            CallProtocol::Http => dispatcher.calls.http.lend(from, &request),
            _ => dispatcher.calls.grpc.lend(from, &request),
        }),
        Request::Settle(settle) => {
            let caller = Caller::from_wire(settle.caller.clone());
            Response::Settle(SettleAnswer { events: shards.settle(&caller, settle).await? })
        }
        Request::Truncate(request) => Response::Truncated(shards.truncate(request).await?),
        Request::Ticket(query) => {
            Response::Ticket(shards.ticket(&Caller::from_wire(query.caller.clone()), query).await?)
        }
        Request::FindIds(query) => Response::FindIds(shards.find_ids(query).await?),
        Request::FinishEvent(finish) => {
            let request = finish.request.unwrap_or_default();
            handlers.finish_here(&Caller::from_wire(finish.caller), request, finish.outputs).await.map(|()| done)?
        }
        Request::FeedMembers(query) => {
            let members = forward.feed_members(TopicId(query.topic));
            Response::FeedMembers(FeedMembersAnswer { members })
        }
        Request::Decisions(query) => Response::Decisions(DecisionsAnswer { decisions: replicas.decisions(&query) }),
        Request::DiskSpace(_) => Response::DiskSpace(DiskSpaceAnswer { free_bytes: replicas.free_bytes() }),
        Request::Scrub(request) => Response::Scrub(replicas.scrub_here(request)),
        Request::Stalls(notice) => {
            shards.stalls().announced(from, &notice);
            done
        }
        Request::Health(notice) => {
            replicas.health_reported(from, notice);
            done
        }
        Request::Traffic(request) => Response::Traffic(dispatcher.calls.grpc.stats().serve(request).await?),
        Request::RateShares(report) => Response::RateShares(dispatcher.shares.allocate(from, &report)),
        Request::HandlerStats(_) => Response::HandlerStats(HandlerStatsAnswer { stats: handlers.local_stats() }),
    })
}

#[cfg(test)]
mod tests {
    use prost::Message;
    use weft_proto::internal::v1::{
        AskDecisions, AskTicket, Caller, DeadNotice, DecisionRecord, FeedMembers, FinishEvent, Found, HandlerStats,
        Leaving, LogEnds, NodeRecord, Owned, OwnedNotice, PartitionStats, Probe, ReadIndex, RegistryCommand,
        RegistryPropose, RenewLease, Settle, Transfer,
    };
    use weft_proto::v1::{AckedRange, FinishEventRequest, HandleResponse, Settlement, Verdict};

    use super::*;

    /// Nodes of different versions exchange these requests, so their encoding must stay stable.
    #[test]
    fn requests_do_not_change() {
        let caller = Some(Caller { principal: "node:n1".into(), ..Caller::default() });
        let caller_of_handlers = caller.clone();
        let nodes = vec![NodeRecord { id: 9, name: "n9".into(), ..NodeRecord::default() }];
        let command = Some(RegistryCommand { level: 1, command: None, id: 0 });
        let partitions = vec![PartitionRef { topic: 3, partition: 4 }];
        let requests = [
            Request::Probe(Probe {}),
            Request::Found(Found { cluster_id: 77, shards: 8, replication: 3, nodes }),
            Request::RegistryPropose(RegistryPropose { command, caller: caller.clone() }),
            Request::LogEnds(LogEnds { groups: vec![1, 2], terms: vec![7, 8] }),
            Request::Dead(DeadNotice { node: 9, generation: 3 }),
            Request::Owned(OwnedNotice { owned: vec![Owned { shard: 1, epoch: 7, owner: 9 }] }),
            Request::ReadIndex(ReadIndex {}),
            Request::Transfer(Transfer { group: 1, to: 9, caller: caller.clone() }),
            Request::PartitionStats(PartitionStats {
                partitions,
                caller: caller.clone(),
                since_ms: Some(5),
                ..PartitionStats::default()
            }),
            Request::Leaving(Leaving {}),
            Request::RenewLease(RenewLease { instance: 3, caller: caller.clone(), holder: 0 }),
            Request::Settle(Settle {
                topic: 3,
                partition: 4,
                group: 5,
                ranges: vec![AckedRange { first: 6, last: 7 }],
                settlement: Settlement::Skip.into(),
                caller,
                ..Settle::default()
            }),
        ];
        let finish = FinishEventRequest {
            token: "1.2.3.4.5".into(),
            response: Some(HandleResponse { verdict: Verdict::Handled.into(), ..HandleResponse::default() }),
        };
        let of_handlers = [
            Request::FinishEvent(FinishEvent {
                request: Some(finish),
                caller: caller_of_handlers,
                outputs: Vec::new(),
            }),
            Request::HandlerStats(HandlerStats {}),
            Request::FeedMembers(FeedMembers { topic: 3 }),
        ];
        let encoded = of_handlers.map(|request| ControlRequest { request: Some(request) }.encode_to_vec());
        weft_fuzz::golden("control-requests-handlers", &encoded.concat());
        let encoded = requests.map(|request| ControlRequest { request: Some(request) }.encode_to_vec());
        weft_fuzz::golden("control-requests", &encoded.concat());
    }

    #[test]
    fn loan_messages_do_not_change() {
        use weft_proto::internal::v1::{LoanDemand, LoansRequest, LoansResponse};
        let demands = vec![LoanDemand { instance: 3, wanted: 9, held: 8, seems_serial: true }];
        let request = Some(Request::Loans(LoansRequest { protocol: CallProtocol::Http.into(), demands }));
        assert_eq!(ControlRequest { request }.encode_to_vec(), [130, 25, 12, 8, 2, 18, 8, 8, 3, 16, 9, 24, 8, 32, 1]);
        let response = Some(Response::Loans(LoansResponse { granted: vec![9] }));
        assert_eq!(ControlResponse { response }.encode_to_vec(), [130, 25, 3, 10, 1, 9]);
    }

    #[test]
    fn the_request_for_a_check_does_not_change() {
        let request = Some(Request::CheckInstance(weft_proto::internal::v1::CheckInstance { instance: 3 }));
        assert_eq!(ControlRequest { request }.encode_to_vec(), [138, 25, 2, 8, 3]);
    }

    #[test]
    fn lease_holder_messages_do_not_change() {
        let renew = Request::RenewLease(RenewLease { instance: 3, caller: None, holder: 7 });
        let release =
            Request::ReleaseLease(weft_proto::internal::v1::ReleaseLease { instance: 3, holder: 7, is_named: true });
        let [renew, release] =
            [renew, release].map(|request| ControlRequest { request: Some(request) }.encode_to_vec());
        let response =
            ControlResponse { response: Some(Response::ReleaseLease(ReleaseLeaseAnswer { is_shared: true })) };
        weft_fuzz::golden("control-lease-holders", &[renew, release, response.encode_to_vec()].concat());
    }

    #[test]
    fn disk_space_messages_do_not_change() {
        let request = ControlRequest { request: Some(Request::DiskSpace(weft_proto::internal::v1::DiskSpace {})) };
        let response = ControlResponse { response: Some(Response::DiskSpace(DiskSpaceAnswer { free_bytes: 7 })) };
        weft_fuzz::golden("control-disk-space", &[request.encode_to_vec(), response.encode_to_vec()].concat());
    }

    #[test]
    fn scrub_messages_do_not_change() {
        let request = Request::Scrub(weft_proto::internal::v1::ScrubRequest { starts: true, bytes_per_second: 7 });
        assert_eq!(ControlRequest { request: Some(request) }.encode_to_vec(), [250, 6, 4, 8, 1, 16, 7]);
        let requested = Some(v1::ScrubPass { started_ms: 9, ..Default::default() });
        let response = Response::Scrub(v1::NodeScrub { requested, damaged_segments: 2, ..Default::default() });
        assert_eq!(ControlResponse { response: Some(response) }.encode_to_vec(), [250, 6, 6, 26, 2, 8, 9, 40, 2]);
    }

    #[test]
    fn health_reports_do_not_change() {
        use weft_proto::internal::v1::{HealthNotice, LagCause, LaggingReplica, LimitReport, NodeHealth, WatchNews};

        let health = NodeHealth {
            node: 9,
            generation: 3,
            is_starting: true,
            is_disk_stalled: true,
            lagging: vec![LaggingReplica { group: 2, cause: LagCause::Behind.into(), entries: 950 }],
            fetched_bytes: 7,
            unreachable: vec![8],
            limits: vec![LimitReport { limit: "topics_max".into(), detail: "full".into() }],
            damaged: Vec::new(),
            ..Default::default()
        };
        let news = WatchNews { health: vec![health.clone()], ..WatchNews::default() };
        let request = ControlRequest {
            request: Some(Request::Health(HealthNotice { sequence: 5, health: Some(health), ..Default::default() })),
        };
        weft_fuzz::golden("control-health", &[request.encode_to_vec(), news.encode_to_vec()].concat());
    }

    #[test]
    fn verified_replicas_do_not_change() {
        let health = weft_proto::internal::v1::NodeHealth { verified_replicas: vec![3, 300], ..Default::default() };
        weft_fuzz::golden("control-verified-replicas", &health.encode_to_vec());
    }

    #[test]
    fn range_repair_messages_do_not_change() {
        use weft_proto::internal::v1::truncate_partition::Before;
        use weft_proto::internal::v1::{
            DamagedReplica, FetchRequest, FetchedRange, NodeHealth, PartitionState, RangeSource, RepairState,
            TrimPartition, TruncatePartition,
        };

        let lost = v1::OffsetGap { start: 5, end: 9 };
        let source = RangeSource {
            applied_index: 1,
            contiguous_from: 2,
            rewritten_below: 3,
            tombstones_below: 4,
            stable_offset: 5,
            aborted: vec![6],
        };
        let state = RepairState::Lost.into();
        let damaged =
            DamagedReplica { group: 1, segments: 2, topic: 3, partition: 4, first_offset: 5, last_offset: 8, state };
        let messages = [
            FetchRequest { base_offset: 5, bytes: 7, is_range: true, ..FetchRequest::default() }.encode_to_vec(),
            FetchedRange { batches: vec!["b".into()], missing_below: 9, source: Some(source) }.encode_to_vec(),
            NodeHealth { damaged: vec![damaged], ..NodeHealth::default() }.encode_to_vec(),
            TruncatePartition { topic: 3, partition: 4, before: Some(Before::Lost(lost)) }.encode_to_vec(),
            TrimPartition { lost: Some(lost), ..TrimPartition::default() }.encode_to_vec(),
            PartitionState { lost: vec![lost], ..PartitionState::default() }.encode_to_vec(),
        ];
        weft_fuzz::golden("range-repair", &messages.concat());
    }

    #[test]
    fn dead_letter_messages_do_not_change() {
        use weft_proto::internal::v1::{
            DeliverOpen, DeliverRequest, Redrive, SoleDelivery, StallNotice, deliver_request,
        };

        let copies =
            vec![Redrive { copy_topic: 9, copy_partition: 2, copy_offset: 5, origin_offset: 17, event: "e".into() }];
        let retry = Settle { settlement: Settlement::RetryParked.into(), copies, ..Settle::default() };
        let requests = [Request::Settle(retry), Request::Stalls(StallNotice { problems: vec!["stuck".into()] })];
        let requests = requests.map(|request| ControlRequest { request: Some(request) }.encode_to_vec());
        let event = Some(v1::OffsetRange { partition: 1, epoch: 2, first: 3, last: 3, dispatch: 4 });
        let frames = [
            deliver_request::Frame::Open(DeliverOpen { isolates_suspects: true, ..DeliverOpen::default() }),
            deliver_request::Frame::Sole(SoleDelivery { event, is_sole: true }),
            deliver_request::Frame::Leave(false),
        ];
        let frames = frames.map(|frame| DeliverRequest { frame: Some(frame) }.encode_to_vec());
        weft_fuzz::golden("control-dead-letters", &[requests.concat(), frames.concat()].concat());
    }

    #[test]
    fn the_opening_of_a_shared_consumer_does_not_change() {
        let open = weft_proto::internal::v1::DeliverOpen { shares_tokens: true, ..Default::default() };
        assert_eq!(open.encode_to_vec(), [0xd0, 0x16, 1]);
    }

    #[test]
    fn the_opening_of_a_key_watch_does_not_change() {
        let open = weft_proto::internal::v1::DeliverOpen { key_hash: Some(7), ..Default::default() };
        assert_eq!(open.encode_to_vec(), [0xd9, 0x0a, 7, 0, 0, 0, 0, 0, 0, 0]);
    }

    #[test]
    fn pending_event_messages_do_not_change() {
        use weft_proto::internal::v1::{DeliverReply, GroupStat, PendingQuery};

        let query = PendingQuery { topic: 3, partition: 4, group: 5, from_offset: 6, events_max: 7, failed_only: true };
        let event = v1::PendingEvent {
            partition: 4,
            offset: 6,
            key: "k".into(),
            running: true,
            holder: Some(v1::GroupMember { name: "worker-1".into(), ..v1::GroupMember::default() }),
            attempts: 2,
            next_attempt_ms: 9,
            last_error: "no".into(),
        };
        let page = v1::ListPendingEventsResponse { events: vec![event], ..Default::default() };
        let failing = Some(v1::FailingEvent { partition: 4, offset: 6, failures: 5 });
        let settle = |settlement: Settlement| Settle { settlement: settlement.into(), ..Settle::default() };
        let messages = [
            DeliverReply { pending: Some(query), ..DeliverReply::default() }.encode_to_vec(),
            ControlResponse { response: Some(Response::Pending(page)) }.encode_to_vec(),
            GroupStat { failing, ..GroupStat::default() }.encode_to_vec(),
            settle(Settlement::RetryNow).encode_to_vec(),
            settle(Settlement::Park).encode_to_vec(),
        ];
        weft_fuzz::golden("pending-events", &messages.concat());
    }

    #[test]
    fn permit_messages_do_not_change() {
        use weft_proto::internal::v1::{
            CursorState, DeliverReply, PermitRequest, PermitResponse, RatePermit, TimedCommands,
        };

        let request = PermitRequest {
            topic: 1,
            group: 2,
            shard: 3,
            epoch: 4,
            sequence: 5,
            in_flight: 6,
            wanted: 7,
            released: 11,
        };
        let response = Response::Permits(PermitResponse { granted: 8, retry_after_ms: 9 });
        let messages = [
            DeliverReply { permits: Some(request), ..DeliverReply::default() }.encode_to_vec(),
            ControlResponse { response: Some(response) }.encode_to_vec(),
            TimedCommands { rate_permits: vec![RatePermit { topic: 1, group: 2 }], ..Default::default() }
                .encode_to_vec(),
            CursorState { permitted_ms: 10, ..CursorState::default() }.encode_to_vec(),
        ];
        weft_fuzz::golden("group-permits", &messages.concat());
    }

    #[test]
    fn truncations_do_not_change() {
        use weft_proto::internal::v1::TruncatePartition;
        use weft_proto::internal::v1::truncate_partition::Before;

        let requests = [None, Some(Before::Offset(0)), Some(Before::TimeMs(9))].map(|before| {
            let request = Request::Truncate(TruncatePartition { topic: 3, partition: 4, before });
            ControlRequest { request: Some(request) }.encode_to_vec()
        });
        let truncated = Response::Truncated(v1::TruncatedPartition { partition: 4, start_offset: 7 });
        let response = ControlResponse { response: Some(truncated) }.encode_to_vec();
        weft_fuzz::golden("control-truncate", &[requests.concat(), response].concat());
    }

    #[test]
    fn seeks_do_not_change() {
        let seek = |seek, seek_ms| Settle { topic: 3, partition: 4, group: 5, seek, seek_ms, ..Settle::default() };
        let requests = [seek(Some(7), None), seek(None, Some(9))].map(Request::Settle);
        let encoded = requests.map(|request| ControlRequest { request: Some(request) }.encode_to_vec());
        weft_fuzz::golden("control-seek", &encoded.concat());
    }

    #[test]
    fn decision_messages_do_not_change() {
        let query = AskDecisions {
            since_ms: 5,
            group: Some(3),
            namespace: "default".into(),
            service: "shop.Cart".into(),
            trace: "4bf9".into(),
            peers: vec![7, 8],
            node: 9,
        };
        let record = DecisionRecord {
            at_ms: 6,
            text: "owns it".into(),
            node: 9,
            group: Some(3),
            epoch: 4,
            namespace: "default".into(),
            service: "shop.Cart".into(),
            method: "Get".into(),
            trace: "4bf9".into(),
        };
        let response =
            ControlResponse { response: Some(Response::Decisions(DecisionsAnswer { decisions: vec![record] })) };
        let request = ControlRequest { request: Some(Request::Decisions(query)) };
        weft_fuzz::golden("control-decisions", &[request.encode_to_vec(), response.encode_to_vec()].concat());
    }

    #[test]
    fn ticket_requests_do_not_change() {
        let caller = Some(Caller::default());
        let query = AskTicket { topic: 3, partition: 4, ticket: 17, cancel: true, caller, ..AskTicket::default() };
        let request = ControlRequest { request: Some(Request::Ticket(query)) };
        weft_fuzz::golden("control-ticket", &request.encode_to_vec());
        let by_id = AskTicket { id_key: vec![7; 16].into(), ..AskTicket::default() };
        weft_fuzz::golden("control-ticket-by-id", &by_id.encode_to_vec());
    }
}
