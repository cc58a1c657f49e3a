package weft

import (
	"context"
	"time"

	"google.golang.org/protobuf/proto"

	"weft.local/weft/weftv1"
)

// JobHandle names a job: one event in one consumer group. Its methods fail with [ErrNotFound] if the event is unknown.
// A job has a Result if its group has [WithKeepResults].
type JobHandle struct {
	client  *Client
	request *weftv1.JobRequest
}

// Job names the job of a published event in a group. A receipt of [AckAccepted] names none.
func (c *Client) Job(topic, group string, receipt Receipt) *JobHandle {
	request := &weftv1.JobRequest{Topic: topic, Namespace: c.config.namespace, Group: group, Partition: toUint32(receipt.Partition)}
	if receipt.HasOffset {
		request.Offset = new(receipt.Offset)
	} else if receipt.Delayed {
		request.Ticket = new(receipt.Ticket)
	}
	return &JobHandle{c, request}
}

// JobWithID names a job by its event's Source, which can be empty, and ID. Only delayed and recent events are found in
// this way.
func (c *Client) JobWithID(topic, group, source, id string) *JobHandle {
	return &JobHandle{c, &weftv1.JobRequest{Topic: topic, Namespace: c.config.namespace, Group: group, Source: source, Id: id}}
}

// Describe returns the job in its current state.
func (j *JobHandle) Describe(ctx context.Context) (*weftv1.Job, error) {
	return j.stub().DescribeJob(ctx, j.request)
}

// Wait returns the job once it has ended, or in its current state after timeout. It fails if ctx ends first.
func (j *JobHandle) Wait(ctx context.Context, timeout time.Duration) (*weftv1.Job, error) {
	began := time.Now()
	request := proto.CloneOf(j.request)
	for {
		request.WaitMs = toMillis(min(max(timeout-time.Since(began), 0), callPollMax))
		polling, cancel := context.WithTimeout(ctx, callPollMax+j.client.config.requestTimeout)
		job, err := j.stub().DescribeJob(polling, request)
		cancel()
		if err != nil || job.State >= weftv1.JobState_JOB_STATE_DONE || time.Since(began) >= timeout {
			return job, err
		}
	}
}

// Cancel cancels the job unless it has ended, and returns it. Its running delivery becomes stale. A delayed event is
// cancelled for all groups.
func (j *JobHandle) Cancel(ctx context.Context) (*weftv1.Job, error) {
	return j.stub().CancelJob(ctx, j.request)
}

func (j *JobHandle) stub() weftv1.TopicsClient { return weftv1.NewTopicsClient(j.client.idempotent()) }
