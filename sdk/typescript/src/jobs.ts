import type { MessageInitShape } from "@bufbuild/protobuf";

import type { Connection } from "./connection/connection.js";
import { type CallOptions, unary } from "./connection/requests.js";
import type { WaitOptions } from "./deadline.js";
import { checkInteger, checkOptions } from "./errors.js";
import * as pb from "./generated/weft/v1/events_pb.js";

const POLL_MS_MAX = 5000;

/**
 * Names a job: one event in one consumer group. Its methods reject with `NOT_FOUND` if the event is unknown. A job has
 * a `result` if its group has `keepResultsMs`.
 *
 * @example
 * const receipt = await client.publish("reports", "2026");
 * const { state, result } = await client.groups.job("reports", "render", receipt).wait({ timeoutMs: 30_000 });
 */
export class JobHandle {
    /** @internal */
    constructor(
        private readonly connection: Connection,
        private readonly request: Omit<MessageInitShape<typeof pb.JobRequestSchema>, "$typeName">,
    ) {}

    /** Returns the job in its current state. */
    describe(options: CallOptions = {}): Promise<pb.Job> {
        return unary(this.connection, pb.Topics.method.describeJob, this.request, { ...options, idempotent: true });
    }

    /** Returns the job once it has ended, or in its current state after `timeoutMs`. */
    async wait(options: WaitOptions = {}): Promise<pb.Job> {
        checkOptions(options);
        this.connection.warnOfUnknown("call", options);
        const { signal, timeoutMs } = options;
        const limitMs = timeoutMs === undefined ? Infinity : checkInteger("timeoutMs", timeoutMs, 0);
        const deadline = performance.now() + limitMs;
        for (;;) {
            const waitMs = Math.ceil(Math.min(Math.max(deadline - performance.now(), 0), POLL_MS_MAX));
            const pollMs = Math.min(waitMs + this.connection.settings.timeoutMs, 2 ** 31 - 1);
            const limits = { signal, timeoutMs: pollMs, idempotent: true };
            const job = await unary(this.connection, pb.Topics.method.describeJob, { ...this.request, waitMs }, limits);
            if (job.state >= pb.JobState.DONE || performance.now() >= deadline) return job;
        }
    }

    /**
     * Cancels the job unless it has ended, and returns it. The signal of its running delivery is aborted. A delayed
     * event is cancelled for all groups.
     */
    cancel(options: CallOptions = {}): Promise<pb.Job> {
        return unary(this.connection, pb.Topics.method.cancelJob, this.request, { ...options, idempotent: true });
    }
}
