// The generated messages and services of the whole API, for `client.rpc`.

export * from "./generated/weft/v1/access_pb.js";
export * from "./generated/weft/v1/backups_pb.js";
export * from "./generated/weft/v1/calls_pb.js";
export * from "./generated/weft/v1/cluster_pb.js";
export * from "./generated/weft/v1/errors_pb.js";
export * from "./generated/weft/v1/events_pb.js";
export * from "./generated/weft/v1/handlers_pb.js";
export * from "./generated/weft/v1/kafka_pb.js";
export * from "./generated/weft/v1/ownership_pb.js";
export * from "./generated/weft/v1/policies_pb.js";
export * from "./generated/weft/v1/schedules_pb.js";
export * from "./generated/weft/v1/schemas_pb.js";
export * from "./generated/weft/v1/services_pb.js";
export * from "./generated/weft/v1/traffic_pb.js";
