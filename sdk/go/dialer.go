package weft

import (
	"context"
	"math/rand/v2"
	"net"
	"net/http"
	"net/url"
	"slices"
	"sync"

	"google.golang.org/grpc"
)

// network is replaced in tests.
type network struct {
	lookUp func(ctx context.Context, host string) ([]string, error)
	dial   func(ctx context.Context, protocol, address string) (net.Conn, error)
	proxy  func(*http.Request) (*url.URL, error)
}

var systemNetwork = network{lookUp: net.DefaultResolver.LookupHost, dial: new(net.Dialer).DialContext, proxy: http.ProxyFromEnvironment}

// hostDialer gives each connection attempt another IP address of one host. A frozen node still accepts TCP
// connections, so net.Dialer alone would never get past it.
//
// The name is resolved only when gRPC dials, so an application's own dialer receives the name and causes no lookup.
type hostDialer struct {
	network  network
	hostPort string
	// avoided is the IP address and port that failed last.
	avoided string

	mu         sync.Mutex
	isResolved bool
	untried    []string
}

// attempt returns the dial options of one channel, and a function that returns the address that they have chosen.
func (d *hostDialer) attempt() ([]grpc.DialOption, func() string) {
	var chosen string
	remote := func() string {
		d.mu.Lock()
		defer d.mu.Unlock()
		return chosen
	}
	// A proxy resolves the name itself, and gRPC ignores proxies if it has a dialer.
	if proxy, err := d.network.proxy(&http.Request{URL: &url.URL{Scheme: "https", Host: d.hostPort}}); proxy != nil || err != nil {
		return nil, remote
	}
	dial := func(ctx context.Context, _ string) (net.Conn, error) {
		if err := d.choose(ctx, &chosen); err != nil {
			return nil, err
		}
		return d.network.dial(ctx, "tcp", remote())
	}
	return []grpc.DialOption{grpc.WithContextDialer(dial)}, remote
}

// choose sets chosen to an untried address, unless the channel already has one.
func (d *hostDialer) choose(ctx context.Context, chosen *string) error {
	d.mu.Lock()
	isResolved := d.isResolved
	d.mu.Unlock()
	var addresses []string
	if !isResolved {
		var err error
		if addresses, err = d.resolve(ctx); err != nil {
			return err
		}
	}

	d.mu.Lock()
	defer d.mu.Unlock()
	if !d.isResolved {
		d.isResolved = true
		d.untried = addresses
	}
	if *chosen == "" && len(d.untried) > 0 {
		*chosen = d.untried[0]
		d.untried = d.untried[1:]
	}
	return nil
}

func (d *hostDialer) resolve(ctx context.Context) ([]string, error) {
	host, port, err := net.SplitHostPort(d.hostPort)
	if err != nil {
		return nil, err
	}
	hosts, err := d.network.lookUp(ctx, host)
	var addresses []string
	for _, ip := range hosts {
		addresses = append(addresses, net.JoinHostPort(ip, port))
	}
	return moveToEnd(shuffled(addresses), d.avoided), err
}

func (d *hostDialer) hasUntried() bool {
	d.mu.Lock()
	defer d.mu.Unlock()
	return len(d.untried) > 0
}

func shuffled(addresses []string) []string {
	addresses = slices.Clone(addresses)
	rand.Shuffle(len(addresses), func(i, j int) { addresses[i], addresses[j] = addresses[j], addresses[i] })
	return addresses
}

func moveToEnd(addresses []string, address string) []string {
	if index := slices.Index(addresses, address); index >= 0 {
		return append(slices.Delete(addresses, index, index+1), address)
	}
	return addresses
}
