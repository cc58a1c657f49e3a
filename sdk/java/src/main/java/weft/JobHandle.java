package weft;

import io.grpc.Deadline;
import io.grpc.MethodDescriptor;
import java.time.Duration;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.TimeUnit;
import weft.v1.Job;
import weft.v1.JobRequest;
import weft.v1.JobState;
import weft.v1.TopicsGrpc;

/**
 * Names a job: one event in one consumer group. Created by {@link WeftClient#job} and {@link
 * WeftClient#jobWithId}.
 *
 * <p>Its futures fail with {@code NOT_FOUND} if the event is unknown. A job has a result if its
 * group has {@code setKeepResultsMs}.
 */
public final class JobHandle {
  private static final int POLL_MS_MAX = 5000;

  private final WeftClient client;
  private final JobRequest request;

  JobHandle(WeftClient client, String topic, String group, JobRequest.Builder job) {
    this.client = client;
    request = job.setTopic(topic).setGroup(group).setNamespace(client.namespace()).build();
  }

  /** Returns the job in its current state. */
  public CompletableFuture<Job> describe() {
    return send(TopicsGrpc.getDescribeJobMethod(), 0);
  }

  /** Returns the job once it has ended, or in its current state after the timeout. */
  public CompletableFuture<Job> await(Duration timeout) {
    CompletableFuture<Job> result = new CompletableFuture<>();
    poll(Deadline.after(Errors.timeoutMs(timeout), TimeUnit.MILLISECONDS), result);
    return result;
  }

  /**
   * Cancels the job unless it has ended, and returns it. Its running delivery becomes stale. A
   * delayed event is cancelled for all groups.
   */
  public CompletableFuture<Job> cancel() {
    return send(TopicsGrpc.getCancelJobMethod(), 0);
  }

  private void poll(Deadline deadline, CompletableFuture<Job> result) {
    int waitMs = Math.clamp(deadline.timeRemaining(TimeUnit.MILLISECONDS), 1, POLL_MS_MAX);
    send(TopicsGrpc.getDescribeJobMethod(), waitMs)
        .whenComplete((job, error) -> {
          if (error != null) {
            result.completeExceptionally(error);
          } else if (job.getStateValue() >= JobState.JOB_STATE_DONE_VALUE || deadline.isExpired()) {
            result.complete(job);
          } else if (!result.isDone()) {
            poll(deadline, result);
          }
        });
  }

  private CompletableFuture<Job> send(MethodDescriptor<JobRequest, Job> method, int waitMs) {
    JobRequest waiting = request.toBuilder().setWaitMs(waitMs).build();
    long limitMs = (long) waitMs + client.requestTimeoutMs();
    return client.connections.loop.expose(
        UnaryCall.idempotent(client.connections, method, waiting, limitMs).start());
  }
}
