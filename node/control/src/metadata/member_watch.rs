//! The member lists of `WatchMembers`, which also move clients away from a node that is cut off from its cluster, and from a
//! cluster that has a redirect.

use std::sync::Arc;

use futures::{Stream, stream};
use tokio::sync::watch;
use tokio::time::{Instant, timeout_at};
use weft_cluster_base::caller::Caller;
use weft_cluster_registry::access::MetadataScope;
use weft_cluster_registry::health::{ISOLATED_AFTER, isolation_error};
use weft_cluster_registry::registry::REDIRECT_DELAY;
use weft_cluster_registry::view::ClusterView;
use weft_cluster_registry::{access, operate};
use weft_proto::v1::{Error, Member, MemberState, OnRedirect, WatchMembersRequest};

use super::MetadataStore;

/// The state of one stream of member lists.
pub(super) struct MemberWatch {
    store: MetadataStore,
    views: watch::Receiver<Arc<ClusterView>>,
    caller: Caller,
    fails_over: bool,
    on_redirect: OnRedirect,
    reported: Option<Vec<Member>>,
    /// When the stream ends unless the majority returns, or the redirect ends.
    deadline: Option<Instant>,
}

impl MemberWatch {
    pub(super) fn new(store: MetadataStore, caller: Caller, request: WatchMembersRequest) -> MemberWatch {
        let mut views = store.views();
        views.mark_changed();
        let fails_over = request.heartbeat_ms > 0;
        let on_redirect = request.on_redirect();
        MemberWatch { store, views, caller, fails_over, on_redirect, reported: None, deadline: None }
    }

    pub(super) fn into_stream(self) -> impl Stream<Item = Result<Vec<Member>, Error>> + Send {
        stream::try_unfold(self, |mut watch| async move {
            watch.next().await.map(|members| members.map(|members| (members, watch)))
        })
    }

    /// Waits for a list that differs from the previous one. Returns `None` when the node stops.
    async fn next(&mut self) -> Result<Option<Vec<Member>>, Error> {
        loop {
            let changed = match self.deadline {
                Some(deadline) => timeout_at(deadline, self.views.changed()).await.map_err(|_| self.end_error())?,
                None => self.views.changed().await,
            };
            if changed.is_err() {
                return Ok(None);
            }
            let view = self.views.borrow_and_update().clone();
            let scope = access::metadata_scope(&view, &self.caller)?;
            if self.store.settled().is_err() {
                continue;
            }
            let members = if self.on_redirect != OnRedirect::Stay && view.registry.redirect().is_some() {
                if self.on_redirect == OnRedirect::Follow {
                    return Err(self.end_error());
                }
                // The client keeps only its seeds. It is not given the other cluster's nodes, because it may be a tool that
                // administers this one.
                self.deadline.get_or_insert_with(|| Instant::now() + REDIRECT_DELAY);
                Vec::new()
            } else if view.has_majority() {
                self.deadline = None;
                operate::live(&view)
            } else {
                self.deadline.get_or_insert_with(|| Instant::now() + ISOLATED_AFTER);
                // Clients of releases 1 and 2 forget every member that is not listed as alive.
                if !self.fails_over {
                    continue;
                }
                // The client may reach the members that this node cannot.
                operate::members(&view).into_iter().filter(|member| member.state() != MemberState::Left).collect()
            };
            let members = visible(members, scope);
            if self.reported.as_ref() != Some(&members) {
                self.reported = Some(members.clone());
                return Ok(Some(members));
            }
        }
    }

    fn end_error(&self) -> Error {
        self.store.view().registry.check_not_redirected().err().unwrap_or_else(isolation_error)
    }
}

fn visible(members: Vec<Member>, scope: MetadataScope) -> Vec<Member> {
    let for_failover = |Member { name, client_address, state, draining, .. }| Member {
        name,
        client_address,
        state,
        draining,
        ..Member::default()
    };
    match scope {
        MetadataScope::OwnCalls => Vec::new(),
        MetadataScope::OwnTopics => members.into_iter().map(for_failover).collect(),
        MetadataScope::OwnNamespaces | MetadataScope::Everything => members,
    }
}
