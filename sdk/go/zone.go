package weft

import (
	"slices"

	"weft.local/weft/weftv1"
)

const (
	// zoneReturnMessages of the member stream, about 10 seconds, pass before a client first returns to its zone.
	zoneReturnMessages = 20
	// Each attempt interrupts the client's streams, and the advertised addresses may be unreachable.
	zoneBackoffFactor = 8
	// zoneAddressesTriedMax bounds the delay that unreachable addresses add to a connection.
	zoneAddressesTriedMax = 2
)

var errOtherZone = newError(ErrUnreachable, RetryIfIdempotent, "the client is returning to its zone")

// zonePreference decides when a client leaves its node for one in its own zone.
type zonePreference struct {
	addresses    []string
	messagesLeft int64
	interval     int64
}

func (z *zonePreference) learn(zone string, members []*weftv1.Member) {
	z.addresses = nil
	for _, member := range members {
		if zone == "" || member.Zone != zone || member.State != weftv1.MemberState_MEMBER_STATE_ALIVE {
			continue
		}
		if address, err := parseAddress(member.ClientAddress); err == nil {
			z.addresses = append(z.addresses, address.hostPort)
		}
	}
}

// order puts some nodes of the zone before the other addresses.
func (z *zonePreference) order(addresses []string) []string {
	first := shuffled(z.addresses)[:min(len(z.addresses), zoneAddressesTriedMax)]
	isFirst := func(address string) bool { return slices.Contains(first, address) }
	return slices.Concat(first, slices.DeleteFunc(addresses, isFirst))
}

// shouldLeave counts a message from the node at address, and reports whether to leave that node.
func (z *zonePreference) shouldLeave(address string) bool {
	switch {
	case len(z.addresses) == 0 || slices.Contains(z.addresses, address):
		z.interval = zoneReturnMessages
		z.messagesLeft = zoneReturnMessages
		return false
	case z.messagesLeft > 0:
		z.messagesLeft--
		return false
	default:
		z.interval = max(z.interval, zoneReturnMessages) * zoneBackoffFactor
		z.messagesLeft = z.interval
		return true
	}
}
