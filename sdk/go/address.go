package weft

import (
	"net/netip"
	"strconv"
	"strings"
)

// serverAddress is a parsed seed. The scheme is "http", "https" or empty.
type serverAddress struct {
	scheme   string
	hostPort string
}

// parseAddress accepts host:port, optionally after http:// or https://. An IPv6 host needs brackets.
func parseAddress(text string) (serverAddress, *Error) {
	address := serverAddress{hostPort: strings.TrimRight(strings.TrimSpace(text), "/")}
	for _, scheme := range []string{"https", "http"} {
		if rest, found := strings.CutPrefix(address.hostPort, scheme+"://"); found {
			address = serverAddress{scheme: scheme, hostPort: rest}
			break
		}
	}

	problem := ""
	if colon := strings.LastIndexByte(address.hostPort, ':'); colon < 0 {
		problem = "has no port"
	} else if port, err := strconv.ParseUint(address.hostPort[colon+1:], 10, 16); err != nil || port == 0 {
		problem = "has no port from 1 to 65535"
	} else if !isHost(address.hostPort[:colon]) {
		problem = "has an invalid host"
	}
	if problem != "" {
		return serverAddress{}, invalidArgument("server address %q %s; write host:port, such as %s", text, problem, defaultServer)
	}
	return address, nil
}

func isHost(host string) bool {
	if strings.HasPrefix(host, "[") && strings.HasSuffix(host, "]") {
		ip, err := netip.ParseAddr(host[1 : len(host)-1])
		return err == nil && ip.Is6() && ip.Zone() == ""
	}
	return host != "" && !strings.ContainsAny(host, `/,@[]?#":`) && isVisibleASCII(host)
}

func isVisibleASCII(text string) bool {
	return !strings.ContainsFunc(text, func(r rune) bool { return r <= ' ' || r > '~' })
}
