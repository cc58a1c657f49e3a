//! The HTTP routes of Weft's own API.
//!
//! Each resource has a path, such as `/v1/topics/{name}`. GET reads, POST creates, PATCH updates the fields in the body,
//! and DELETE deletes. Other operations use POST with a verb after a colon, such as `/v1/schedules/{name}:fire`.

use crate::api::Route;

/// The protobuf package of the API's services.
pub const PACKAGE: &str = "weft.v1";

/// The route table.
pub const ROUTES: &[Route] = &[
    Route::get("/v1/topics", "Topics/ListTopics"),
    Route::post("/v1/topics", "Topics/CreateTopic"),
    Route::get("/v1/topics/{name}", "Topics/DescribeTopic"),
    Route::patch("/v1/topics/{name}", "Topics/ConfigureTopic"),
    Route::delete("/v1/topics/{name}", "Topics/DeleteTopic"),
    Route::post("/v1/topics/{name}:truncate", "Topics/TruncateTopic"),
    Route::post("/v1/topics/{name}:accept-loss", "Topics/AcceptLoss"),
    Route::get("/v1/topics/{topic}/flow", "Topics/DescribeFlow"),
    Route::get("/v1/schemas", "Schemas/ListSchemas"),
    Route::get("/v1/topics/{topic}/schema", "Schemas/DescribeSchema"),
    Route::put("/v1/topics/{topic}/schema", "Schemas/SetSchema"),
    Route::delete("/v1/topics/{topic}/schema", "Schemas/DeleteSchema"),
    Route::post("/v1/topics/{topic}/schema:check", "Schemas/CheckSchema"),
    Route::post("/v1/topics/{topic}:publish", "Events/Publish"),
    Route::post("/v1/topics/{topic}:request", "Events/Request"),
    Route::post("/v1/topics/{topic}:lookup", "Events/GetKey"),
    Route::post("/v1/replies", "Events/Reply"),
    Route::post("/v1/producers", "Events/OpenProducer"),
    Route::get("/v1/groups", "Topics/ListGroups"),
    Route::get("/v1/topics/{topic}/groups", "Topics/ListGroups")
        .named("ListGroupsOfTopic", "Lists the consumer groups of a topic, by name."),
    Route::post("/v1/topics/{topic}/groups", "Topics/CreateGroup"),
    Route::get("/v1/topics/{topic}/groups/{group}", "Topics/DescribeGroup"),
    Route::patch("/v1/topics/{topic}/groups/{group}", "Topics/ConfigureGroup").of_field("settings"),
    Route::delete("/v1/topics/{topic}/groups/{group}", "Topics/DeleteGroup"),
    Route::get("/v1/topics/{topic}/groups/{group}/pending", "Topics/ListPendingEvents"),
    Route::get("/v1/topics/{topic}/groups/{group}/job", "Topics/DescribeJob"),
    Route::post("/v1/topics/{topic}/groups/{group}/job:cancel", "Topics/CancelJob"),
    Route::post("/v1/topics/{topic}/groups/{group}:settle", "Topics/SettleEvents"),
    Route::post("/v1/topics/{topic}/groups/{group}:seek", "Topics/SeekGroup"),
    Route::get("/v1/kafka-groups", "KafkaGroups/ListKafkaGroups"),
    Route::get("/v1/kafka-groups/{name}", "KafkaGroups/DescribeKafkaGroup"),
    Route::post("/v1/kafka-groups/{name}/offsets", "KafkaGroups/SetKafkaGroupOffsets"),
    Route::delete("/v1/kafka-groups/{name}", "KafkaGroups/DeleteKafkaGroup"),
    Route::get("/v1/kafka-transactions", "KafkaTransactions/ListKafkaTransactions"),
    Route::post("/v1/kafka-transactions/{transactional_id}:abort", "KafkaTransactions/AbortKafkaTransaction"),
    Route::put("/v1/topics/{topic}/groups/{group}/handler", "Handlers/BindHandler"),
    Route::delete("/v1/topics/{topic}/groups/{group}/handler", "Handlers/UnbindHandler"),
    Route::get("/v1/handlers", "Handlers/ListHandlers"),
    Route::post("/v1/handlers:finish", "Handlers/FinishEvent"),
    Route::get("/v1/topics/{topic}/partitions/{partition}/tickets/{ticket}", "Schedules/DescribeTicket"),
    Route::delete("/v1/topics/{topic}/partitions/{partition}/tickets/{ticket}", "Schedules/CancelTicket"),
    Route::get("/v1/topics/{topic}/delayed", "Schedules/ListDelayedEvents"),
    Route::delete("/v1/topics/{topic}/delayed/{id}", "Schedules/CancelDelayedEvent"),
    Route::get("/v1/schedules", "Schedules/ListSchedules"),
    Route::post("/v1/schedules", "Schedules/CreateSchedule").of_field("schedule"),
    Route::get("/v1/schedules/{name}", "Schedules/DescribeSchedule"),
    Route::delete("/v1/schedules/{name}", "Schedules/DeleteSchedule"),
    Route::post("/v1/schedules/{name}:pause", "Schedules/PauseSchedule").fixed("paused", "true"),
    Route::post("/v1/schedules/{name}:resume", "Schedules/PauseSchedule")
        .fixed("paused", "false")
        .named("ResumeSchedule", "Resumes a paused schedule. Missed ticks are skipped."),
    Route::post("/v1/schedules/{name}:fire", "Schedules/FireSchedule"),
    Route::get("/v1/services", "Services/ListServices"),
    Route::get("/v1/services/{service}", "Services/DescribeService"),
    Route::patch("/v1/services/{service}", "Services/ConfigureService"),
    Route::get("/v1/services/{service}/instances", "Services/DescribeService")
        .named("ListInstances", "Lists the instances of a service, with their health."),
    Route::post("/v1/services/{service}/instances", "Services/RegisterInstance"),
    Route::delete("/v1/services/{service}/instances/{address}", "Services/DeregisterInstance"),
    Route::post("/v1/instances/{instance}:renew", "Services/RenewInstance"),
    Route::delete("/v1/instances/{instance}", "Services/DeregisterInstance")
        .named("DeregisterInstanceById", "Deregisters an instance by its ID."),
    Route::get("/v1/services/{service}/slots", "Ownership/DescribeSlots"),
    Route::get("/v1/instances/{instance}/slots:watch", "Ownership/WatchSlots"),
    Route::post("/v1/calls", "Calls/SubmitCall"),
    Route::get("/v1/calls/{id}", "Calls/GetCall"),
    Route::delete("/v1/calls/{id}", "Calls/CancelCall"),
    Route::get("/v1/services/{service}/calls:failed", "Calls/ListFailedCalls"),
    Route::post("/v1/calls:redrive", "Calls/RedriveCall"),
    Route::get("/v1/traffic", "Traffic/GetTraffic"),
    Route::get("/v1/services/{service}/traffic", "Traffic/GetTraffic")
        .named("GetServiceTraffic", "Returns the call statistics of a service, its subsets and its instances."),
    Route::get("/v1/services/{service}/calls:tap", "Traffic/TapService"),
    Route::get("/v1/roles", "Access/ListRoles"),
    Route::get("/v1/roles:suggest", "Traffic/SuggestRoles"),
    Route::get("/v1/roles:trial", "Traffic/ListTrialDenials"),
    Route::put("/v1/roles/{name}", "Access/SetRole"),
    Route::delete("/v1/roles/{name}", "Access/DeleteRole"),
    Route::get("/v1/grants", "Access/ListGrants"),
    Route::post("/v1/grants", "Access/GrantRole"),
    Route::delete("/v1/roles/{role}/grants/{to}", "Access/RevokeRole"),
    Route::get("/v1/tokens", "Access/ListTokens"),
    Route::post("/v1/tokens", "Access/CreateToken"),
    Route::delete("/v1/tokens/{id}", "Access/RevokeToken"),
    Route::get("/v1/users", "Access/ListUsers"),
    Route::put("/v1/users/{name}", "Access/SetUser"),
    Route::delete("/v1/users/{name}", "Access/DeleteUser"),
    Route::post("/v1/cluster:setAccessMode", "Access/SetAccessMode"),
    Route::get("/v1/quotas", "Access/ListQuotas"),
    Route::put("/v1/quotas/{namespace}", "Access/SetQuota"),
    Route::get("/v1/version", "Cluster/GetVersion"),
    Route::get("/v1/cluster", "Cluster/GetStatus"),
    Route::post("/v1/cluster:rebalance", "Cluster/Rebalance"),
    Route::post("/v1/cluster:finalize", "Cluster/FinalizeUpgrade"),
    Route::get("/v1/cluster/members", "Cluster/ListMembers"),
    Route::get("/v1/cluster/members:watch", "Cluster/WatchMembers"),
    Route::get("/v1/cluster/members/{node}:check-stop", "Cluster/CheckNodeStop"),
    Route::post("/v1/cluster/members/{node}:drain", "Cluster/DrainNode"),
    Route::post("/v1/cluster/members/{node}:undrain", "Cluster/DrainNode")
        .fixed("undo", "true")
        .named("UndrainNode", "Cancels the drain of a node."),
    Route::delete("/v1/cluster/members/{node}", "Cluster/RemoveNode"),
    Route::get("/v1/cluster/shards", "Cluster/ListShards"),
    Route::post("/v1/cluster/shards/{shard}:transfer", "Cluster/TransferShard"),
    Route::post("/v1/cluster/shards/{shard}:move", "Cluster/MoveReplica"),
    Route::patch("/v1/cluster/placement", "Cluster/ConfigurePlacement"),
    Route::post("/v1/cluster/scrubs", "Cluster/StartScrub"),
    Route::get("/v1/cluster/scrubs", "Cluster/ListScrubs"),
    Route::get("/v1/cluster/decisions", "Cluster/ListDecisions"),
];

/// Methods without a route, each with the reason.
pub const UNROUTED_METHODS: &[(&str, &str)] = &[
    ("Events/PublishStream", "a stream of requests: /v1/topics/{topic}/events takes batches"),
    ("Events/Subscribe", "a stream of requests: /v1/topics/{topic}/events and a group's own paths serve subscribers"),
    ("Access/ExportUsers", "a step of a backup: use `weft backup`"),
    ("Access/RestoreUsers", "a step of a restore: use `weft backup`"),
    ("Backups/ExportPartition", "it returns packed batches: use `weft backup`"),
    ("Backups/TakeCut", "a step of a backup: use `weft backup`"),
    ("Backups/ReadCut", "a step of a backup: use `weft backup`"),
    ("Backups/HoldRetention", "a step of a backup: use `weft backup`"),
    ("Backups/ExportTokens", "a step of a backup: use `weft backup`"),
    ("Backups/RecordBackup", "a step of a backup: use `weft backup`"),
    ("Backups/RestoreTokens", "a step of a restore: use `weft backup`"),
    ("Backups/RestoreHistories", "a step of a restore: use `weft backup`"),
    ("Backups/RestoreTopic", "a step of a restore: use `weft backup`"),
    ("Backups/RestoreTopics", "a step of a restore: use `weft backup`"),
    ("Backups/RestorePartition", "it takes packed batches: use `weft backup`"),
    ("Backups/ChangeMirror", "a step of a mirror: use `weft mirror`"),
    ("Backups/MirrorPartition", "it takes packed batches: use `weft mirror`"),
    ("Backups/SetWriteMode", "a step of a planned switch: use `weft mirror`"),
    ("Backups/ExportProducers", "a step of a planned switch: use `weft mirror`"),
    ("Backups/RestoreTransactionalIds", "a step of a planned switch: use `weft mirror`"),
    ("EventHandler/Handle", "it is implemented by handlers, not by nodes"),
    ("EventHandler/HandleBatch", "it is implemented by handlers, not by nodes"),
];

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use prost_reflect::DescriptorPool;

    use super::*;
    use crate::{Api, Operation, RouteError};

    #[test]
    fn every_method_of_the_api_has_a_route_or_a_reason() {
        let pool = DescriptorPool::decode(weft_proto::v1::DESCRIPTORS).expect("good descriptors");
        let api = Api::new(&pool, PACKAGE, ROUTES).expect("all methods and fields are there");
        let served: BTreeSet<String> = api.operations().map(|operation| operation.route.rpc.to_owned()).collect();
        let elsewhere: BTreeSet<String> = UNROUTED_METHODS.iter().map(|(rpc, _)| (*rpc).to_owned()).collect();
        let methods = pool.services().flat_map(|service| {
            let rpcs: Vec<_> = service.methods().map(|rpc| format!("{}/{}", service.name(), rpc.name())).collect();
            rpcs
        });
        let methods: BTreeSet<String> = methods.collect();
        assert_eq!(served.union(&elsewhere).cloned().collect::<BTreeSet<_>>(), methods);
        assert_eq!(served.intersection(&elsewhere).count(), 0);
        let names: BTreeSet<&str> = api.operations().map(|operation| operation.name()).collect();
        assert_eq!(names.len(), ROUTES.len(), "a name stands for one operation");
    }

    #[test]
    fn the_page_has_every_route() {
        let pool = DescriptorPool::decode(weft_proto::v1::DESCRIPTORS).expect("good descriptors");
        let api = Api::new(&pool, PACKAGE, ROUTES).expect("all methods and fields are there");
        let mut table = "| Request | Method | Description |\n|---|---|---|\n".to_owned();
        for route in ROUTES {
            let is_it =
                |operation: &&Operation| (operation.route.path, operation.route.method) == (route.path, route.method);
            let operation = api.operations().find(is_it).expect("it is there");
            table += &format!("| `{} {}` | `{}` | {} |\n", route.method, route.path, route.rpc, operation.summary());
        }
        let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/reference/json-api.md");
        let page = std::fs::read_to_string(path).expect("docs/reference/json-api.md");
        let start =
            page.find("| Request | Method").or_else(|| page.find("## Requests")).expect("a place for the table");
        let end = page.find("## Requests").expect("what follows the table");
        let wanted = format!("{}{table}\n{}", &page[..start], &page[end..]);
        if std::env::var_os("WEFT_BLESS").is_some() {
            std::fs::write(path, &wanted).expect("write docs/reference/json-api.md");
        }
        let page = std::fs::read_to_string(path).expect("docs/reference/json-api.md");
        assert_eq!(page, wanted, "WEFT_BLESS=1 cargo xtask unit transcode regenerates it");
    }

    #[test]
    fn distinguishes_verbs_from_names_with_a_colon() {
        let pool = DescriptorPool::decode(weft_proto::v1::DESCRIPTORS).expect("good descriptors");
        let api = Api::new(&pool, PACKAGE, ROUTES).expect("all methods and fields are there");
        let name = |method, path| api.find(method, path).map(|found| found.operation.name().to_owned());
        assert_eq!(name("GET", "/v1/services/thrift:Cart").as_deref(), Ok("DescribeService"));
        assert_eq!(name("POST", "/v1/schedules/nightly:fire").as_deref(), Ok("FireSchedule"));
        assert_eq!(name("GET", "/v1/cluster/members:watch").as_deref(), Ok("WatchMembers"));
        assert_eq!(name("GET", "/v1/topic"), Err(RouteError::Path));
        assert_eq!(name("PUT", "/v1/topics"), Err(RouteError::Method(vec!["GET", "POST"])));
    }
}
