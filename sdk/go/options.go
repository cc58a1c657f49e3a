package weft

import (
	"cmp"
	"crypto/tls"
	"log/slog"
	"math"
	"os"
	"slices"
	"strings"
	"time"

	"google.golang.org/grpc"
)

const defaultServer = "127.0.0.1:7400"

// Option configures a [Client]. Options override environment variables.
type Option func(*clientConfig)

type clientConfig struct {
	servers          []string
	seedsOnly        bool
	ignoresRedirects bool
	zone             string
	namespace        string
	token            string
	tokenFile        string
	tls              *tls.Config
	caFile           string
	certFile         string
	keyFile          string
	requestTimeout   time.Duration
	closeTimeout     time.Duration
	hasCloseTimeout  bool
	logger           *slog.Logger
	propagator       Propagator
	dialOptions      []grpc.DialOption
	onState          func(State, error)
	network          network

	// seeds and useTLS are derived from the fields above.
	seeds  []string
	useTLS bool
}

// WithServers sets the seed nodes as host:port. They are tried in random order, and so are the IP addresses of a
// name. The prefix https:// enables TLS. Defaults to the comma-separated list in WEFT_SERVER, or 127.0.0.1:7400.
func WithServers(addresses ...string) Option {
	return func(c *clientConfig) { c.servers = addresses }
}

// WithSeedsOnly disables member discovery. Use it if the addresses that nodes advertise are unreachable.
func WithSeedsOnly() Option { return func(c *clientConfig) { c.seedsOnly = true } }

// WithIgnoreRedirects stays with this cluster after a switch to its standby, as a tool that administers it must. By
// default, the client moves to the standby.
func WithIgnoreRedirects() Option { return func(c *clientConfig) { c.ignoresRedirects = true } }

// WithZone prefers the nodes in a zone, so that reads do not cross zones. It has no effect with [WithSeedsOnly].
// Defaults to WEFT_ZONE.
func WithZone(zone string) Option { return func(c *clientConfig) { c.zone = zone } }

// WithNamespace sets the namespace of topics and services. Defaults to that of the client's agent, or else to
// "default".
func WithNamespace(name string) Option { return func(c *clientConfig) { c.namespace = name } }

// WithToken sets the authentication token. Defaults to WEFT_TOKEN.
func WithToken(token string) Option {
	return func(c *clientConfig) {
		c.token = token
		c.tokenFile = ""
	}
}

// WithTokenFile reads the token from a file, and picks up changes within a second. Defaults to WEFT_TOKEN_FILE.
func WithTokenFile(path string) Option {
	return func(c *clientConfig) {
		c.token = ""
		c.tokenFile = path
	}
}

// WithTLSCA enables TLS and trusts only the CAs in a PEM file, which is read again for each connection. Defaults to
// WEFT_TLS_CA.
func WithTLSCA(path string) Option { return func(c *clientConfig) { c.caFile = path } }

// WithTLSCertificate enables TLS with a client certificate. Defaults to WEFT_TLS_CERT and WEFT_TLS_KEY. The PEM files
// are read again for each connection.
func WithTLSCertificate(certPath, keyPath string) Option {
	return func(c *clientConfig) {
		c.certFile = certPath
		c.keyFile = keyPath
	}
}

// WithTLSConfig enables TLS with a complete configuration, which replaces the other TLS settings.
func WithTLSConfig(config *tls.Config) Option { return func(c *clientConfig) { c.tls = config } }

// WithRequestTimeout bounds Connect and requests such as CreateTopic, with their retries, if their context has no
// deadline. Defaults to 10 seconds.
func WithRequestTimeout(timeout time.Duration) Option {
	return func(c *clientConfig) { c.requestTimeout = timeout }
}

// WithCloseTimeout bounds each wait of a graceful close: for running handlers, for acks and for receipts. Defaults to
// 10 seconds, but the default does not apply to handlers when the context of [Client.Consume] ends.
func WithCloseTimeout(timeout time.Duration) Option {
	return func(c *clientConfig) { c.closeTimeout, c.hasCloseTimeout = timeout, true }
}

// WithLogger sets the logger for failovers, retries and failed handlers. Defaults to [slog.Default].
func WithLogger(logger *slog.Logger) Option { return func(c *clientConfig) { c.logger = logger } }

// WithDialOptions adds gRPC options to each connection, such as a stats handler.
func WithDialOptions(options ...grpc.DialOption) Option {
	return func(c *clientConfig) { c.dialOptions = append(c.dialOptions, options...) }
}

func newClientConfig(options []Option) (*clientConfig, *Error) {
	config := &clientConfig{
		zone:           os.Getenv("WEFT_ZONE"),
		token:          os.Getenv("WEFT_TOKEN"),
		tokenFile:      os.Getenv("WEFT_TOKEN_FILE"),
		caFile:         os.Getenv("WEFT_TLS_CA"),
		certFile:       os.Getenv("WEFT_TLS_CERT"),
		keyFile:        os.Getenv("WEFT_TLS_KEY"),
		requestTimeout: 10 * time.Second,
		closeTimeout:   10 * time.Second,
		network:        systemNetwork,
	}
	for _, option := range options {
		option(config)
	}
	config.logger = cmp.Or(config.logger, slog.Default())
	switch {
	case config.requestTimeout <= 0 || config.closeTimeout <= 0:
		return nil, invalidArgument("WithRequestTimeout and WithCloseTimeout need a positive duration")
	case !isVisibleASCII(config.namespace):
		return nil, invalidArgument("namespace %q is invalid; use letters, digits, '.', '_' and '-'", config.namespace)
	case config.tls == nil && (config.certFile == "") != (config.keyFile == ""):
		return nil, invalidArgument("a client certificate needs both files; set WEFT_TLS_CERT and WEFT_TLS_KEY")
	}
	return config, config.parseServers()
}

func (c *clientConfig) parseServers() *Error {
	list := cmp.Or(os.Getenv("WEFT_SERVER"), defaultServer)
	if len(c.servers) > 0 {
		list = strings.Join(c.servers, ",")
	}

	schemes := map[string]bool{}
	for text := range strings.SplitSeq(list, ",") {
		address, err := parseAddress(text)
		if err != nil {
			return err
		}
		schemes[address.scheme] = true
		if !slices.Contains(c.seeds, address.hostPort) {
			c.seeds = append(c.seeds, address.hostPort)
		}
	}
	if schemes["http"] && schemes["https"] {
		return invalidArgument("the server addresses mix http:// and https://; use one scheme")
	}
	hasTLSSettings := c.tls != nil || c.caFile != "" || c.certFile != ""
	c.useTLS = schemes["https"] || hasTLSSettings && !schemes["http"]
	return nil
}

// toUint32 converts a count for a request. A value out of range becomes one that the node rejects with its limits.
func toUint32[T int | int64](value T) uint32 {
	if value < 0 || int64(value) > math.MaxUint32 {
		return math.MaxUint32
	}
	return uint32(value)
}

// inUnits rounds up, so that a short duration does not become 0, which selects a default.
func inUnits(duration, unit time.Duration) uint32 {
	if duration <= 0 {
		return 0
	}
	return toUint32(int64((duration-1)/unit) + 1)
}

func toMillis(duration time.Duration) uint32 { return inUnits(duration, time.Millisecond) }
