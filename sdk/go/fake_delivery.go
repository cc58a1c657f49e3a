package weft

import "time"

// Settlement records how a handler has settled a delivery from [NewFakeDelivery]. At most one of its flags
// is set, by the first call. Read it after the handler has returned.
type Settlement struct {
	Acked, Nacked, Postponed, Parked bool
	// Result and Outputs are those of the ack.
	Result  []byte
	Outputs []Output
	// Delay is that of the nack or postponement, and Reason that of the nack or park.
	Delay  time.Duration
	Reason string
}

// NewFakeDelivery returns the first delivery of an event for a unit test of a handler, which needs no cluster. Set its
// Topic or Attempt if the handler reads them.
func NewFakeDelivery(event Event) (*Delivery, *Settlement) {
	settlement := &Settlement{}
	return &Delivery{Event: event, Topic: "test", Attempt: 1, fake: settlement}, settlement
}

// record keeps the first settlement. A delivery that a test has built by itself has nowhere to keep it.
func (s *Settlement) record(settlement Settlement) error {
	switch {
	case s == nil:
	case !s.Acked && !s.Nacked && !s.Postponed && !s.Parked:
		*s = settlement
	case len(settlement.Outputs) > 0 || len(settlement.Result) > 0:
		return errSettled
	}
	return nil
}
