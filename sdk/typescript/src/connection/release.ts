// Rejects an old cluster, which would ignore the fields that it does not know, and report success.

import { fromBinary } from "@bufbuild/protobuf";

import { connectionLost, WeftError } from "../errors.js";
import * as pb from "../generated/weft/v1/cluster_pb.js";
import type { NodeChannel } from "./node.js";

/** The level of release 0.6.0. No earlier node can run at it, so it also proves the release. */
const FEATURE_LEVEL_MIN = 6;

/** Returns the reason not to use a node, if there is one. Never rejects. */
export async function checkRelease(node: NodeChannel, timeoutMs: number): Promise<WeftError | undefined> {
    let response: pb.Version | undefined;
    const onMessage = (message: Buffer) => void (response = fromBinary(pb.VersionSchema, message));
    const error = await node.start(pb.Cluster.method.getVersion, new Uint8Array(), onMessage, { timeoutMs }).ended;
    if (error) return error;
    if (!response?.featureLevel) return connectionLost("the node is starting");
    if (response.featureLevel >= FEATURE_LEVEL_MIN) return undefined;
    return new WeftError(
        "FEATURE_LEVEL",
        `node ${node.address} runs release ${response.version} at feature level ${response.featureLevel}, but this ` +
            `client needs level ${FEATURE_LEVEL_MIN}; upgrade all nodes to 0.6.0, then run ` +
            "`weft cluster upgrade finalize`",
    );
}
