package main

import (
	"encoding/base64"
	"encoding/json"
	"errors"
	"time"

	"weft.local/weft"
)

type object map[string]any

type command struct {
	ID     int64
	Op     string
	Client string
	Target int64

	Servers         []string
	Zone            string
	SeedsOnly       bool `json:"seeds_only"`
	IgnoreRedirects bool `json:"ignore_redirects"`
	Token           string
	TokenFile       string `json:"token_file"`
	Namespace       string
	TLSCA           string `json:"tls_ca"`
	TLSCert         string `json:"tls_cert"`
	TLSKey          string `json:"tls_key"`
	Compression     bool
	TimeoutMs       int64 `json:"timeout_ms"`

	Topic         string
	Topics        []string
	Partitions    int
	Compacted     bool
	EventBytesMax int   `json:"event_bytes_max"`
	DedupWindowMs int64 `json:"dedup_window_ms"`
	Partitioner   string
	Group         string
	AckDeadlineMs int64 `json:"ack_deadline_ms"`
	MaxDeliveries int   `json:"max_deliveries"`

	Events           []jsonEvent
	Event            jsonEvent
	Ack              string
	Mode             string
	Concurrency      int
	HandlerTimeoutMs int64 `json:"handler_timeout_ms"`
	Filter           string
	Prioritize       bool
	UpdateGroup      bool   `json:"update_group"`
	MaxEvents        int    `json:"max_events"`
	MaxWaitMs        *int64 `json:"max_wait_ms"`
	Start            string
	UntilEnd         bool `json:"until_end"`

	// Key is plain text for a call, and base64 otherwise.
	Key      string
	Data     []byte
	IfOffset *uint64 `json:"if_offset"`
	IfAbsent bool    `json:"if_absent"`
	Service  string
	Address  string

	Partition      int
	Offset         *uint64
	Ticket         *uint64
	KeepResultsMs  int64 `json:"keep_results_ms"`
	TTLMs          int64 `json:"ttl_ms"`
	Try            bool
	IdempotencyKey string `json:"idempotency_key"`
	CallID         string `json:"call_id"`
	WaitMs         int64  `json:"wait_ms"`
	PageToken      string `json:"page_token"`

	running *runningCommand
	// A publish waits for predecessor before it queues its events, and then closes submitted.
	predecessor chan struct{}
	submitted   chan struct{}
}

type jsonEvent struct {
	Key         []byte            `json:"key,omitempty"`
	Data        []byte            `json:"data,omitempty"`
	JSON        json.RawMessage   `json:"json,omitempty"`
	ID          string            `json:"id,omitempty"`
	Source      string            `json:"source,omitempty"`
	Type        string            `json:"type,omitempty"`
	Subject     string            `json:"subject,omitempty"`
	ContentType string            `json:"content_type,omitempty"`
	TimeMs      int64             `json:"time_ms,omitempty"`
	Headers     map[string]string `json:"headers,omitempty"`
	RawHeaders  []jsonRawHeader   `json:"raw_headers,omitempty"`
	EmptyKey    bool              `json:"empty_key,omitempty"`
	NullData    bool              `json:"null_data,omitempty"`
	DelayMs     int64             `json:"delay_ms,omitempty"`
	Replace     bool              `json:"replace,omitempty"`
	Topic       string            `json:"topic,omitempty"`
	Partition   int               `json:"partition"`
	Offset      uint64            `json:"offset"`
	Attempt     int               `json:"attempt,omitempty"`
}

type jsonRawHeader struct {
	Name  string `json:"name"`
	Value []byte `json:"value"`
}

func (j jsonEvent) event() weft.Event {
	event := weft.Event{
		Key: j.Key, Data: j.Data, ID: j.ID, Source: j.Source, Type: j.Type, Subject: j.Subject, ContentType: j.ContentType,
		Headers: j.Headers, EmptyKey: j.EmptyKey, NullData: j.NullData, Delay: millis(j.DelayMs), Replace: j.Replace,
	}
	if j.TimeMs != 0 {
		event.Time = time.UnixMilli(j.TimeMs)
	}
	for _, header := range j.RawHeaders {
		event.RawHeaders = append(event.RawHeaders, weft.RawHeader(header))
	}
	return event
}

func toJSON(r *weft.Record, attempt int) jsonEvent {
	j := jsonEvent{
		Key: r.Key, Data: r.Data, ID: r.ID, Source: r.Source, Type: r.Type, Subject: r.Subject, ContentType: r.ContentType,
		Headers: r.Headers, EmptyKey: r.EmptyKey, NullData: r.NullData,
		Topic: r.Topic, Partition: r.Partition, Offset: r.Offset, Attempt: attempt,
	}
	if !r.Time.IsZero() {
		j.TimeMs = r.Time.UnixMilli()
	}
	for _, header := range r.RawHeaders {
		j.RawHeaders = append(j.RawHeaders, jsonRawHeader(header))
	}
	return j
}

func receiptObject(receipt weft.Receipt, err error) object {
	if err != nil {
		return object{"error": errorObject(err)}
	}
	handled := []object{}
	for _, entry := range receipt.Handled {
		handled = append(handled, object{"group": entry.Group, "outcome": entry.Outcome, "result": encode(entry.Result)})
	}
	result := object{"partition": receipt.Partition, "duplicate": receipt.Duplicate, "handled": handled}
	if receipt.HasOffset {
		result["offset"] = receipt.Offset
	}
	if receipt.Delayed {
		result["ticket"] = receipt.Ticket
	}
	return result
}

func errorObject(err error) object {
	failure := &weft.Error{Code: weft.ErrInternal, Retry: weft.RetryNever}
	errors.As(err, &failure)
	return object{"code": string(failure.Code), "retry": failure.Retry, "message": err.Error()}
}

func encode(data []byte) string { return base64.StdEncoding.EncodeToString(data) }

func millis(count int64) time.Duration { return time.Duration(count) * time.Millisecond }
